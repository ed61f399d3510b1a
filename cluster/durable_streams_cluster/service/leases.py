"""Expiry of writer leases on the leader.

A writer can only renew its lease while the cluster commits writes. The leader therefore checks its own progress in
every round, and grants each lease its full duration again after an outage. See docs/design/time.md#writer-leases.
"""

import asyncio
import heapq
import logging
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from durable_streams_cluster.api.future import WriteResult
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.common.ids import Term
from durable_streams_cluster.common.limits import MAX_LEASE_MS
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.storage.prefetch import plan_meta
from durable_streams_cluster.streams.commands import ExpireLease
from durable_streams_cluster.streams.metadata import Lease, StreamRef
from durable_streams_cluster.streams.outcomes import LeaseExpired
from durable_streams_cluster.telemetry.metrics import Metric, counter

log = logging.getLogger(__name__)

ROUND_INTERVAL_S = 0.1
PROGRESS_POLL_S = 0.005
"""Seconds between checks of whether the leader has applied its log."""
BATCH_SIZE = 500
"""Maximum number of streams that one round checks, and approximate maximum of the leases that it expires."""
MIN_OUTAGE_MS = 500
"""The shortest time between two rounds that counts as an outage."""
OUTAGE_FRACTION = 4
"""An outage restarts a lease if it lasts for at least the lease's duration divided by this number.

A writer that renews three times per duration survives a shorter one. If every hiccup restarted every lease, a long
lease would never expire on a busy cluster.
"""
MAX_CHECK_DELAY_MS = 30_000
"""Maximum time between two checks of a stream, and thus the time for which an ended lease occupies memory."""
NEVER_RENEWED = -1
"""A ``renewed_at`` value that no lease has, which cancels an ``ExpireLease``."""


class _Outage(NamedTuple):
    length_ms: int
    end_ms: int
    """Cluster time."""
    since_ms: int = 0
    """The cluster time at which this outage began. If it absorbed earlier, shorter ones, the start of the first."""


