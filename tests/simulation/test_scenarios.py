"""Minimal scripted reproductions of bugs that the simulation found."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from msgspec.structs import replace

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.driver.watchdog import TICK_S
from durable_streams_cluster.raft import RaftConfig, Remove, Role
from durable_streams_cluster.service.expiry import NEW_LEADER_GRACE_MS
from durable_streams_cluster.streams.commands import Append, Create, Expire
from durable_streams_cluster.streams.outcomes import Appended, Created, Outcome
from tests.simulation.clients import TEXT
from tests.simulation.cluster import Cluster
from tests.simulation.node import WALL_START_MS, Node, NodeProcess
from tests.simulation.world import SingleShardWorld, simulated_environment

pytestmark = pytest.mark.slow

TTL_S = 3


def run_scenario(main: Callable[[Cluster], Coroutine[Any, Any, None]]) -> None:
    """Run ``main`` on three nodes without random faults. The nodes' election timeouts increase with their index."""

    async def run(cluster: Cluster) -> None:
        assert len(cluster.nodes[0].initial) == len(cluster.nodes) == 3
        conditions = cluster.network.conditions
        conditions.loss_rate = conditions.duplication_rate = conditions.reorder_rate = 0.0
        for number, node in enumerate(cluster.nodes):
            node.election_jitter = lambda below, number=number: number * (below - 1) // 2  # type: ignore[method-assign, misc]
        for node in cluster.nodes:
            node.start()
        await cluster.observer.next_leader()
        assert cluster.leader is cluster.nodes[0]
        await request(
            cluster.nodes[0], lambda process: process.streams.submit(Create("w", TEXT, TTL_S, None, False, b"", None))
        )
        await main(cluster)

    with simulated_environment() as loop:
        world = SingleShardWorld(3, loop)
        # With the seed's own threshold of half a second, a leader would hand over during the scripted stalls.
        world.settings = replace(world.settings, stall_ticks=RaftConfig().stall_ticks)
        loop.run_until_complete(run(world.cluster))


async def request(node: Node, call: Callable[[NodeProcess], Coroutine[Any, Any, Any]]) -> Any:
    process = node.process
    assert process is not None
    return await asyncio.wait_for(process.request(lambda: call(process), 0.0, 0.0), 60)


async def append(node: Node) -> Any:
    return await request(node, lambda process: process.streams.submit(Append("w", TEXT, b"more", False, None, None)))


def test_read_queued_during_election_renews_ttl() -> None:
    """Regression: a follower queued the read, became leader and served it, but did not renew the TTL."""

    async def main(cluster: Cluster) -> None:
        first, second, third = cluster.nodes
        await asyncio.sleep(TTL_S - 0.5)
        cluster.crash(first)
        page = await request(second, lambda process: process.streams.read("w", OffsetSentinel.START))
        assert isinstance(page, Page)
        assert cluster.leader is second
        await asyncio.sleep(TTL_S - 0.7)
        assert TTL_S - 0.7 > NEW_LEADER_GRACE_MS / 1000
        assert isinstance(await append(third), Appended)

    run_scenario(main)


def test_ignores_stale_expiry_from_deposed_leader() -> None:
    """A stalled leader proposes an expiry and is deposed before logging it. The proposal reaches the new leader."""

    async def main(cluster: Cluster) -> None:
        first, second, third = cluster.nodes
        process = second.process
        assert process is not None
        await asyncio.sleep(0.2)
        ref = process.replica.store.committed.find("w")
        meta = process.replica.store.committed.meta(ref) if ref is not None else None
        assert ref is not None
        assert meta is not None
        assert isinstance(await request(third, lambda process: process.streams.read("w", OffsetSentinel.START)), Page)
        stale_expiry = Expire("w", ref.id, meta.touched_at)

        async def expire(process: NodeProcess) -> Outcome:
            return await process.driver.group.propose(stale_expiry, 100)

        await request(second, expire)
        assert isinstance(await append(first), Appended)

    run_scenario(main)


def test_read_before_leaders_first_commit_renews_ttl() -> None:
    """Regression: a leader that could not serve reads yet neither forwarded the TTL renewal nor recorded it."""

    async def main(cluster: Cluster) -> None:
        first, second, third = cluster.nodes
        await asyncio.sleep(TTL_S - 0.5)
        cluster.crash(first)
        await cluster.observer.next_leader()
        links = [(second.name, third.name), (third.name, second.name)]
        for link in links:
            cluster.network.block(link, silent=True)
        assert second.core is not None
        assert second.core.role is Role.LEADER
        read_task = asyncio.ensure_future(
            request(second, lambda process: process.streams.read("w", OffsetSentinel.START))
        )
        await asyncio.sleep(0.3)
        assert not read_task.done()
        for link in links:
            cluster.network.unblock(link, silent=True)
        assert isinstance(await read_task, Page)
        assert cluster.leader is second
        await asyncio.sleep(TTL_S - 0.7)
        assert isinstance(await append(third), Appended)

    run_scenario(main)


