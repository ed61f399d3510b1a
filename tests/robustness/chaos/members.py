"""Helpers that change and inspect the membership through the documented operator commands."""

import asyncio
import shutil
import sys
from collections.abc import Mapping

from durable_streams_client.admin.client import Admin
from durable_streams_client.errors import AdminError
from durable_streams_proto.v1.admin_pb2 import StatusResponse
from tests.robustness.chaos.cluster import START_TIMEOUT_S, Cluster, Node
from tests.support.server_process import LOOPBACK, clean_environment

CHANGE_TIMEOUT_S = 60.0
"""Time in seconds allowed for a membership change, or for the promotion of a learner."""
RETRY_INTERVAL_S = 0.3
RPC_TIMEOUT_S = 5.0


def wipe(node: Node) -> None:
    """Delete the data directory of a stopped node."""
    assert not node.running
    shutil.rmtree(node.data_dir, ignore_errors=True)


async def join(cluster: Cluster, *nodes: Node) -> None:
    """Start the nodes concurrently with ``serve --join`` on empty directories, and wait until all are voters."""
    addresses = ",".join(f"{member.host}:{member.ports['peer']}" for member in cluster.nodes)
    for node in nodes:
        wipe(node)
        node.join = addresses
        node.launch()
        cluster.nodes.append(node)
    await asyncio.gather(*(wait_ready(node) for node in nodes))
    await wait_healthy(cluster)


async def remove(cluster: Cluster, node: Node) -> None:
    """Run ``admin remove``, retrying while the command reports a retryable or unknown outcome."""
    async with asyncio.timeout(CHANGE_TIMEOUT_S):
        while True:
            code, output = await run_admin(cluster, "remove", node.name)
            if code == 0 or node.name not in {name for name, _ in (await list_members(cluster)).items()}:
                break
            assert "Next step" in output or "retry" in output, output
            await asyncio.sleep(RETRY_INTERVAL_S)
    cluster.nodes.remove(node)


async def run_admin(cluster: Cluster, *args: str) -> tuple[int, str]:
    """Run ``durable-streams admin`` against the running nodes, and return its exit code and output."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "durable_streams_client.cli", "admin", *args, "--target", ",".join(_targets(cluster))),
        env=clean_environment(),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await process.communicate()
    assert process.returncode is not None
    return process.returncode, output.decode()


async def wait_ready(node: Node, timeout_s: float = START_TIMEOUT_S) -> None:
    """Wait until a launched node prints the line that announces that it is ready."""
    assert node.process is not None
    await asyncio.to_thread(node.process.wait_ready, timeout_s)


async def get_status(cluster: Cluster, *, members_only: bool = False) -> StatusResponse | None:
    """Return the cluster status, or None if no node responds or no leader confirms it."""
    try:
        response = await Admin(_targets(cluster), RPC_TIMEOUT_S).status(members_only=members_only)
    except AdminError:
        return None
    return response if response.leader_confirmed else None


async def list_members(cluster: Cluster) -> Mapping[str, bool]:
    """Return whether each member is a voter, by name. The result is empty if the status is unavailable."""
    response = await get_status(cluster, members_only=True)
    return {} if response is None else {entry.member.node: entry.member.voter for entry in response.members}


async def leader_log_range(cluster: Cluster) -> tuple[int, int] | None:
    """Return the first and last index of the leader's log, or None if they are unavailable."""
    response = await get_status(cluster)
    reports = (
        [entry.report for entry in response.members if entry.member.node == response.leader]
        if response is not None
        else []
    )
    return (reports[0].first_index, reports[0].last_index) if reports and reports[0].last_index else None


async def wait_healthy(cluster: Cluster, timeout_s: float = CHANGE_TIMEOUT_S) -> None:
    """Wait until the membership equals ``cluster.nodes`` and every member is a reachable voter that needs no snapshot.

    A wiped node is reported with an error until it has been added again, because its instance ID has changed.
    """
    expected = {node.name: "" for node in cluster.nodes}
    problems: dict[str, str] = {}
    try:
        async with asyncio.timeout(timeout_s):
            while True:
                problems = _member_problems(await get_status(cluster))
                if problems == expected:
                    return
                await asyncio.sleep(RETRY_INTERVAL_S)
    except TimeoutError:
        raise AssertionError(f"expected healthy members {', '.join(expected)}, got {problems}") from None


def _member_problems(response: StatusResponse | None) -> dict[str, str]:
    """Return the problems of each member, by name. A healthy member maps to an empty string."""
    if response is None:
        return {}
    first_indexes = [entry.report.first_index for entry in response.members if entry.member.node == response.leader]
    problems = {}
    for entry in response.members:
        needs_snapshot = not first_indexes or entry.report.applied_index + 1 < first_indexes[0]
        issues = [
            entry.error,
            "" if entry.member.voter else "is a learner",
            "needs a snapshot" if needs_snapshot else "",
        ]
        problems[entry.member.node] = ", ".join(filter(None, issues))
    return problems


def _targets(cluster: Cluster) -> list[str]:
    running = [node for node in cluster.nodes if node.running and not node.paused]
    return [f"{node.host}:{node.ports['grpc']}" for node in running] or [f"{LOOPBACK}:1"]