class LeaseManager:
    """The leader's schedule of lease deadlines, which it rebuilds from the store in every term.

    Renewals do not update the schedule. A stream is checked at its earliest known deadline, and then scheduled again.
    """

    def __init__(self, group: GroupHandle) -> None:
        self._expired_counts = {"stream": 0, "producer": 0}
        self._group = group
        self._term: Term | None = None
        """The term that the schedule belongs to, or None if this node is not the active leader."""
        self._heap: list[tuple[int, int, int]] = []
        """The cluster time of a check, with the stream's slot and ID. Only the entries in ``_scheduled`` count."""
        self._scheduled: dict[StreamRef, int] = {}
        self._outages: list[_Outage] = []
        """Past outages, oldest first, in decreasing length. The election counts as one that restarts every lease."""
        self._confirmed_ms = 0
        """The cluster time at which the leader last confirmed its progress."""
        self._uptime_ms = 0
        """The total time between confirmations, excluding outages."""
        self._grace_ends: dict[StreamRef, dict[Lease, int]] = {}
        """For each overdue lease that an outage has restarted, the uptime at which it expires despite more outages."""
        self._expiring: set[ExpireLease] = set()

    def prepare(self, command: ExpireLease) -> ExpireLease:
        """Return the command to log. It is cancelled unless this node decided on it in the current term."""
        is_current = self._term == self._group.term and command in self._expiring
        return command if is_current else replace(command, renewed_at=NEVER_RENEWED)

    def collect_metrics(self) -> Iterator[Metric]:
        """Yield the lease metrics."""
        description = "Writer leases that this node expired as the leader."
        yield counter("writer_lease_expirations", description, self._expired_counts, "scope")

    async def run(self) -> None:
        """Expire due leases while this node is the active leader, until cancelled."""
        self._group.view.on_lease_stored = self._on_lease_stored
        self._term = None
        while True:
            has_more = False
            if not self._group.is_writable_leader:
                self._reset(None)
            elif self._term != self._group.term:
                await self._begin_term()
            else:
                with suppress(ClusterError):  # The next successful round sees an outage, or the same due leases.
                    has_more = await self._run_round()
            await asyncio.sleep(0 if has_more else ROUND_INTERVAL_S)

    @property
    def _is_leading(self) -> bool:
        return self._group.is_writable_leader and self._term == self._group.term

    def _reset(self, term: Term | None) -> None:
        self._term = term
        self._heap.clear()
        self._scheduled.clear()
        self._grace_ends.clear()

    async def _begin_term(self) -> None:
        self._reset(self._group.term)
        after = None
        while refs := self._group.view.leased_streams(after, BATCH_SIZE):
            await self._group.prefetcher.load_all(plan_meta(self._group.view, ref) for ref in refs)
            for ref in refs:
                self._schedule(ref, 0)
            after = refs[-1]
            await asyncio.sleep(0)
        self._confirmed_ms = self._group.cluster_time_ms()
        self._outages = [_Outage(MAX_LEASE_MS, self._confirmed_ms)]

    def _on_lease_stored(self, ref: StreamRef) -> None:
        if self._term is not None:
            self._schedule(ref, 0)

    def _schedule(self, ref: StreamRef, at_ms: int) -> None:
        if ref not in self._scheduled or at_ms < self._scheduled[ref]:
            self._scheduled[ref] = at_ms
            heapq.heappush(self._heap, (at_ms, ref.slot, ref.id))

    async def _run_round(self) -> bool:
        """Expire one batch of leases, and return whether more streams need a check now."""
        # Lag by one round, so that renewals which waited in a socket during a pause get into the log first.
        due_by_ms = self._confirmed_ms
        if not await self._confirm_progress():
            return False
        commands: list[ExpireLease] = []
        for _ in range(BATCH_SIZE):
            if not self._heap or self._heap[0][0] > due_by_ms or len(commands) >= BATCH_SIZE:
                break
            at_ms, slot, stream_id = heapq.heappop(self._heap)
            ref = StreamRef(slot, stream_id)
            if self._scheduled.get(ref) == at_ms:
                del self._scheduled[ref]
                commands += self._check_stream(ref, due_by_ms)
        has_more = bool(self._heap) and self._heap[0][0] <= due_by_ms
        await self._expire(commands)
        return has_more

    async def _confirm_progress(self) -> bool:
        """Wait until a quorum has answered and the current log is applied. Return False if the leadership is lost."""
        group = self._group
        last_index = group.last_index
        if self._scheduled and not group.is_sole_voter:
            await group.read_barrier()
        while self._is_leading and (group.view.applied.index < last_index or not group.can_append):  # noqa: ASYNC110
            await asyncio.sleep(PROGRESS_POLL_S)
        now_ms = group.cluster_time_ms()
        since_ms = self._confirmed_ms
        self._confirmed_ms = now_ms
        if (length_ms := now_ms - since_ms) >= MIN_OUTAGE_MS:
            while self._outages and self._outages[-1].length_ms <= length_ms:
                since_ms = self._outages.pop().since_ms
            self._outages.append(_Outage(length_ms, now_ms, since_ms))
        else:
            self._uptime_ms += length_ms
        return self._is_leading

    def _check_stream(self, ref: StreamRef, due_by_ms: int) -> list[ExpireLease]:
        """Return the commands that expire a stream's due leases, and schedule its next check."""
        meta = self._group.view.meta(ref)
        grace_ends = self._grace_ends.pop(ref, {})
        if meta is None or not meta.leases:
            return []
        deadlines = []
        for lease in meta.leases:
            deadline_ms = self._deadline_ms(lease)
            # Without this bound, outages that recur within one duration would keep a dead writer's lease forever.
            if lease.renewed_at + lease.duration_ms <= due_by_ms < deadline_ms:
                grace_end_ms = grace_ends.get(lease, self._uptime_ms + lease.duration_ms)
                self._grace_ends.setdefault(ref, {})[lease] = grace_end_ms
                deadline_ms = min(deadline_ms, due_by_ms + grace_end_ms - self._uptime_ms)
            deadlines.append(deadline_ms)
        # A due stream is checked again in a later round, because its expiry can fail or lose against a renewal.
        self._schedule(ref, max(due_by_ms + 1, min(*deadlines, due_by_ms + MAX_CHECK_DELAY_MS)))
        return [
            ExpireLease(meta.path, ref.id, lease.holder, lease.renewed_at)
            for lease, deadline_ms in zip(meta.leases, deadlines, strict=True)
            if deadline_ms <= due_by_ms
        ]

    def _deadline_ms(self, lease: Lease) -> int:
        deadline_ms = lease.renewed_at + lease.duration_ms
        for outage in self._outages:
            # A lease that was already due stays due. Otherwise a slow batch of expiries would postpone the next one.
            if outage.length_ms * OUTAGE_FRACTION >= lease.duration_ms and deadline_ms > outage.since_ms:
                deadline_ms = max(deadline_ms, outage.end_ms + lease.duration_ms)
        return deadline_ms

    async def _expire(self, commands: list[ExpireLease]) -> None:
        self._expiring = set(commands)
        try:
            futures = []
            for command in commands:
                futures.append(self._group.propose(command))
                futures[-1].add_done_callback(partial(self._record_expiry, command))
            for future in futures:
                await future
        finally:
            self._expiring = set()

    def _record_expiry(self, command: ExpireLease, result: WriteResult) -> None:
        if isinstance(result, LeaseExpired):
            self._expired_counts["stream" if command.holder is None else "producer"] += 1
            producer_id = command.holder.producer_id if command.holder is not None else None
            log.info("writer lease expired", extra={"fields": {"path": command.path, "producer": producer_id}})
