"""Live reads and the leader: when they use a read barrier, and what happens without a leader."""

import asyncio
from typing import Any

from durable_streams_cluster.api.interface import From
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.driver.handle import CUT_OFF_TICKS
from durable_streams_cluster.streams.offsets import Offset
from tests.regression.http_helpers import close, control, data, long_poll, post, put, said, sse
from tests.support.asgi import Exchange
from tests.support.virtual_time_node import World, background_tasks, settle, simulate, started


def test_who_is_woken_asks_no_leader_and_who_waited_in_vain_does() -> None:
    """A barrier costs a round trip. A woken reader's data is already local, but a timeout may hide a partition."""

    async def main() -> None:
        world = await started()
        await put(world, "s", "one")
        asked: list[bool] = []
        read = world.streams.read

        async def noting(path: str, at: Offset | From, max_bytes: int | None = None, *, fresh: bool = True) -> Any:
            asked.append(fresh)
            return await read(path, at, max_bytes, fresh=fresh)

        world.streams.read = noting  # type: ignore[method-assign]
        stream, poll = await sse(world, "s"), await long_poll(world, "s")
        assert asked == [True, True]
        await post(world, "s", "two")
        await settle()
        assert data(stream).endswith("two")
        assert said(poll)[1] == b"two"
        assert asked == [True, True, False, False]
        await asyncio.sleep(Limits().sse_keepalive_s + 1)
        assert asked == [True, True, False, False, True]
        stream.leave()
        await stream.finish()

    simulate(main)


def test_all_who_wait_are_told_at_once_that_a_stream_is_closed() -> None:
    """Regression: readers that share a proxy are one host, and were throttled like one client in a polling loop."""

    async def main() -> None:
        world = await started()
        await put(world, "s", "one")
        polls = [await long_poll(world, "s") for _ in range(12)]
        await close(world, "s")
        await settle()
        assert [said(each) for each in polls] == [(204, b"", True)] * 12

    simulate(main)


async def watched() -> tuple[World, asyncio.Future[None], Exchange, Exchange]:
    """Start a node with its background tasks, an SSE read and a long-poll."""
    world = await started()
    await put(world, "s", "one")
    jobs = background_tasks(world)
    return world, asyncio.ensure_future(jobs.run()), await sse(world, "s"), await long_poll(world, "s")


def test_a_node_that_is_alone_ends_no_live_reads() -> None:
    """A single node is the leader from its first tick, although it has no peer to confirm that."""

    async def main() -> None:
        _, chores, stream, poll = await watched()
        await asyncio.sleep(5)
        assert (stream.done, poll.done) == (False, False)
        chores.cancel()
        stream.leave()
        poll.leave()
        await asyncio.gather(stream.finish(), poll.finish())

    simulate(main)


def test_a_node_without_a_leader_ends_its_live_reads() -> None:
    async def main() -> None:
        world, chores, stream, poll = await watched()
        world.driver.replica.leaderless_ticks = CUT_OFF_TICKS - 1
        await asyncio.sleep(2)
        assert not stream.done
        assert not poll.done
        world.driver.replica.leaderless_ticks = CUT_OFF_TICKS
        await asyncio.sleep(2)
        assert stream.done
        assert control(stream)["streamNextOffset"]
        assert poll.status == 204
        chores.cancel()

    simulate(main)
