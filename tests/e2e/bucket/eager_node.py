"""A node entry point that offloads even one byte, and downloads a block again for every read.

Usage: ``python -m tests.e2e.bucket.eager_node INTERVAL_S ROUNDS serve ...``

INTERVAL_S is the time between the rounds of the leader's tasks. Each read, fork and trim first waits until ROUNDS
rounds of the offloader have ended, so that even the data of the previous request is in the bucket. Only a leader runs
rounds, so ROUNDS must be 0 on a node with peers. The values are patched because the server has no settings for them.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterable

from durable_streams_client.cli.main import main
from durable_streams_cluster.api.interface import OffsetSentinel
from durable_streams_cluster.cold_tier import tier
from durable_streams_cluster.cold_tier.offloader import Offloader
from durable_streams_cluster.service import background, local
from durable_streams_cluster.service.cold_reader import ColdReader
from durable_streams_cluster.streams import packing
from durable_streams_cluster.streams.objects import ColdExtent


class SignallingOffloader(Offloader):
    """An offloader that wakes the waiting operations after each round."""

    round_ended = asyncio.Event()

    async def run_round(self) -> None:
        await super().run_round()
        self.round_ended.set()
        self.round_ended.clear()


class EvictingReader(ColdReader):
    """A cold reader that evicts each block as soon as no operation holds it."""

    def _release(self, extents: Iterable[ColdExtent]) -> None:
        max_bytes = self._max_bytes
        self._max_bytes = 0
        super()._release(extents)
        self._max_bytes = max_bytes


def await_rounds_before[T](method: Callable[..., Awaitable[T]], rounds: int) -> Callable[..., Awaitable[T]]:
    """Return a version of a method that first waits for the end of ``rounds`` rounds of the offloader."""

    async def call(*args: object, **kwargs: object) -> T:
        # A delayed read from ``now`` would skip the append that its client sends shortly afterwards.
        for _ in range(0 if OffsetSentinel.NOW in args else rounds):
            await SignallingOffloader.round_ended.wait()
        return await method(*args, **kwargs)

    return call


if __name__ == "__main__":
    background.INTERVAL_S = float(sys.argv[1])
    packing.MIN_PACK_BYTES = 1
    if awaited_rounds := int(sys.argv[2]):
        local.LocalStreamService.read = await_rounds_before(local.LocalStreamService.read, awaited_rounds)
        EvictingReader.run = await_rounds_before(EvictingReader.run, awaited_rounds)
    assert (local.ColdReader, tier.Offloader) == (ColdReader, Offloader), "the patched classes have moved"
    local.ColdReader = EvictingReader
    tier.Offloader = SignallingOffloader
    sys.exit(main(sys.argv[3:]))
