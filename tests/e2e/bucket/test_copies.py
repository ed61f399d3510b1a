"""Copies of data directories, which must never delete the objects of the original.

The original is stopped while the copy runs, so the copy gets no warning from its heartbeats.
"""

import shutil
from collections.abc import Collection, Mapping
from pathlib import Path

import httpx
import pytest

from tests.e2e.bucket.harness import FAST_SWEEPS, assert_serves, list_files, read_metric, write_cold_streams
from tests.e2e.three_nodes import NODE_NAMES, start_servers, three_node_cluster
from tests.support.server_process import Server, running, wait_until

pytestmark = pytest.mark.nightly(part="bucket")


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    (tmp_path / "bucket").mkdir()
    return tmp_path / "bucket"


def copy_stopped(original: Server, folder: Path) -> Server:
    """Return a server at other ports, with the settings of a stopped node and a copy of its data directory."""
    shutil.copytree(original.folder / "data", folder / "data")
    return Server(folder, **original.settings)


def delete_everything(copies: Collection[Server], streams: Mapping[str, bytes], directory: Path) -> None:
    """Delete all streams of a running copy, and wait until its sweeps have deleted the objects that it wrote itself."""
    server = next(iter(copies))
    assert_serves(server, streams)
    before = list_files(directory)
    own_streams = write_cold_streams(copies, "written-by-the-copy")
    own_files = list_files(directory) - before
    assert own_files
    for path in (*streams, *own_streams):
        httpx.delete(server.stream(path)).raise_for_status()
    wait_until(lambda: read_metric(server, "bucket_objects") == 0, "the objects were not retired")
    # The inherited objects were retired no later than these, so their deletion delay has passed too.
    own_prefixes = {file.parent for file in own_files}
    wait_until(lambda: not any(any(prefix.glob("*")) for prefix in own_prefixes), "the objects were not deleted")


@pytest.mark.parametrize("port", ["other", "same"])
def test_copy_of_sole_node_keeps_the_objects_of_the_original(tmp_path: Path, directory: Path, port: str) -> None:
    original = Server(tmp_path / "original", bucket=str(directory), **FAST_SWEEPS)
    with running(original):
        streams = write_cold_streams([original], "a", "b")
    original_files = list_files(directory)
    copy = copy_stopped(original, tmp_path / "copy")
    if port == "same":
        copy.ports = original.ports
    with running(copy):
        delete_everything([copy], streams, directory)
    assert list_files(directory) == original_files
    with running(original):
        assert_serves(original, streams)


def test_copy_of_three_nodes_keeps_the_objects_of_the_original(tmp_path: Path, directory: Path) -> None:
    originals = {name: Server(tmp_path / name, bucket=str(directory), **FAST_SWEEPS) for name in NODE_NAMES}
    with three_node_cluster(tmp_path, originals):
        streams = write_cold_streams(originals.values(), "a", "b")
        for server in originals.values():
            assert server.stop() == 0
        original_files = list_files(directory)
        copies = {name: copy_stopped(server, tmp_path / "copy" / name) for name, server in originals.items()}
        with three_node_cluster(tmp_path, copies):
            delete_everything(copies.values(), streams, directory)
        assert list_files(directory) == original_files
        start_servers(*originals.values())
        for server in originals.values():
            assert_serves(server, streams)
