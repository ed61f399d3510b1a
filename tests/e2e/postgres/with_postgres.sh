#!/bin/sh
# Run a command with a major version of PostgreSQL from conda-forge on PATH. Usage: with_postgres.sh VERSION COMMAND...
set -eu

if ! command -v micromamba >/dev/null 2>&1; then
    echo "missing: micromamba, which downloads PostgreSQL from conda-forge. Put it on PATH and retry." >&2
    exit 1
fi

version=$1
shift
# Tests that run as root start PostgreSQL as another user. That user may lack access to the checkout and to root's
# TMPDIR, so PostgreSQL is installed in /tmp. The checkout caches only the downloads.
directory=$(unset TMPDIR && mktemp -d)
trap 'rm -rf "$directory"' EXIT
trap 'exit 130' INT TERM
chmod 755 "$directory"
micromamba create --yes --quiet --root-prefix "$PWD/.cache/postgres" --prefix "$directory/env" \
    --override-channels --channel conda-forge "postgresql=$version"
"$directory/env/bin/postgres" --version
PATH="$directory/env/bin:$PATH" "$@"
