"""The JavaScript package's own tests, which need no server, and the versions of its peers that they use."""

import shutil
import tempfile
from pathlib import Path

import pytest

from tests.support import npm
from tests.support.npm.peers import lower_bounds, replace_pins, select_lowest

AI_SDK_6 = Path(__file__).parent / "ai_sdk_6"
FRAMEWORKS = Path(__file__).parent / "frameworks"
VECTORS = Path("tests/client/ai/vectors")


def test_npm_test_passes() -> None:
    """Run the command of ``npm test`` directly, because npm cannot insert options before the file names."""
    assert npm.read_manifest(npm.JS_PACKAGE)["scripts"]["test"] == "node --test test/*.test.mjs"
    with tempfile.TemporaryDirectory(dir=npm.packages(), prefix="run-") as folder:
        package = Path(folder, "client", "js")
        npm.copy_package(package)
        shutil.copytree(npm.JS_PACKAGE / "test", package / "test")
        shutil.copytree(npm.ROOT / VECTORS, folder / VECTORS)
        files = sorted(str(path) for path in package.glob("test/*.test.mjs"))
        npm.run_cases(package, ["--test", *files], timeout_s=280)  # pytest aborts a unit test after 300 s.


@pytest.mark.slow
def test_chat_adapter_works_with_ai_sdk_6() -> None:
    npm.run_script(npm.JS_PACKAGE / "test" / "create_chat.test.mjs", [], project=AI_SDK_6)


def test_lowest_peers_cover_each_alternative_of_each_range() -> None:
    manifest = npm.read_manifest(npm.JS_PACKAGE)
    peers = manifest["peerDependencies"]
    declared = {(name, bound) for name in peers for bound in lower_bounds(peers[name])}
    tested = set(replace_pins(manifest["devDependencies"], peers, select_lowest).items())
    for project in (AI_SDK_6, FRAMEWORKS):
        tested |= replace_pins(npm.read_manifest(project)["dependencies"], peers, select_lowest).items()
    assert declared <= tested


def test_replaces_only_peers_and_keeps_their_release_series() -> None:
    peers = {"a": "^6.0.3 || ^7.0.1", "@b/c": "^0.9.1 || ^0.10.2"}
    pins = {"a": "6.2.0", "a-7": "npm:a@7.1.5", "c": "npm:@b/c@0.9.5", "other": "6.2.0"}
    expected = {"a": "6.0.3", "a-7": "npm:a@7.0.1", "c": "npm:@b/c@0.9.1", "other": "6.2.0"}
    assert replace_pins(pins, peers, select_lowest) == expected


def test_only_alias_may_be_outside_peer_range() -> None:
    peers = {"a": "^6.0.3"}
    assert replace_pins({"a-5": "npm:a@5.1.0"}, peers, select_lowest) == {"a-5": "npm:a@5.1.0"}
    with pytest.raises(ValueError, match="outside its peer range"):
        replace_pins({"a": "5.1.0"}, peers, select_lowest)


@pytest.mark.parametrize("reply", ['"6.10.0"', '["6.0.3", "6.10.0", "6.9.0"]'])
def test_selects_newest_version_in_registry(monkeypatch: pytest.MonkeyPatch, reply: str) -> None:
    node, _ = npm.commands()
    monkeypatch.setattr(npm, "commands", lambda: (node, ["sh", "-c", f"echo '{reply}'"]))
    npm.select_newest.cache_clear()
    assert npm.select_newest("a", "6.0.3") == "6.10.0"
