"""Delivery of the ``Unpin`` commands that the removal of a fork or an intent leaves in the replicated outbox."""

import asyncio
from contextlib import suppress

from durable_streams_cluster.api.future import ClientOf, WriteFuture, WriteResult
from durable_streams_cluster.api.shards import ShardCalls
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.fork_protocol import CALL_TIMEOUT_S, UNPIN, ForkStep, ForkSteps, sweep
from durable_streams_cluster.streams.commands import ConfirmUnpin, Unpin
from durable_streams_cluster.streams.outcomes import Deleted, UnpinQueued

EAGER_TIMEOUT_S = 1.0
"""Maximum wait of a request for the delivery of its ``Unpin``. The leader retries after that."""


class UnpinOutbox:
    """The sender of ``Unpin`` commands. An entry stays in the outbox until the source's shard has applied it."""

    def __init__(self, group: GroupHandle, shards: ShardCalls, steps: ForkSteps) -> None:
        self._group = group
        self._shards = shards
        self._steps = steps
        self._tasks: set[asyncio.Task[None]] = set()

    def deliver_after(self, deletion: WriteFuture) -> WriteFuture:
        """Return a future for the result of ``deletion`` that first waits for an attempt to deliver its ``Unpin``.

        The client then finds the source as it would on one shard, unless the source's shard is unavailable.
        """
        future = WriteFuture()
        deletion.client = ClientOf(future)

        def on_result(result: WriteResult) -> None:
            if not isinstance(result, UnpinQueued):
                future.set_result(result)
                return
            self._steps.report(ForkStep.REMOVAL_APPLIED)
            task = asyncio.ensure_future(self.try_deliver(result.unpin))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
            task.add_done_callback(lambda _: future.set_result(Deleted(soft=False)))

        deletion.add_done_callback(on_result)
        return future

    async def try_deliver(self, unpin: Unpin) -> None:
        """Deliver an entry of the outbox if that is possible within ``EAGER_TIMEOUT_S``."""
        with suppress(ClusterError, TimeoutError):
            async with asyncio.timeout(EAGER_TIMEOUT_S):
                await self._deliver(unpin)

    async def deliver_all(self) -> None:
        """Try to deliver every entry. The leader calls this periodically."""
        await sweep(self._group.view.queued_unpins, self._source_shard, self._deliver)

    async def _deliver(self, unpin: Unpin) -> None:
        await self._shards.call(self._source_shard(unpin), UNPIN, unpin, timeout_s=CALL_TIMEOUT_S)
        self._steps.report(ForkStep.UNPIN_ANSWERED)
        await self._group.propose(ConfirmUnpin(unpin.fork_ref))
        self._steps.report(ForkStep.UNPIN_CONFIRMED)

    def _source_shard(self, unpin: Unpin) -> int:
        return self._shards.slots.shard_of(unpin.path)
