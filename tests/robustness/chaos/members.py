"""Helpers that change and inspect the membership through the documented operator commands."""

import asyncio
import shutil
import sys
from collections.abc import Mapping

from durable_streams_client.admin.client import Admin
from durable_streams_client.errors import AdminError
from durable_streams_proto.v1.admin_pb2 import StatusResponse
from tests.robustness.chaos.cluster import START_LIMIT, Cluster, Node
from tests.support.server_process import LOOPBACK, clean_environment

CHANGE_LIMIT = 60.0
"""Time in seconds allowed for a membership change, or for the promotion of a learner."""
AGAIN_S = 0.3
ASK_S = 5.0


def wipe(node: Node) -> None:
    """Delete the data directory of a stopped node."""
    assert not node.running
    shutil.rmtree(node.data, ignore_errors=True)


async def join(cluster: Cluster, *nodes: Node) -> None:
    """Start the nodes concurrently with ``serve --join`` on empty directories, and wait until all are voters."""
    addresses = ",".join(f"{each.host}:{each.ports['peer']}" for each in cluster.nodes)
    for node in nodes:
        wipe(node)
        node.join = addresses
        node.launch()
        cluster.nodes.append(node)
    await asyncio.gather(*(ready(node) for node in nodes))
    await settled(cluster)


async def remove(cluster: Cluster, node: Node) -> None:
    """Run ``admin remove``, retrying while the command reports a retryable or unknown outcome."""
    async with asyncio.timeout(CHANGE_LIMIT):
        while True:
            code, words = await command(cluster, "remove", node.name)
            if code == 0 or node.name not in {name for name, _ in (await members(cluster)).items()}:
                break
            assert "Next step" in words or "retry" in words, words
            await asyncio.sleep(AGAIN_S)
    cluster.nodes.remove(node)


async def command(cluster: Cluster, *words: str) -> tuple[int, str]:
    """Run ``durable-streams admin`` against the running nodes, and return its exit code and output."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "durable_streams_client.cli", "admin", *words, "--target", ",".join(_targets(cluster))),
        env=clean_environment(),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    said, _ = await process.communicate()
    assert process.returncode is not None
    return process.returncode, said.decode()


async def ready(node: Node, limit: float = START_LIMIT) -> None:
    """Wait for the ready line of a node that was launched."""
    assert node.process is not None
    await asyncio.to_thread(node.process.wait_ready, limit)


async def status(cluster: Cluster, *, members_only: bool = False) -> StatusResponse | None:
    """Return the cluster status, or None if no node responds or no leader confirms it."""
    try:
        reply = await Admin(_targets(cluster), ASK_S).status(members_only=members_only)
    except AdminError:
        return None
    return reply if reply.leader_confirmed else None


async def members(cluster: Cluster) -> Mapping[str, bool]:
    """Return whether each member is a voter, by name. The result is empty if the status is unavailable."""
    reply = await status(cluster, members_only=True)
    return {} if reply is None else {each.member.node: each.member.voter for each in reply.members}


async def log_of(cluster: Cluster) -> tuple[int, int] | None:
    """Return the first and last index of the leader's log, or None if they are unavailable."""
    reply = await status(cluster)
    found = [each.report for each in reply.members if each.member.node == reply.leader] if reply is not None else []
    return (found[0].first_index, found[0].last_index) if found and found[0].last_index else None


async def settled(cluster: Cluster, limit: float = CHANGE_LIMIT) -> None:
    """Wait until the membership equals ``cluster.nodes`` and every member is a reachable voter that needs no snapshot.

    A wiped node is reported with an error until it has been added again, because its instance ID has changed.
    """
    wanted = {node.name: "" for node in cluster.nodes}
    found: dict[str, str] = {}
    try:
        async with asyncio.timeout(limit):
            while True:
                found = _troubles(await status(cluster))
                if found == wanted:
                    return
                await asyncio.sleep(AGAIN_S)
    except TimeoutError:
        raise AssertionError(f"expected healthy members {', '.join(wanted)}, got {found}") from None


def _troubles(reply: StatusResponse | None) -> dict[str, str]:
    """Return the problems of each member, by name. A healthy member maps to an empty string."""
    if reply is None:
        return {}
    firsts = [each.report.first_index for each in reply.members if each.member.node == reply.leader]
    found = {}
    for each in reply.members:
        behind = not firsts or each.report.applied_index + 1 < firsts[0]
        words = [each.error, "" if each.member.voter else "is a learner", "needs a snapshot" if behind else ""]
        found[each.member.node] = ", ".join(filter(None, words))
    return found


def _targets(cluster: Cluster) -> list[str]:
    up = [node for node in cluster.nodes if node.running and not node.paused]
    return [f"{node.host}:{node.ports['grpc']}" for node in up] or [f"{LOOPBACK}:1"]