def test_sole_remaining_voter_regains_leadership() -> None:
    """Regression: a sole voter stopped ticking, so it never campaigned after a removed member made it step down."""

    async def main(cluster: Cluster) -> None:
        first, second, third = cluster.nodes

        async def remove(node: Node) -> None:
            await request(
                first, lambda process: process.endpoint.change_membership(Remove(node.name), "", forwarded=False)
            )

        async def transfer_leadership(process: NodeProcess) -> None:
            process.replica.transfer_leadership(second.name)
            process.driver._ready_loop.schedule_step()

        await remove(third)
        cluster.crash(third)
        assert first.core is not None
        assert second.core is not None
        await asyncio.sleep(
            (36 - first.core._state.election_elapsed) % 30 * TICK_S
        )  # Wait until just after a quorum check.
        first.disk.stalled = second.disk.stalled = 1
        await request(first, transfer_leadership)
        await asyncio.sleep(0.2)
        assert second.core.role is Role.CANDIDATE, "its own vote must not be durable yet"
        removal_task = asyncio.ensure_future(remove(second))
        await asyncio.sleep(1.8)
        assert first.core.membership.voters == (first.name,)
        second.disk.stalled = 0
        await asyncio.sleep(0.05)
        assert first.core.role is Role.FOLLOWER
        first.disk.stalled = 0
        await asyncio.sleep(5)
        assert first.core.role is Role.LEADER
        await removal_task

    run_scenario(main)


def test_applies_entry_after_removal_of_voter_that_stored_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the observer required a majority of the new membership for an entry committed under the old one."""
    monkeypatch.setattr("tests.simulation.disk.LOAD_S", (0.5, 0.5))

    async def main(cluster: Cluster) -> None:
        first, second, third = cluster.nodes
        assert first.core is not None
        first.disk.has_cold_cache = False
        second.disk.stalled = 1
        third.disk.stalled = 1
        create = Create("new", TEXT, None, None, False, b"", None)
        create_task = asyncio.ensure_future(request(first, lambda process: process.streams.submit(create)))
        await asyncio.sleep(0.1)

        # The second node completes the majority, but the leader must read from its disk before it applies the entry.
        first.disk.has_cold_cache = True
        second.disk.stalled = 0
        await asyncio.sleep(0.2)
        removal_task = asyncio.ensure_future(
            request(first, lambda process: process.endpoint.change_membership(Remove(second.name), "", forwarded=False))
        )
        await asyncio.sleep(0.1)
        assert first.core.membership.voters == (first.name, third.name)
        assert not create_task.done()

        first.disk.has_cold_cache = False
        assert isinstance(await create_task, Created)
        third.disk.stalled = 0
        await removal_task

    run_scenario(main)


def test_leader_started_with_skewed_clock_does_not_expire_streams() -> None:
    """Regression: a leader that started with its clock an hour fast saw no jump, and expired streams an hour early."""

    async def main(cluster: Cluster) -> None:
        first, second, third = cluster.nodes
        await asyncio.sleep(1)
        cluster.crash(second)
        second.wall_skew_ms = 3_600_000
        await asyncio.sleep(1)
        second.start()
        await asyncio.sleep(3)
        expires_at_ms = WALL_START_MS + round(cluster.loop.now_s * 1000) + 1_800_000
        await request(
            first, lambda process: process.streams.submit(Create("d", TEXT, None, expires_at_ms, False, b"kept", None))
        )
        assert await request(first, lambda process: process.driver.transfer_leadership(second.name))
        await asyncio.sleep(5)
        assert cluster.leader is second
        assert isinstance(await request(third, lambda process: process.streams.read("d", OffsetSentinel.START)), Page)

    run_scenario(main)


def test_all_nodes_list_stream_renewed_by_read() -> None:
    """Regression: only the leader knew about the renewal, so followers omitted the stream as expired."""

    async def main(cluster: Cluster) -> None:
        first, _, third = cluster.nodes
        await request(
            first, lambda process: process.streams.submit(Create("long", TEXT, 100, None, False, b"kept", None))
        )
        await asyncio.sleep(9)
        assert isinstance(
            await request(third, lambda process: process.streams.read("long", OffsetSentinel.START)), Page
        )
        await asyncio.sleep(95)
        for node in cluster.nodes:
            listed = await request(node, lambda process: process.streams.list_streams("", "", 100))
            assert [stream.path for stream in listed.streams] == ["long"]

    run_scenario(main)
