"""Periodic background tasks. Some run on every node, and others only on the active leader.

An active leader is a leader that has applied an entry of its own term, so its state includes all earlier commits.
Cluster time is a monotonic clock that the leader replicates through the Raft log. TTLs are measured in cluster time.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping
from functools import partial

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.service.scan import ProposalLimiter
from durable_streams_cluster.storage.prefetch import plan_stream
from durable_streams_cluster.storage.stream_reader import ExpiryEntry
from durable_streams_cluster.streams.commands import RescheduleExpiry
from durable_streams_cluster.telemetry.supervisor import Task

INTERVAL_S = 1.0
"""Seconds between rounds of a leader task without a backlog, and between checks of whether this node is isolated."""
LAG_CHECK_S = 5.0
"""Seconds between a follower's checks for replication lag, and also the timeout of each check."""
EXPIRY_ENTRIES_PER_ROUND = 500
"""Maximum number of entries that one round of ``expire_streams`` reads from each expiry index.

There are two expiry indexes, each sorted by deadline: one for TTLs and one for Expires-At times. The limit bounds
the time for which reading an index blocks the event loop.
"""


class BackgroundTasks:
    """The runner of a node's background tasks.

    The tasks include stream expiry. An expired stream is normally deleted when a request accesses it;
    ``expire_streams`` deletes the expired streams that receive no requests.
    """

    def __init__(
        self,
        group: GroupHandle,
        streams: LocalStreamService,
        *,
        end_live_reads: Callable[[], None],
        tasks: Mapping[str, Task],
        leader_tasks: Mapping[str, Task],
        read_only_tasks: Collection[str] = (),
    ) -> None:
        """Create the runner; :meth:`run` starts the tasks.

        Args:
            group: The handle of this node's Raft group.
            streams: The stream service of this node.
            end_live_reads: Closes all reads that wait for new data, so that their clients reconnect to another node.
            tasks: Tasks that every node runs until they are cancelled, by name.
            leader_tasks: Tasks that the active leader calls once per second unless the shard is read-only, by name.
                A task returns True if it has made progress and a backlog remains. It is then called again sooner.
            read_only_tasks: The names of the leader tasks that are also called while the shard is read-only.
        """
        self._group = group
        self._streams = streams
        self._end_live_reads = end_live_reads
        self._tasks = tasks
        self._read_only_tasks = read_only_tasks
        self._leader_tasks = {
            "expiry": self.expire_streams,
            "retention": streams.retention.run_round,
            **streams.leader_tasks,
            **leader_tasks,
        }
        self._expiry_cursors: dict[bool, ExpiryEntry | None] = {False: None, True: None}
        """For each expiry index, the entry after which the next round resumes, or None to start at the beginning.

        The key is ``is_wall_clock``: False for the TTL index, and True for the Expires-At index.
        """

    async def run(self) -> None:
        """Run all tasks until cancelled. The node calls this at startup, before it serves requests."""
        await self._group.supervisor.run_all(
            {
                "isolation-monitor": self._monitor_isolation,
                "lag-monitor": self._monitor_lag,
                "writer-leases": self._streams.leases.run,
                "remote-usage": self._streams.remote_usage.run,
                **{name: partial(self._run_on_leader, name, task) for name, task in self._leader_tasks.items()},
                **self._tasks,
            }
        )

    async def _monitor_isolation(self) -> None:
        """End live reads if this node was removed, has had no leader for a long time, or has stuck storage."""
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
            follows_a_leader = self._group.leader is not None and not self._group.is_leader
            if not follows_a_leader:
                continue
            try:
                async with asyncio.timeout(LAG_CHECK_S):
                    await self._group.read_barrier()
            except TimeoutError, ClusterError:
                if self._group.leader is not None:
                    self._end_live_reads()

    async def _run_on_leader(self, name: str, task: Task) -> None:
        loop = asyncio.get_running_loop()
        pause_s = INTERVAL_S
        while True:
            await asyncio.sleep(pause_s)
            pause_s = INTERVAL_S
            if self._group.is_writable_leader or (name in self._read_only_tasks and self._group.is_active_leader):
                started_s = loop.time()
                if await task() is True:
                    # Leave half of the time to clients. A round that outlasts the interval mostly waits for commits.
                    pause_s = min(loop.time() - started_s, INTERVAL_S)

    async def expire_streams(self) -> bool:
        """Expire one batch of streams whose deadline has passed, and wait until the proposed commands complete.

        Returns:
            Whether a backlog remains. A batch in which no stream can expire yet does not count as one.
        """
        has_backlog = await self._streams.expiry.prune_renewals()
        proposals = ProposalLimiter()
        for is_wall_clock, until_ms in ((False, self._group.cluster_time_ms()), (True, self._group.wall_ms())):
            # Resume where the previous round stopped. An index entry can be due although its stream cannot expire
            # yet: a recent read may have renewed the TTL, and a new leader delays expiry because it does not know the
            # previous leader's latest renewals. Starting at the beginning in every round would let such entries block
            # the entries after them.
            entries = self._group.view.due_expiries(
                wall=is_wall_clock,
                until_ms=until_ms,
                limit=EXPIRY_ENTRIES_PER_ROUND,
                after=self._expiry_cursors[is_wall_clock],
            )
            may_have_more = len(entries) == EXPIRY_ENTRIES_PER_ROUND
            self._expiry_cursors[is_wall_clock] = entries[-1] if may_have_more else None
            await self._group.prefetcher.load_all(plan_stream(self._group.view, entry.path) for entry in entries)
            for entry in entries:
                proposal = self._expire_or_reschedule(entry)
                if may_have_more and proposal is not None:
                    has_backlog = True
                await proposals.add(proposal)
        await proposals.drain()
        return has_backlog

    def _expire_or_reschedule(self, entry: ExpiryEntry) -> WriteFuture | None:
        """Propose to expire the stream or, if its TTL was renewed, to move its index entry to the new deadline.

        Returns:
            The proposal's future, or None if nothing was proposed.
        """
        expiration = self._streams.expiry.expire_if_due(entry.path)
        if expiration is not None:
            return expiration
        meta = self._group.view.meta(entry.ref)
        if meta is None or meta.ttl_s is None:
            return None
        current_deadline_ms = meta.touched_at + meta.ttl_s * 1000
        if current_deadline_ms <= entry.due_ms:
            return None
        return self._group.propose(RescheduleExpiry(entry.path, entry.ref.id))
