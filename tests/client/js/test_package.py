"""The JavaScript package's own tests, which need no server, and the versions of its peers that they use."""

import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.support import npm
from tests.support.npm.lowest import lower_bounds, lower_pins

AI_SDK_6 = Path(__file__).parent / "ai_sdk_6"
VECTORS = Path("tests/client/ai/vectors")


def test_npm_test_passes() -> None:
    with tempfile.TemporaryDirectory(dir=npm.packages(), prefix="test-") as folder:
        package = Path(folder, "client", "js")
        npm.copy_package(package)
        shutil.copytree(npm.JS_PACKAGE / "test", package / "test")
        shutil.copytree(npm.ROOT / VECTORS, folder / VECTORS)
        subprocess.run([*npm.commands()[1], "test"], cwd=package, env=npm.environment(), timeout=110, check=True)


@pytest.mark.slow
def test_chat_adapter_works_with_ai_sdk_6() -> None:
    npm.run_script(npm.JS_PACKAGE / "test" / "create_chat.test.mjs", [], timeout_s=300, project=AI_SDK_6)


def test_lowest_peers_cover_each_alternative_of_each_range() -> None:
    manifest = npm.read_manifest(npm.JS_PACKAGE)
    peers = manifest["peerDependencies"]
    declared = {(name, bound) for name in peers for bound in lower_bounds(peers[name])}
    tested = set(lower_pins(manifest["devDependencies"], peers).items())
    tested |= lower_pins(npm.read_manifest(AI_SDK_6)["dependencies"], peers).items()
    assert declared <= tested


def test_lowers_only_peers_and_keeps_their_release_series() -> None:
    peers = {"a": "^6.0.3 || ^7.0.1", "@b/c": "^0.9.1 || ^0.10.2"}
    pins = {"a": "6.2.0", "a-7": "npm:a@7.1.5", "c": "npm:@b/c@0.9.5", "other": "6.2.0"}
    assert lower_pins(pins, peers) == {"a": "6.0.3", "a-7": "npm:a@7.0.1", "c": "npm:@b/c@0.9.1", "other": "6.2.0"}
