"""Check or update the JavaScript sources: formatting, lint rules, types and generated files.

The generated files are committed, because neither ``npm pack`` nor the Python build may depend on these tools.
"""

import argparse
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support import npm

PACKAGE = Path("client/js")
DECLARATIONS = PACKAGE / "types"
CONSOLE = Path("cluster/durable_streams_cluster/features/console")
BUNDLE = Path("cluster/durable_streams_cluster/http_api/durable-streams.js")
BUNDLE_BANNER = "// Generated from client/js by `make js`; do not edit. SPDX-License-Identifier: Apache-2.0"
SHARED_MODULE = PACKAGE / "connection/missing-route.js"
"""A module that the console needs too. The bundle cannot provide it, because it exports only the public API."""
CONSOLE_COPY = CONSOLE / "static/lib" / SHARED_MODULE.name


def find_tool(name: str) -> Path:
    """Return the path of a program from the pinned npm packages."""
    return npm.packages() / "node_modules" / ".bin" / name


def run_tool(name: str, *arguments: str | Path, directory: Path = npm.ROOT) -> None:
    """Run a program from the pinned npm packages. Exit if it fails, after it has printed the cause."""
    if subprocess.run([find_tool(name), *arguments], cwd=directory, env=npm.environment(), check=False).returncode:
        sys.exit(f"{name} failed; `make js` fixes formatting and simple lint errors")


def delete_unreachable_declarations(package: Path) -> None:
    """Delete the declaration files that no entry point imports, directly or indirectly."""
    entry_points = [files["types"] for files in npm.read_manifest(package)["exports"].values()]
    command = [str(find_tool("tsc")), "--ignoreConfig", "--listFilesOnly", "--module", "nodenext", *entry_points]
    listing = subprocess.check_output(command, cwd=package, env=npm.environment(), text=True)
    reachable = {Path(line).resolve() for line in listing.splitlines()}
    for path in list(package.rglob("*.d.ts")):
        if path.resolve() not in reachable:
            path.unlink()


def generate(directory: Path) -> None:
    """Check the types of a copy of the package, and write its generated files below ``directory``."""
    npm.copy_package(directory / PACKAGE)
    shutil.rmtree(directory / DECLARATIONS)
    for project in (PACKAGE, PACKAGE / "server"):
        run_tool("tsc", "--project", project, directory=directory)
    delete_unreachable_declarations(directory / PACKAGE)
    options = ["--bundle", "--format=esm", "--log-level=warning", f"--banner:js={BUNDLE_BANNER}", f"--outfile={BUNDLE}"]
    run_tool("esbuild", PACKAGE / "durable-streams.js", *options, directory=directory)
    (directory / CONSOLE_COPY).parent.mkdir(parents=True)
    (directory / CONSOLE_COPY).write_text(f"{BUNDLE_BANNER}\n{(directory / SHARED_MODULE).read_text()}")


def read_generated(root: Path) -> dict[Path, str]:
    """Return the contents of the generated files by their paths relative to ``root``."""
    paths = [root / BUNDLE, root / CONSOLE_COPY, *(root / DECLARATIONS).rglob("*.d.ts")]
    return {path.relative_to(root): path.read_text() for path in paths}


def main() -> None:
    """Run the command line."""
    parser = argparse.ArgumentParser(prog="python -m tools.javascript", description=__doc__)
    parser.add_argument("--check", action="store_true", help="fail instead of changing a file")
    is_check = parser.parse_args().check
    run_tool("biome", "check", "--error-on-warnings", *([] if is_check else ["--write"]))
    # The compiler finds the types of the peer dependencies in the parent directory.
    with tempfile.TemporaryDirectory(dir=npm.packages(), prefix="generate-") as folder:
        directory = Path(folder)
        generate(directory)
        if not is_check:
            shutil.rmtree(npm.ROOT / DECLARATIONS)
            shutil.copytree(directory / DECLARATIONS, npm.ROOT / DECLARATIONS)
            shutil.copy(directory / BUNDLE, npm.ROOT / BUNDLE)
            shutil.copy(directory / CONSOLE_COPY, npm.ROOT / CONSOLE_COPY)
        elif read_generated(directory) != read_generated(npm.ROOT):
            sys.exit(f"{DECLARATIONS}, {BUNDLE} or {CONSOLE_COPY} is out of date; run `make js`")
    run_tool("tsc", "--project", CONSOLE)


if __name__ == "__main__":
    main()
