"""``python examples NAME``: build and serve a web example. Starts a node unless a cluster is configured."""

import contextlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import uvicorn

from durable_streams_client.testing import running_node

HERE = Path(__file__).parent


def build(example: Path) -> None:
    """Install the npm dependencies and bundle the pages, unless they are already built."""
    if (example / "built").exists():
        return
    npm = shutil.which("npm")
    if npm is None:
        sys.exit("building the pages requires Node.js 20 or newer with npm: https://nodejs.org")
    for arguments in (["install", "--no-package-lock", "--no-audit", "--no-fund"], ["run", "build"]):
        subprocess.run([npm, *arguments], cwd=example, check=True)  # noqa: S603


def main() -> None:
    """Serve the example until Ctrl-C is pressed."""
    names = sorted(path.parent.name for path in HERE.glob("*/package.json"))
    if sys.argv[1:] not in ([name] for name in names):
        sys.exit(f"usage: python examples {'|'.join(names)}")
    example = HERE / sys.argv[1]
    build(example)
    (module,) = (path.stem for path in example.glob("*.py"))
    with contextlib.ExitStack() as stack:
        if os.environ.keys().isdisjoint(("DURABLE_STREAMS_TARGET", "DURABLE_STREAMS_URL")):
            node = stack.enter_context(running_node("./data"))
            os.environ |= {"DURABLE_STREAMS_TARGET": node.target, "DURABLE_STREAMS_URL": node.url}
        port = int(os.environ.get("PORT", "8000"))
        uvicorn.run(f"{module}:app", app_dir=str(example), port=port, access_log=False, timeout_graceful_shutdown=5)


if __name__ == "__main__":
    main()
