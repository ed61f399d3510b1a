"""Stream expiry and TTL renewal on reads.

A stream has a deadline if it has a TTL or an Expires-At time. The stream is due once that deadline has passed. A read
renews (restarts) the TTL. The leader replicates some renewals as ``Touch`` commands and keeps the others in memory.

Only the leader decides that a stream has expired. It alone knows all renewals, and its clock defines cluster time, in
which TTLs are measured. Every other node therefore consults the leader before serving a stream that has a deadline
(docs/design/time.md#expiry).

An active leader is a leader that has applied an entry of its own term, so its state includes all earlier commits.
"""

import asyncio
import logging
from collections.abc import Sequence
from itertools import batched, islice

from msgspec.structs import replace

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.common.errors import ClusterError, Overloaded, StorageError, Unavailable
from durable_streams_cluster.common.ids import NodeId, Term
from durable_streams_cluster.driver.admission import refusal_to_error
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.fork_intents import wait_for_intent
from durable_streams_cluster.service.scan import STREAMS_PER_ROUND
from durable_streams_cluster.storage.prefetch import plan_meta, plan_stream
from durable_streams_cluster.streams import expiry, ownership
from durable_streams_cluster.streams.commands import Command, Expire, Touch
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.outcomes import NotFound, SoftDeleted

log = logging.getLogger(__name__)

LookupResult = tuple[StreamRef, StreamMeta] | NotFound | SoftDeleted

REMOTE_BATCH_SIZE = 100
"""Number of streams that the leader expires or renews concurrently for a follower's read."""
MAX_ATTEMPTS = 50
"""Maximum number of attempts that ``before_remote_read`` makes while the node is overloaded."""
RETRY_DELAY_S = 0.05
"""Seconds between those attempts. The delay is short because a write stall usually ends quickly."""
NEW_LEADER_GRACE_MS = 2_000
"""Milliseconds that a new leader waits before it expires streams that were last touched before its term.

See docs/design/time.md#ttl-renewal.
"""


