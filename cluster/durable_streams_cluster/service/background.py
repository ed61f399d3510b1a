"""Periodic background tasks. Some run on every node, and others only on the leader."""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.common.errors import ClusterError, StorageError
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.service.retention import COMMAND_BYTES
from durable_streams_cluster.service.scan import ProposalLimiter
from durable_streams_cluster.storage.stream_reader import ExpiryEntry
from durable_streams_cluster.streams.commands import RescheduleExpiry

log = logging.getLogger(__name__)

INTERVAL_S = 1.0
LAG_CHECK_S = 5.0
"""Seconds between a follower's checks for replication lag, and also the timeout of each check."""
STREAMS_PER_ROUND = 500
"""Maximum number of entries that one run of ``expire_streams`` reads from each expiry index.

The limit keeps a burst of expirations from starving appends.
"""

Task = Callable[[], Coroutine[Any, Any, None]]


class BackgroundTasks:
    """The runner of a node's background tasks, including the expiry of streams that no client accesses."""

    def __init__(
        self,
        group: GroupHandle,
        streams: LocalStreamService,
        *,
        end_live_reads: Callable[[], None],
        tasks: Sequence[Task] = (),
        leader_tasks: Sequence[Task] = (),
    ) -> None:
        """Create the runner; :meth:`run` starts the tasks.

        ``end_live_reads`` closes all open live reads, so that their clients reconnect to another node. Each of
        ``tasks`` runs until it is cancelled. The leader calls each of ``leader_tasks`` once per second.
        """
        self._group = group
        self._streams = streams
        self._end_live_reads = end_live_reads
        self._tasks = tasks
        self._leader_tasks = (self.expire_streams, streams.retention.run_round, *leader_tasks)
        self._expiry_cursors: dict[bool, ExpiryEntry | None] = {False: None, True: None}
        """The resume position of the next round in the TTL index (key False) and in the Expires-At index (key True)."""

    async def run(self) -> None:
        """Run all tasks until cancelled. The node calls this when it starts the driver, before serving requests."""
        await asyncio.gather(
            self._monitor_isolation(),
            self._monitor_lag(),
            *map(self._run_on_leader, self._leader_tasks),
            *(task() for task in self._tasks),
        )

    async def _monitor_isolation(self) -> None:
        while True:
            await asyncio.sleep(INTERVAL_S)
            if self._group.is_isolated:
                self._end_live_reads()

    async def _monitor_lag(self) -> None:
        """End live reads while this follower has a leader but cannot catch up with it.

        Otherwise, the follower's readers would receive nothing while other nodes have new data. This can happen, for
        example, when the follower's disk is full.
        """
        while True:
            await asyncio.sleep(LAG_CHECK_S)
            if self._group.leader is None or self._group.is_leader:
                continue
            try:
                async with asyncio.timeout(LAG_CHECK_S):
                    await self._group.read_barrier()
            except (TimeoutError, ClusterError):
                if self._group.leader is not None:
                    self._end_live_reads()

    async def _run_on_leader(self, task: Task) -> None:
        while True:
            await asyncio.sleep(INTERVAL_S)
            if not self._group.is_active_leader:
                continue
            try:
                await task()
            except StorageError as error:
                self._group.fail(error)
            except ClusterError as error:
                log.info("background task postponed", extra={"fields": {"task": task.__name__, "error": str(error)}})

    async def expire_streams(self) -> None:
        """Process one round of due entries from the TTL and Expires-At indexes, and wait for the proposals."""
        self._streams.expiry.prune_renewals()
        proposals = ProposalLimiter()
        for is_wall_clock, until_ms in ((False, self._group.cluster_time_ms()), (True, self._group.wall_ms())):
            # Resume where the previous round stopped. Some due entries cannot expire yet, because the stream was read
            # recently or a new leader granted a grace period. They must not block the entries after them.
            entries = self._group.view.due_expiries(
                wall=is_wall_clock,
                until_ms=until_ms,
                limit=STREAMS_PER_ROUND,
                after=self._expiry_cursors[is_wall_clock],
            )
            self._expiry_cursors[is_wall_clock] = entries[-1] if len(entries) == STREAMS_PER_ROUND else None
            for entry in entries:
                await proposals.add(self._expire_or_reschedule(entry))
        await proposals.drain()

    def _expire_or_reschedule(self, entry: ExpiryEntry) -> WriteFuture | None:
        """Propose to expire the stream or to reschedule its index entry. Return None if neither applies."""
        expiration = self._streams.expiry.expire_if_due(entry.path)
        if expiration is not None:
            return expiration
        meta = self._group.view.meta(entry.ref)
        if meta is None or meta.ttl_s is None or meta.touched_at + meta.ttl_s * 1000 <= entry.due_ms:
            return None
        return self._group.propose(RescheduleExpiry(entry.path, entry.ref.id), COMMAND_BYTES)
