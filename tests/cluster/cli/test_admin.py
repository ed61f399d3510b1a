"""Tests for ``durable-streams admin`` against real nodes: status, membership changes and leadership transfer."""

import asyncio
import contextlib
import io
import json
from pathlib import Path

import pytest

from durable_streams_client.cli import main as command
from durable_streams_cluster.common.limits import PeerLimits
from durable_streams_cluster.transport.rpc_client import PeerRpcClient
from tests.support.cluster_process import running_cluster
from tests.support.server_process import LOOPBACK, Server, running_server

pytestmark = pytest.mark.integration


def admin(targets: list[str], *argv: str, code: int = 0) -> str:
    """Run an admin command and check its exit code. Return standard output on success, else standard error."""
    out = io.StringIO()
    err = io.StringIO()
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
        exit_code = command.main(["admin", *argv, "--target", ",".join(targets)])
    assert exit_code == code, out.getvalue() + err.getvalue()
    return out.getvalue() if code == 0 else err.getvalue()


def test_status_remove_transfer_and_add(tmp_path: Path) -> None:
    with running_cluster(folder=tmp_path) as cluster:
        targets = cluster.targets
        leader = cluster.leader()
        status = json.loads(admin(targets, "status", "-o", "json"))
        assert (status["leader"], status["leader_confirmed"]) == (leader, True)
        assert [row["node"] for row in status["members"]] == cluster.names
        assert all(row["reachable"] and row["ready"] and row["voter"] for row in status["members"])
        assert [row["role"] for row in status["members"]].count("leader") == 1
        assert all(0 < row["disk_free_bytes"] <= row["disk_size_bytes"] for row in status["members"])
        assert f"leader {leader} in term " in admin(targets, "status")
        assert_node_status_checks_cluster_id(f"{LOOPBACK}:{cluster.base_port + 2}", status["cluster"])

        # The leader transfers leadership before it is removed.
        assert admin(targets, "remove", leader).startswith(f"{leader} was removed from the cluster")
        remaining = [name for name in cluster.names if name != leader]
        remaining_targets = [target for name, target in zip(cluster.names, targets, strict=True) if name != leader]
        assert "no member has this name. Next step: list the members" in admin(
            remaining_targets, "remove", leader, code=1
        )
        members = json.loads(admin(targets, "members", "-o", "json"))
        assert [row["node"] for row in members["members"]] == remaining
        assert members["cluster"] == status["cluster"]

        new_leader = json.loads(admin(remaining_targets, "status", "-o", "json"))["leader"]
        (other,) = set(remaining) - {new_leader}
        assert admin(remaining_targets, "transfer", other).startswith(f"{other} is the leader in term ")
        assert admin(remaining_targets, "transfer").startswith(f"{new_leader} is the leader in term ")
        error = admin(remaining_targets, "transfer", leader, code=1)
        assert f"leadership transfer to {leader} failed: no member has this name" in error

        add_node_that_cannot_join_by_itself(remaining_targets, tmp_path / "n4")


def assert_node_status_checks_cluster_id(peer: str, cluster: str) -> None:
    client = PeerRpcClient(PeerLimits())
    assert asyncio.run(client.get_status(peer, cluster)).node == "n1"
    with pytest.raises(ConnectionError, match=f"this node belongs to cluster {cluster}"):
        asyncio.run(client.get_status(peer, "c-2"))


def add_node_that_cannot_join_by_itself(targets: list[str], folder: Path) -> None:
    waiting = Server(folder, ["--node", "n4", "--join", f"{LOOPBACK}:1"])
    address = f"{LOOPBACK}:{waiting.ports['peer']}"
    assert f"cannot reach n4: {address}: " in admin(targets, "add", f"n4={address}", code=1)
    process = waiting.launch()
    try:
        wait_until_joining(waiting)
        assert f"at {address}: its name is n4, not n5" in admin(targets, "add", f"n5={address}", code=1)
        assert admin(targets, "add", "--learner", f"n4={address}").startswith("n4 is a learner. To promote it")
        process.wait_ready()
        rows = {row["node"]: row for row in json.loads(admin(targets, "status", "-o", "json"))["members"]}
        assert (rows["n4"]["reachable"], rows["n4"]["voter"], rows["n4"]["auto_promote"]) == (True, False, False)
        assert admin(targets, "remove", "n4").startswith("n4 was removed from the cluster")
        assert "removed member; join with a new one" in admin(targets, "add", f"n4={address}", code=1)
        assert process.terminate() == 0
    finally:
        if process.running:
            process.kill()


def wait_until_joining(server: Server) -> None:
    """Wait until the node's gRPC listener reports that it has not joined a cluster."""
    target = f"{LOOPBACK}:{server.ports['grpc']}"
    while "this node has not joined a cluster yet: cannot join via" not in admin([target], "status", code=1):
        assert server.process is not None
        assert server.process.running


def test_in_memory_node_reports_status_and_rejects_changes() -> None:
    with running_server("--in-memory") as server:
        target = f"{LOOPBACK}:{server.ports['grpc']}"
        (row,) = json.loads(admin([target], "status", "-o", "json"))["members"]
        assert (row["node"], row["role"], row["ready"], row["disk_size_bytes"]) == ("n1", "leader", True, 0)
        assert "cannot have peers" in admin([target], "remove", "n1", code=1)
        assert server.process is not None
        assert f" grpc={target} " in server.process.ready_line
