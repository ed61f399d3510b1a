"""Randomized tests of live readers racing with appends, deletes, closes, network delays and aborted calls."""

import asyncio
from random import Random

import pytest

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.routing import tailer
from durable_streams_cluster.streams.commands import Append, Create, Delete
from durable_streams_cluster.streams.outcomes import Appended, Created, NotFound, StreamClosed
from tests.cluster.gateway.fake_channel import GatewayFixture
from tests.cluster.gateway.readers import LiveReader
from tests.support.virtual_time_node import start_node

pytestmark = [pytest.mark.slow, pytest.mark.loop("virtual")]

RACES = 10
STEPS = 40


class Race:
    """One random schedule. It checks that no reader misses data or waits forever."""

    def __init__(self, gateway: GatewayFixture, rng: Random) -> None:
        self.gateway = gateway
        self.rng = rng
        self.local = gateway.world.streams
        self.written: dict[str, bytes] = {}
        """The appended data, by stream ID."""
        self.stream_id = ""
        self.readers: list[LiveReader] = []
        self.counter = 0
        # Delay a third of the messages, so that messages on different calls arrive in any order.
        max_delay_s = rng.choice([0.001, 0.05, 0.5])
        gateway.node.delay = lambda: rng.choice([0.0, 0.0, max_delay_s]) * rng.random()

    async def run(self) -> None:
        await self.create()
        actions = [*[self.append] * 12, *[self.add_reader] * 6, *[self.stop_reader] * 3]
        actions += [self.abort_calls, self.partition] * self.rng.choice([0, 1, 4])
        actions += [self.delete, self.close, self.create, self.create] * self.rng.choice([0, 1, 4])
        max_pause_s = self.rng.choice([0.1, 1, 12])
        for _ in range(STEPS):
            await self.rng.choice(actions)()
            await asyncio.sleep(self.rng.choice([0, 0, 0.001, 0.02, max_pause_s]) * self.rng.random())
        await self.verify()

    async def create(self) -> None:
        if isinstance(await self.local.submit(Create("s", "text/plain", None, None, False, b"", None)), Created):
            page = await self.local.read("s", OffsetSentinel.START)
            assert isinstance(page, Page)
            self.stream_id = page.stream_id
            self.written.setdefault(self.stream_id, b"")

    async def append(self) -> None:
        self.counter += 1
        body = b"%d." % self.counter
        outcome = await self.local.submit(Append("s", "text/plain", body, False, None, None))
        if isinstance(outcome, Appended):
            self.written[self.stream_id] += body
        else:
            assert isinstance(outcome, NotFound | StreamClosed)

    async def delete(self) -> None:
        await self.local.submit(Delete("s"))

    async def close(self) -> None:
        await self.local.submit(Append("s", None, b"", True, None, None))

    async def add_reader(self) -> None:
        self.readers.append(LiveReader(self.gateway.streams))

    async def stop_reader(self) -> None:
        if self.readers:
            await self.rng.choice(self.readers).stop()

    async def abort_calls(self) -> None:
        self.gateway.node.abort_calls()

    async def partition(self) -> None:
        """Disconnect the node for less than the readers' timeout, then leave time for the tailer to reconnect."""
        self.gateway.node.is_reachable = False
        self.gateway.node.abort_calls()
        await asyncio.sleep(self.rng.random() * 3)
        self.gateway.node.is_reachable = True
        await asyncio.sleep(4)

    async def verify(self) -> None:
        await asyncio.sleep(60)
        for reader in self.readers:
            if reader.task.cancelled():
                continue
            assert not isinstance(reader.end_reason, ClusterError), reader.end_reason
            written = self.written.get(reader.stream_id, b"")
            if reader.end_reason is None:
                assert reader.stream_id == self.stream_id, "reader is still waiting on a deleted stream"
                assert reader.data == written
            else:
                assert written.startswith(reader.data)
            if reader.pages and reader.pages[-1].closed:
                assert reader.data == written
            await reader.stop()
        await asyncio.sleep(tailer.LINGER_S + 1)
        assert len(self.gateway.client.tailers) == 0
        assert self.gateway.client.tailers._size == 0
        await self.gateway.aclose()
        assert {task for task in asyncio.all_tasks() if "Tail" in repr(task)} == set()


async def test_live_readers_miss_nothing_under_random_faults(seed: int) -> None:
    for number in range(RACES):
        await Race(GatewayFixture(await start_node()), Random(f"{seed} {number}")).run()
