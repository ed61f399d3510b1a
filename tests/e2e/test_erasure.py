"""Deleted, expired and trimmed data leaves every file of three nodes, by the deadline or with a purge."""

import re
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random
from unittest import mock

import httpx
import pytest

from durable_streams_client.cli import main
from durable_streams_client.sync import Client, Stream
from tests.e2e.three_nodes import NODE_NAMES, start_servers, three_node_cluster
from tests.support.forensics import find_markers
from tests.support.server_process import LOOPBACK, Server, running_server, wait_until

pytestmark = pytest.mark.nightly(part="e2e")

FATES = ("deleted", "expired", "trimmed", "kept")
RECORDS = ("packed", "small", "compressed", "large")
NAMES = ("path", "metadata", "producer")
MARKERS = {f"{fate}-{kind}-marker" for fate in FATES for kind in RECORDS + NAMES}
KEPT = {f"kept-{kind}-marker" for kind in RECORDS + NAMES} | {f"trimmed-{kind}-marker" for kind in NAMES}


@contextmanager
def packing_cluster(directory: Path, **settings: str) -> Iterator[dict[str, Server]]:
    servers = {name: Server(directory / name, (), pack_after="1s", **settings) for name in NODE_NAMES}
    with three_node_cluster(directory, servers) as nodes:
        yield nodes


def target(server: Server) -> str:
    return f"{LOOPBACK}:{server.ports['grpc']}"


def admin(server: Server, *arguments: str) -> int:
    with mock.patch("os.setpriority"):  # A backup would permanently lower this process's priority.
        return main.main(["admin", *arguments, "--target", target(server)])


def metric(server: Server, name: str) -> float:
    (value,) = re.findall(rf"^durable_streams_{name} (\S+)$", httpx.get(f"{server.ops_url}/metrics").text, re.MULTILINE)
    return float(value)


def stream_of(client: Client, fate: str) -> Stream:
    return client.stream(f"{fate}-path-marker", content_type="application/octet-stream")


def write_stream(client: Client, nodes: Iterable[Server], fate: str) -> None:
    def packed_bytes() -> float:
        return sum(metric(node, "packed_input_bytes_total") for node in nodes)

    stream = stream_of(client, fate)
    packed_before = packed_bytes()
    stream.create(metadata={"title": f"{fate}-metadata-marker"}, ttl_s=20 if fate == "expired" else None)
    stream.append(f"{fate}-packed-marker".encode() * 300)
    wait_until(lambda: packed_bytes() > packed_before, "the stream was not packed")
    stream.append(f"{fate}-large-marker".encode() * 100 + Random(fate).randbytes(150_000).hex().encode())
    # The remaining records are too few to be packed.
    stream.append(f"{fate}-compressed-marker".encode() * 100)
    with stream.producer(f"{fate}-producer-marker") as producer:
        producer.append(f"{fate}-small-marker".encode())


def assert_markers(nodes: Iterable[Server], expected: set[str]) -> None:
    for node in nodes:
        found = find_markers(node.folder / "data", MARKERS)
        assert set(found) == expected, {marker: found.get(marker) for marker in set(found) ^ expected}


def write_and_delete(nodes: dict[str, Server], repository: Path) -> None:
    """Store the markers in the tables of every node and in a backup. Then delete those that are not in ``KEPT``."""
    with Client(target(nodes["n1"])) as client:
        for fate in ("kept", "deleted", "trimmed", "expired"):
            write_stream(client, nodes.values(), fate)
        for node in nodes.values():
            stream_of(client, "expired").append(b"renews the TTL")
            assert admin(node, "backup", "create", str(repository)) == 0
        assert_markers(nodes.values(), MARKERS)
        assert set(find_markers(repository, MARKERS)) == MARKERS
        wait_until(lambda: len(list(client.list())) == 3, "the stream did not expire")
        trimmed = stream_of(client, "trimmed")
        trimmed.trim(before=trimmed.append(b"end").next_offset)
        stream_of(client, "deleted").delete()


def test_purge_erases_nodes_and_next_backup(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    repository = tmp_path / "backups"
    with packing_cluster(tmp_path) as nodes:
        write_and_delete(nodes, repository)
        assert_markers(nodes.values(), MARKERS)
        assert admin(nodes["n2"], "purge") == 0
        assert_markers(nodes.values(), KEPT)
        output = capsys.readouterr()
        assert output.out.endswith("purged n1, n2, n3\n")
        assert "n3: done\n" in output.err
        assert not any(metric(node, "raft_snapshots_installed_total") for node in nodes.values())
        assert admin(nodes["n1"], "backup", "create", str(repository), "--keep", "1") == 0
        assert set(find_markers(repository, MARKERS)) == KEPT


def test_erases_without_purge(tmp_path: Path) -> None:
    with packing_cluster(tmp_path, erase_within="40s") as nodes:
        write_and_delete(nodes, tmp_path / "backups")
        deleted_at = time.monotonic()
        wait_until(
            lambda: all(time.monotonic() - deleted_at > metric(node, "erasure_age_seconds") for node in nodes.values()),
            "no cycle was completed",
        )
        assert_markers(nodes.values(), KEPT)
        assert not any(metric(node, "raft_snapshots_installed_total") for node in nodes.values())


def test_purge_names_stopped_member_which_erases_on_return(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with packing_cluster(tmp_path) as nodes, Client(target(nodes["n1"])) as client:
        for fate in ("kept", "deleted"):
            write_stream(client, nodes.values(), fate)
        kept = {marker for marker in MARKERS if marker.startswith("kept")}
        nodes["n3"].stop()
        stream_of(client, "deleted").delete()
        assert admin(nodes["n1"], "purge") == 1
        assert "the purge is incomplete on n3: unreachable" in capsys.readouterr().err
        assert_markers([nodes["n1"], nodes["n2"]], kept)
        assert find_markers(nodes["n3"].folder / "data", {"deleted-path-marker"})
        # A restart empties the in-memory logs, so n3 gets a snapshot and never applies the deletion.
        nodes["n1"].kill()
        nodes["n2"].kill()
        start_servers(*nodes.values())
        wait_until((nodes["n3"].folder / "data" / "erased").exists, "n3 did not complete the purge")
        assert metric(nodes["n3"], "raft_snapshots_installed_total")
        assert_markers(nodes.values(), kept)


def test_restart_does_not_postpone_cycle(tmp_path: Path) -> None:
    with running_server(folder=tmp_path) as server:
        for arguments in ("status", "purge"):
            assert admin(server, arguments) == 0
            age_s = metric(server, "erasure_age_seconds")
            measured_at = time.monotonic()
            server.stop()
            server.start()
            assert int(age_s + time.monotonic() - measured_at) <= metric(server, "erasure_age_seconds")