class ExpiryManager:
    """The manager that deletes expired streams on access and renews TTLs on reads."""

    def __init__(self, group: GroupHandle) -> None:
        self._group = group
        self._view = self._group.view
        self._renewed: dict[StreamRef, int] = {}
        """The leader's in-memory renewals: for each stream, the cluster time (ms) of its latest unreplicated read."""
        self._had_clock_skew = False
        """Whether the last check found clock skew. Used to log the warning only once."""

    # -------------------------------------------------------------------------------------------------------- writes

    def recheck(self, command: Expire, cluster_ms: int) -> tuple[Command, ...]:
        """Return the commands to log for an ``Expire``, which has no effect unless its stream is still due.

        The command may come from a former leader that did not know of later reads.
        """
        return self.list_due(command.path, cluster_ms) or (replace(command, touched_at=expiry.NEVER_TOUCHED),)

    def list_due(self, path: str, cluster_ms: int) -> tuple[Command, ...]:
        """Return one ``Expire`` if the stream at ``path`` is due, otherwise an empty tuple."""
        ref = self._view.find(path)
        meta = self._view.meta(ref) if ref is not None else None
        if ref is None or meta is None or meta.deleted:
            return ()
        if meta.ttl_s is None and meta.expires_at_ms is None:  # Most streams never expire, so save the call.
            return ()
        return (self._build_expire(ref, meta),) if self.is_due(ref, meta, cluster_ms) else ()

    def _build_expire(self, ref: StreamRef, meta: StreamMeta) -> Expire:
        self._renewed.pop(ref, None)
        return expiry.build_expire(ref, meta)

    def forget(self, ref: StreamRef) -> None:
        """Discard the in-memory renewal of a deleted stream."""
        self._renewed.pop(ref, None)

    async def prune_renewals(self) -> bool:
        """Discard the in-memory renewals of deleted streams, checking one batch per call.

        ``forget`` alone is not enough: it runs only on the node that received the delete request.

        Returns:
            Whether a backlog remains, which is assumed if most of a full batch was discarded.

        Raises:
            StorageError: The store cannot be read.
        """
        refs = list(islice(self._renewed, STREAMS_PER_ROUND))
        await self._group.prefetcher.load_all(plan_meta(self._view, ref) for ref in refs)
        for ref in refs:
            renewed_at = self._renewed.pop(ref, None)
            if renewed_at is not None and self._view.meta(ref) is not None:
                self._renewed[ref] = renewed_at  # Reinsert at the end, so that the next call checks other streams.
        return len(refs) == STREAMS_PER_ROUND and 2 * sum(ref in self._renewed for ref in refs) < len(refs)

    # --------------------------------------------------------------------------------------------------------- reads

    async def lookup(self, path: str, *, renew: bool = False) -> LookupResult:
        """Look up the stream at ``path`` linearizably, expiring it first if it is due.

        If a fork is being created at the path across shards, the lookup waits for the outcome.

        Args:
            path: The stream's path.
            renew: Whether to restart the stream's TTL, if it has one.

        Raises:
            Unavailable: No leader is reachable.
            WrongShard: The path belongs to another shard.
            StorageError: The store cannot be read.
        """
        if self._group.is_sole_voter:
            self.require_leadership()
        has_deadline = self._has_deadline(path)
        if not self._group.is_sole_voter:
            leadership_before = self._leadership
            # A newly elected leader cannot check deadlines until it has applied an entry of its own term.
            was_leader_catching_up = self._group.is_leader and not self._group.is_active_leader
            if has_deadline and self._group.is_active_leader:
                await self._expire_or_renew(path, renew=renew)
            await self._group.read_barrier(path if has_deadline else None, renews=renew)
            leadership_changed = self._leadership != leadership_before
            current_leader_checked_deadline = has_deadline and not was_leader_catching_up and not leadership_changed
            # Call _has_deadline again: a stream with a deadline may have appeared during the read barrier.
            if self._has_deadline(path) and not current_leader_checked_deadline:
                return await self.lookup(path, renew=renew)
        elif has_deadline:
            await self._expire_or_renew(path, renew=renew)
        result = self.lookup_local(path)
        if not isinstance(result, tuple) and self._view.intent(path) is not None:
            await wait_for_intent(self._view, path, asyncio.get_running_loop().time())
            if self._view.find(path) is not None:
                return await self.lookup(path, renew=renew)
        return result

    def lookup_nowait(self, path: str) -> LookupResult | None:
        """Return the result of ``lookup`` if it is available without waiting, otherwise None.

        The result is available if this node is the only voter and the stream has no deadline. Raises the same errors
        as ``lookup``.
        """
        if not self._group.is_sole_voter:
            return None
        self.require_leadership()
        result = self.lookup_local(path)
        if isinstance(result, tuple):
            return result if result[1].ttl_s is None and result[1].expires_at_ms is None else None
        return None if self._has_deadline(path) or self._view.intent(path) is not None else result

    @property
    def _leadership(self) -> tuple[Term, NodeId | None]:
        return self._group.term, self._group.leader

    def lookup_local(self, path: str) -> LookupResult:
        """Look up the stream at ``path`` in the local state, which may be stale.

        Raises:
            WrongShard: The path belongs to another shard.
            StorageError: The store cannot be read.
        """
        ref = self._view.find(path)
        slot = ref.slot if ref is not None else self._view.slot_of(path)
        if (rejection := ownership.check_slot(self._view.applied.group, slot)) is not None:
            raise refusal_to_error(rejection)
        meta = self._view.meta(ref) if ref is not None else None
        if ref is None or meta is None:
            return NotFound()
        return SoftDeleted() if meta.deleted else (ref, meta)

    def require_leadership(self) -> None:
        """Raise ``Unavailable`` unless this node is the active leader.

        In a single-voter group, this check replaces the read barrier.
        """
        if self._group.has_failed:
            raise Unavailable("this node has failed and is stopping")
        if not self._group.is_active_leader:
            raise Unavailable("no leader yet")

    def _has_deadline(self, path: str) -> bool:
        ref = self._view.find(path)
        meta = self._view.meta(ref) if ref is not None else None
        return meta is not None and (meta.ttl_s is not None or meta.expires_at_ms is not None)

    async def _expire_or_renew(self, path: str, *, renew: bool) -> None:
        """On the leader, expire the stream if it is due. Otherwise renew its TTL if ``renew`` is set."""
        while True:
            expiration = self.expire_if_due(path)
            if expiration is not None:
                await expiration
            stream = self._view.find_live(path) if renew else None
            if stream is None or stream[1].ttl_s is None:
                return
            waited_for_commit = await self._renew(path, *stream)
            if not waited_for_commit:
                return
            # The stream may have expired or been replaced during the wait. Check it again, but do not renew it twice.
            renew = False

    def expire_if_due(self, path: str) -> WriteFuture | None:
        """Propose to expire the stream at ``path`` if it is due. Return None if it is not."""
        try:
            expirations = self.list_due(path, self._group.cluster_time_ms())
        except StorageError as error:
            raise self._group.fail(error) from error
        return self._group.propose(expirations[0]) if expirations else None

    def _check_clock_skew(self) -> bool:
        """Return whether this node's wall clock disagrees with the other voters' clocks, and warn when that begins.

        Expires-At is not enforced while the clocks disagree (docs/design/time.md#wall-time).
        """
        has_skew = self._group.has_clock_skew()
        if has_skew and not self._had_clock_skew:
            log.warning(
                "wall clock differs from other nodes; Stream-Expires-At is not enforced while this node is the leader",
                extra={"fields": {"hint": "check the host's time synchronization"}},
            )
        self._had_clock_skew = has_skew
        return has_skew

    def is_due(self, ref: StreamRef, meta: StreamMeta, cluster_ms: int) -> bool:
        """Return whether the stream has expired by ``cluster_ms``, given the TTL renewals that this node knows of."""
        if meta.ttl_s is None and meta.expires_at_ms is None:
            return False
        checks_expires_at = meta.expires_at_ms is not None and not self._check_clock_skew()
        wall_ms = self._group.wall_ms() if checks_expires_at else 0  # At time 0, no Expires-At time has passed.
        leader_since_ms = self._group.leader_since_ms
        is_in_grace_period = cluster_ms - leader_since_ms < NEW_LEADER_GRACE_MS
        last_touched_before_term = meta.touched_at < leader_since_ms
        # The grace period never ends on a read-only shard, whose cluster time stands still. Wall time does not.
        ignores_grace_period = meta.ttl_s is None and self._view.applied.group.is_read_only
        if is_in_grace_period and last_touched_before_term and not ignores_grace_period:
            return False
        renewed_at = self._renewed.get(ref, 0)
        # The former leader's in-memory renewals are lost. They were at most a tenth of the TTL later than touched_at
        # (see _renew). If the stream has not been renewed in this term, is_expired extends the TTL by a tenth.
        may_have_lost_renewals = max(renewed_at, meta.touched_at) < leader_since_ms
        return expiry.is_expired(meta, renewed_at, cluster_ms, wall_ms, may_have_lost_renewals=may_have_lost_renewals)

    async def _renew(self, path: str, ref: StreamRef, meta: StreamMeta) -> bool:
        """Restart the stream's TTL. Replicate a ``Touch`` only if a tenth of the TTL has passed since the last one.

        Returns:
            True if the call waited for a ``Touch`` to commit, or False if it recorded the renewal only in memory.
        """
        cluster_ms = self._group.cluster_time_ms()
        if cluster_ms - meta.touched_at < expiry.touch_interval_ms(meta):
            self._renewed[ref] = cluster_ms
            return False
        try:
            touch = self._group.propose(Touch(path, ref.id))
        except Overloaded:
            self._renewed[ref] = cluster_ms  # Serve the read anyway. A later read replicates the renewal.
            return False
        await touch
        # Discard the in-memory renewal only after the commit. If the Touch fails, that renewal is still needed.
        renewed_during_wait = self._renewed.get(ref, 0) > cluster_ms
        if not renewed_during_wait:
            self._renewed.pop(ref, None)
        return True

    # ------------------------------------------------------------------------------------------------ follower reads

    async def _expire_or_renew_all(self, paths: Sequence[str], *, renew: bool) -> None:
        # Process the streams of a batch concurrently, so that their commands are committed together.
        for batch_paths in batched(paths, REMOTE_BATCH_SIZE, strict=False):
            try:
                await self._group.prefetcher.load_all(plan_stream(self._view, path) for path in batch_paths)
            except StorageError as error:
                raise self._group.fail(error) from error
            batch = (self._expire_or_renew(path, renew=renew) for path in batch_paths)
            for failure in await asyncio.gather(*batch, return_exceptions=True):
                if failure is not None:
                    raise failure

    async def before_remote_read(self, *, renew_paths: Sequence[str], check_paths: Sequence[str]) -> bool:
        """Expire or renew the streams that a follower is about to read.

        Args:
            renew_paths: Streams to expire if they are due, and to renew otherwise.
            check_paths: Streams to expire if they are due, but not to renew.

        Returns:
            True if all streams were processed, or False if the follower must retry.
        """
        for _ in range(MAX_ATTEMPTS):
            try:
                await self._expire_or_renew_all(check_paths, renew=False)
                await self._expire_or_renew_all(renew_paths, renew=True)
            except Overloaded:
                # Retry on the leader instead of failing. The follower batches several reads into one request. If
                # that request failed, all those reads would wait much longer, until the follower resends the request.
                await asyncio.sleep(RETRY_DELAY_S)
            except ClusterError:
                return False  # The follower retries, with this leader or the next.
            else:
                return True
        return False
