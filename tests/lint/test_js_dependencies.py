"""Installing the JavaScript package installs nothing else: each entry point's packages are optional peers."""

import re
from pathlib import Path

import pytest

from tests.support import npm

MANIFEST = npm.read_manifest(npm.JS_PACKAGE)
IMPORT = re.compile(r"""\b(?:from|import)[\s(*]*["'](?P<package>(?:@[\w.-]+/)?\w[\w.-]*)(?:/[^"']*)?["']""")


def find_packages(source: str) -> set[str]:
    """Return the packages that JavaScript source imports, in its code or in its JSDoc types."""
    return set(IMPORT.findall(source)) - {MANIFEST["name"]}


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ('import * as Y from "yjs";', {"yjs"}),
        ('export { Awareness } from "y-protocols/awareness";', {"y-protocols"}),
        ('import "yjs";', {"yjs"}),
        ('await import("@durable-streams/state/db");', {"@durable-streams/state"}),
        ("/** @param {import('@tanstack/db').Collection} rows */", {"@tanstack/db"}),
        ('/**\n * @import { Doc } from\n *   "yjs"\n */', {"yjs"}),
        ('import { connect } from "../connect.js";', set()),
    ],
)
def test_finds_imported_packages(source: str, expected: set[str]) -> None:
    assert find_packages(source) == expected


def test_imported_packages_are_peer_dependencies(tmp_path: Path) -> None:
    npm.copy_package(tmp_path)
    for path in tmp_path.rglob("*.[jt]s"):
        missing = find_packages(path.read_text()) - MANIFEST.get("peerDependencies", {}).keys()
        assert not missing, f"{path} imports {sorted(missing)}; add them to peerDependencies in package.json"


def test_all_dependencies_are_optional_peers() -> None:
    assert not {"dependencies", "optionalDependencies"} & MANIFEST.keys()
    expected = {name: {"optional": True} for name in MANIFEST.get("peerDependencies", {})}
    assert MANIFEST.get("peerDependenciesMeta", {}) == expected
