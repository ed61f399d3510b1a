"""Minimal scripted reproductions of bugs that the simulation found."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from durable_streams_cluster.api.interface import From, Page
from durable_streams_cluster.driver.ticker import TICK_S
from durable_streams_cluster.raft import Remove, Role
from durable_streams_cluster.service.expiry import SETTLING_MS
from durable_streams_cluster.streams.commands import Append, Create, Expire
from durable_streams_cluster.streams.outcomes import Appended, Outcome
from tests.simulation.clients import TEXT
from tests.simulation.node import WALL_START_MS, Life, Node
from tests.simulation.world import World
from tests.simulation.world import simulated as simulated_world

TTL_S = 3


def simulated(main: Callable[[World], Coroutine[Any, Any, None]]) -> None:
    """Run ``main`` on three nodes without random faults. The nodes' election timeouts increase with their index."""

    async def run(world: World) -> None:
        assert world.first == len(world.nodes) == 3
        weather = world.network.weather
        weather.loses = weather.doubles = weather.reorders = 0.0
        for number, node in enumerate(world.nodes):
            node.dice = lambda below, number=number: number * (below - 1) // 2  # type: ignore[method-assign, misc]
        for node in world.nodes:
            node.start()
        await world.observer.next_leader()
        assert world.leader is world.nodes[0]
        await ask(
            world.nodes[0], lambda process: process.streams.create(Create("w", TEXT, TTL_S, None, False, b"", None))
        )
        await main(world)

    with simulated_world() as loop:
        loop.run_until_complete(run(World(3, loop)))


async def ask(node: Node, what: Callable[[Life], Coroutine[Any, Any, Any]]) -> Any:
    life = node.life
    assert life is not None
    return await asyncio.wait_for(life.ask(lambda: what(life), 0.0, 0.0), 60)


async def append(node: Node) -> Any:
    return await ask(node, lambda process: process.streams.append(Append("w", TEXT, b"more", False, None, None)))


def test_a_read_that_waits_for_the_node_to_lead_begins_the_window_anew() -> None:
    """Regression: a follower queued the read, became leader and served it, but did not renew the TTL."""

    async def main(world: World) -> None:
        first, second, third = world.nodes
        await asyncio.sleep(TTL_S - 0.5)
        world.end(first)
        page = await ask(second, lambda process: process.streams.read("w", From.START))
        assert isinstance(page, Page)
        assert world.leader is second
        await asyncio.sleep(TTL_S - 0.7)
        assert TTL_S - 0.7 > SETTLING_MS / 1000
        assert isinstance(await append(third), Appended)

    simulated(main)


def test_what_ended_for_a_leader_that_was_is_asked_of_the_one_that_is() -> None:
    """A stalled leader proposes an expiry and is deposed before logging it. The proposal reaches the new leader."""

    async def main(world: World) -> None:
        first, second, third = world.nodes
        life = second.life
        assert life is not None
        await asyncio.sleep(0.2)
        ref = life.replica.store.committed.find("w")
        meta = life.replica.store.committed.meta(ref) if ref is not None else None
        assert ref is not None
        assert meta is not None
        assert isinstance(await ask(third, lambda process: process.streams.read("w", From.START)), Page)
        late = Expire("w", ref.id, meta.touched_at)

        async def expire(life: Life) -> Outcome:
            return await life.driver.group.propose(late, 100)

        await ask(second, expire)
        assert isinstance(await append(first), Appended)

    simulated(main)


def test_a_read_at_a_leader_that_has_committed_nothing_yet_begins_the_window_anew() -> None:
    """Regression: a leader that could not serve reads yet neither forwarded the TTL renewal nor recorded it."""

    async def main(world: World) -> None:
        first, second, third = world.nodes
        await asyncio.sleep(TTL_S - 0.5)
        world.end(first)
        await world.observer.next_leader()
        links = [(second.name, third.name), (third.name, second.name)]
        for link in links:
            world.network.block(link, silent=True)
        assert second.core is not None
        assert second.core.role is Role.LEADER
        reading = asyncio.ensure_future(ask(second, lambda process: process.streams.read("w", From.START)))
        await asyncio.sleep(0.3)
        assert not reading.done()
        for link in links:
            world.network.unblock(link, silent=True)
        assert isinstance(await reading, Page)
        assert world.leader is second
        await asyncio.sleep(TTL_S - 0.7)
        assert isinstance(await append(third), Appended)

    simulated(main)


def test_the_only_voter_that_is_left_leads_again() -> None:
    """Regression: a sole voter stopped ticking, so it never campaigned after a removed member made it step down."""

    async def main(world: World) -> None:
        first, second, third = world.nodes

        async def remove(gone: Node) -> None:
            await ask(first, lambda process: process.endpoint.change(Remove(gone.name), "", handed_on=False))

        async def hand_over(life: Life) -> None:
            life.replica.transfer_to(second.name)
            life.driver._ready_loop.schedule_step()

        await remove(third)
        world.end(third)
        assert first.core is not None
        assert second.core is not None
        await asyncio.sleep((36 - first.core._state.elapsed) % 30 * TICK_S)  # Wait until just after a quorum check.
        first.disk.stalled = second.disk.stalled = 1
        await ask(first, hand_over)
        await asyncio.sleep(0.2)
        assert second.core.role is Role.CANDIDATE, "its own vote must not be durable yet"
        removing = asyncio.ensure_future(remove(second))
        await asyncio.sleep(1.8)
        assert first.core.membership.voters == (first.name,)
        second.disk.stalled = 0
        await asyncio.sleep(0.05)
        assert first.core.role is Role.FOLLOWER
        first.disk.stalled = 0
        await asyncio.sleep(5)
        assert first.core.role is Role.LEADER
        await removing

    simulated(main)


def test_a_leader_whose_clock_was_wrong_from_the_start_ends_no_stream_by_date() -> None:
    """Regression: a leader that started an hour ahead saw no clock jump, and deleted all streams due in that hour."""

    async def main(world: World) -> None:
        first, second, third = world.nodes
        await asyncio.sleep(1)
        world.end(second)
        second.wall_skew_ms = 3_600_000
        await asyncio.sleep(1)
        second.start()
        await asyncio.sleep(3)
        ends_ms = WALL_START_MS + round(world.loop.now_s * 1000) + 1_800_000
        await ask(first, lambda process: process.streams.create(Create("d", TEXT, None, ends_ms, False, b"kept", None)))
        assert await ask(first, lambda process: process.driver.transfer_leadership(second.name))
        await asyncio.sleep(5)
        assert world.leader is second
        assert isinstance(await ask(third, lambda process: process.streams.read("d", From.START)), Page)

    simulated(main)


def test_all_nodes_list_a_stream_that_a_read_gave_more_time() -> None:
    """Regression: only the leader knew about the renewal, so followers omitted the stream as expired."""

    async def main(world: World) -> None:
        first, _, third = world.nodes
        await ask(first, lambda process: process.streams.create(Create("long", TEXT, 100, None, False, b"kept", None)))
        await asyncio.sleep(9)
        assert isinstance(await ask(third, lambda process: process.streams.read("long", From.START)), Page)
        await asyncio.sleep(95)
        for node in world.nodes:
            listed = await ask(node, lambda process: process.streams.list_streams("", "", 100))
            assert [each.path for each in listed] == ["long"]

    simulated(main)
