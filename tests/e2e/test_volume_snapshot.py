"""The restore of a volume snapshot, which must not issue a lost offset again.

See docs/operations/disaster-recovery.md#restore-a-volume-snapshot.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Collection
from pathlib import Path

import httpx
import pytest

from durable_streams_client.cli import main as cli
from durable_streams_client.errors import RetentionGoneError
from durable_streams_client.sync import Client
from durable_streams_cluster.admin.offline import inspect_data_dir
from tests.e2e.three_nodes import get_readiness, start_servers, three_node_cluster
from tests.support.cluster_process import free_base_port, running_cluster
from tests.support.server_process import (
    LISTENERS,
    LOOPBACK,
    READY_TIMEOUT_S,
    Server,
    clean_environment,
    running,
    wait_until,
)

pytestmark = pytest.mark.integration

TEXT = {"content-type": "text/plain"}


def write(server: Server, method: str, path: str, content: str) -> str:
    """Create a stream or append to it, and return the offset after the content."""
    response = httpx.request(method, server.stream(path), headers=TEXT, content=content, timeout=READY_TIMEOUT_S)
    return response.raise_for_status().headers["stream-next-offset"]


def read(server: Server, path: str, offset: str = "-1") -> httpx.Response:
    return httpx.get(server.stream(path), params={"offset": offset}, timeout=READY_TIMEOUT_S)


def is_frozen(pid: int) -> bool:
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # A thread has exited.
        return all("State:\tT" in (task / "status").read_text() for task in Path(f"/proc/{pid}/task").iterdir())
    return False


def take_snapshot(data_dir: Path, pids: Collection[int], snapshot: Path) -> None:
    """Make a crash-consistent copy of a data directory, by freezing the processes that use it."""
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        wait_until(lambda: all(map(is_frozen, pids)), "the node did not freeze")
        shutil.copytree(data_dir, snapshot)
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def try_backup(repository: str, target: str) -> bool:
    """Create a backup. Return False if the recovered shards have not reached each other yet."""
    # The backup needs its own process, because it lowers the priority of that process.
    command = [sys.executable, "-m", "durable_streams_client.cli", "admin", "backup", "create", repository]
    command += ["--target", target]
    result = subprocess.run(command, env=clean_environment(), capture_output=True, text=True, check=False)
    if "to finish its unsafe recovery" in result.stderr:
        return False
    assert result.returncode == 0, result.stderr
    return True


def restore_snapshot(snapshot: Path, data_dir: Path, node: str, old_peer: str, *, voters: int, shards: int) -> None:
    """Follow the documented procedure, which consumes the snapshot and fills ``data_dir``."""
    server = Server(snapshot.with_name("isolated"), ["--node", node], webhooks_allow="none")
    base_port = free_base_port(1, shards=shards)
    server.ports = {listener: base_port + index for index, listener in enumerate(LISTENERS)}
    target = f"{LOOPBACK}:{server.ports['grpc']}"
    copy = snapshot.rename(server.folder / "data")
    directories = [copy]
    if shards > 1:
        server.arguments += ["--shards", str(shards), "--moved-from", old_peer]
        directories = list(copy.glob("shard-*"))
    if voters > 1:
        for directory in directories:
            cluster_id = inspect_data_dir(directory).cluster
            assert cli.main(["admin", "recover", "--unsafe", "--yes", cluster_id, str(directory)]) == 0
    repository = str(server.folder / "backup")
    with running(server):
        if voters == 1:
            assert cli.main(["admin", "read-only", "on", "--target", target]) == 0
        wait_until(lambda: try_backup(repository, target), "the shards did not finish their recovery")
    assert cli.main(["admin", "restore", repository, str(data_dir), "--node", "n1"]) == 0


def assert_gone(server: Server, target: str, path: str, offset: str) -> None:
    assert read(server, path, offset).status_code == 410
    with Client(target) as client, pytest.raises(RetentionGoneError):
        client.stream(path).read(offset)


@pytest.mark.parametrize(
    ("voters", "shards"),
    [
        (1, 1),
        pytest.param(3, 1, marks=pytest.mark.nightly(part="e2e")),
        pytest.param(1, 2, marks=pytest.mark.nightly(part="sharding")),
        pytest.param(3, 2, marks=pytest.mark.nightly(part="sharding")),
    ],
)
def test_restored_snapshot_rejects_lost_offsets(tmp_path: Path, voters: int, shards: int) -> None:
    snapshot = tmp_path / "snapshot"
    with running_cluster(voters, tmp_path / "original", shards=shards) as original:
        old_paths = [original.path_on(shard, "old") for shard in range(shards)]
        new_paths = [original.path_on(shard, "new") for shard in range(shards)]
        surviving_offsets = {path: write(original, "PUT", path, "one;") for path in old_paths}
        for path in old_paths:
            write(original, "POST", path, "two;")
            assert read(original, path).text == "one;two;"  # The read makes n1 apply both writes.
        pids = [original.shard_pids(shard)["n1"] for shard in range(shards)]
        take_snapshot(original.folder / "data" / "n1", pids, snapshot)
        lost_offsets = {path: write(original, "POST", path, "lost;") for path in old_paths}
        lost_offsets |= {path: write(original, "PUT", path, "lost;") for path in new_paths}
    shutil.rmtree(original.folder)

    data_dir = tmp_path / "restored" / "data" / "n1"
    restore_snapshot(snapshot, data_dir, "n1", original.address("n1", "peer"), voters=voters, shards=shards)

    with running_cluster(voters, tmp_path / "restored", shards=shards) as restored:
        # Each first write has the length of the lost one, so that it ends at the same byte position.
        for path in old_paths:
            assert_gone(restored, restored.targets[0], path, lost_offsets[path])
            assert write(restored, "POST", path, "next;") > lost_offsets[path]
        for path in new_paths:
            assert read(restored, path, lost_offsets[path]).status_code == 404
            assert write(restored, "PUT", path, "next;") > lost_offsets[path]
        for path, offset in lost_offsets.items():
            write(restored, "POST", path, "last;")
            assert_gone(restored, restored.targets[0], path, offset)
        with Client(restored.targets[0]) as client:
            for path, offset in surviving_offsets.items():
                assert read(restored, path, offset).text == "two;next;last;"
                assert client.stream(path).read(offset).data == b"two;next;last;"


def crash_with_uncommitted_append(servers: Collection[Server], path: str, content: str) -> Server:
    """Kill all nodes, and return the one whose log ends with an append that no other node has."""
    while True:
        wait_until(lambda: any("leader: leader" in get_readiness(node) for node in servers), "no leader was elected")
        leader = max(servers, key=lambda node: "leader: leader" in get_readiness(node))
        read(leader, path).raise_for_status()  # The read makes the node apply all earlier entries.
        for server in servers:
            if server is not leader:
                server.kill()
        with pytest.raises(httpx.HTTPStatusError):
            write(leader, "POST", path, content)
        leader.kill()
        if any(content.encode() in wal.read_bytes() for wal in (leader.folder / "data" / "db").glob("*.log")):
            return leader
        start_servers(*servers)  # The leader stepped down before the append arrived.


@pytest.mark.nightly(part="e2e")
def test_append_that_was_replaced_after_the_snapshot_gets_a_new_offset(tmp_path: Path) -> None:
    """A majority that starts from snapshots would commit the append at the offset of its replacement."""
    snapshot = tmp_path / "snapshot"
    with three_node_cluster(tmp_path / "original") as servers:
        surviving_offset = write(servers["n1"], "PUT", "s", "one;")
        leader = crash_with_uncommitted_append(servers.values(), "s", "uncommitted;")
        (leader.folder / "data").rename(snapshot)
        followers = [server for server in servers.values() if server is not leader]
        start_servers(*followers)
        lost_offset = write(followers[0], "POST", "s", "replacement;")

    data_dir = tmp_path / "restored" / "data" / "n1"
    old_peer = f"{LOOPBACK}:{leader.ports['peer']}"
    restore_snapshot(snapshot, data_dir, leader.folder.name, old_peer, voters=3, shards=1)

    with running_cluster(1, tmp_path / "restored") as restored:
        assert read(restored, "s", surviving_offset).text == "uncommitted;"
        assert_gone(restored, restored.targets[0], "s", lost_offset)
