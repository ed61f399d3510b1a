"""Update the lock file of every npm project in ``benchmarks/``, ``client/``, ``tests/`` and ``tools/``."""

import subprocess

from tests.support.npm import JS_PACKAGE, ROOT, commands, environment

# Without the URLs of the packages, a lock file works with any registry.
OPTIONS = ["--package-lock-only", "--omit-lockfile-registry-resolved", "--no-audit", "--no-fund", "--loglevel=error"]


def main() -> None:
    manifests = [JS_PACKAGE / "package.json"]
    for directory in ("benchmarks", "tests", "tools"):
        manifests += ROOT.glob(f"{directory}/**/package.json")
    for manifest in sorted(manifests):
        if "node_modules" not in manifest.parts:
            print(manifest.relative_to(ROOT), flush=True)
            subprocess.run([*commands()[1], "install", *OPTIONS], cwd=manifest.parent, env=environment(), check=True)


if __name__ == "__main__":
    main()
