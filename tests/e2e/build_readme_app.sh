#!/bin/sh
# Build the README's route and page with Next.js, at the paths that their first lines name.
# Usage: build_readme_app.sh FILE...
set -eu

for file in "$@"; do
    path=$(sed -n '1s|.*// ||p' "$file")
    # The README installs no TypeScript compiler, and both files are also valid JavaScript.
    install -D "$file" "readme-app/$(echo "$path" | sed 's/\.ts/.js/')"
done
echo 'export default ({ children }) => <html><body>{children}</body></html>' >readme-app/app/layout.jsx
NEXT_TELEMETRY_DISABLED=1 node_modules/.bin/next build readme-app
