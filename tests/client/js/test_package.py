"""The JavaScript package's own tests, which need no server."""

import shutil
import subprocess
import tempfile
from pathlib import Path

from tests.support import npm

VECTORS = Path("tests/client/ai/vectors")


def test_npm_test_passes() -> None:
    with tempfile.TemporaryDirectory(dir=npm.packages(), prefix="test-") as folder:
        package = Path(folder, "client", "js")
        npm.copy_package(package)
        shutil.copytree(npm.JS_PACKAGE / "test", package / "test")
        shutil.copytree(npm.ROOT / VECTORS, folder / VECTORS)
        subprocess.run([*npm.commands()[1], "test"], cwd=package, env=npm.environment(), timeout=110, check=True)
