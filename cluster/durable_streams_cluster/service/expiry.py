"""Stream expiry and TTL renewal on reads.

Only the leader decides that a stream has expired. It alone knows the reads that renewed a TTL since the last replicated
``Touch``, and its clock defines cluster time. Every other node therefore consults the leader before it serves a stream
that has a deadline (DESIGN: Time).
"""

import asyncio
import logging
from collections.abc import Sequence
from itertools import islice

from msgspec.structs import replace

from durable_streams_cluster.api.future import Answer
from durable_streams_cluster.common.errors import ClusterError, Overloaded, StorageError, Unavailable
from durable_streams_cluster.common.ids import NodeId, Term
from durable_streams_cluster.config.prefix_policies import Policies
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.retention import COMMAND_BYTES
from durable_streams_cluster.service.scan import PER_ROUND
from durable_streams_cluster.streams import expiry
from durable_streams_cluster.streams.commands import Append, Command, Create, Delete, Expire, Touch
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.outcomes import NotFound, SoftDeleted

log = logging.getLogger(__name__)

Found = tuple[StreamRef, StreamMeta] | NotFound | SoftDeleted

NEVER = -1
"""A ``touched_at`` value that matches no stream, which makes an ``Expire`` command a no-op for a TTL."""
TOGETHER = 100
"""Number of streams that the leader expires or renews concurrently for a follower's read."""
TRIES, AGAIN_S = 50, 0.05
"""Attempts, and seconds between them, while the node is overloaded. A write stall usually ends quickly."""
SETTLING_MS = 2_000
"""Milliseconds during which a new leader expires no stream that was touched before its term (DESIGN: Time)."""


class Lifetimes:
    """Stream lookup that applies expiry and TTL renewal. Implements ``LeaderHooks``."""

    def __init__(self, group: GroupHandle, policies: Policies) -> None:
        self._group = group
        self._policies = policies
        self._view = self._group.view
        self.needs_cluster_time = policies.ages or bool(policies.compacted)
        self._renewed: dict[StreamRef, int] = {}
        """Cluster time (ms) of each stream's latest read since its last ``Touch``. Held only in the leader's memory."""
        self._doubted = False
        """Whether the last check found clock skew. Used to log the warning only once."""

    # -------------------------------------------------------------------------------------------------------- writes

    def prepare(self, command: Command) -> tuple[Command, ...]:
        """Return the commands that the leader appends to the log for ``command``.

        An ``Expire`` goes first for each expired stream that the command refers to, so that the command finds the
        stream deleted.
        """
        match command:
            case Create(path=path):
                over = self._over(path)
                if command.fork is not None:
                    over += self._over(command.fork.source)
                if self._policies:
                    policy = self._policies.of(path)
                    command = replace(command, default_ttl_s=policy.ttl_s, max_bytes=policy.max_bytes)
                return (*over, command)
            case Append(path=path) | Delete(path=path):
                return (*self._over(path), command)
            case Expire(path=path):
                # The command may come from a former leader that did not know of later reads, so decide again.
                return self._over(path) or (replace(command, touched_at=NEVER),)
            case _:
                return (command,)

    def _over(self, path: str) -> tuple[Command, ...]:
        ref = self._view.find(path)
        meta = self._view.meta(ref) if ref is not None else None
        if ref is None or meta is None or meta.deleted or not self.is_due(ref, meta):
            return ()
        return (self._end(path, ref, meta),)

    def _end(self, path: str, ref: StreamRef, meta: StreamMeta) -> Expire:
        self._renewed.pop(ref, None)
        return Expire(path, ref.id, meta.touched_at)

    def forget(self, ref: StreamRef) -> None:
        """Discard the in-memory renewal of a deleted stream."""
        self._renewed.pop(ref, None)

    def tidy(self) -> None:
        """Discard renewals of streams that were deleted through other nodes, checking one batch per call.

        Raises:
            StorageError: The store cannot be read.
        """
        for ref in list(islice(self._renewed, PER_ROUND)):
            renewed_at = self._renewed.pop(ref)
            if self._view.meta(ref) is not None:
                self._renewed[ref] = renewed_at

    # --------------------------------------------------------------------------------------------------------- reads

    async def living(self, path: str, *, renews: bool = False) -> Found:
        """Look up the stream at ``path`` linearizably, expiring it first if it is due.

        Args:
            path: The stream's path.
            renew: Whether to restart the stream's TTL, if it has one.

        Raises:
            Unavailable: No leader is reachable.
            StorageError: The store cannot be read.
        """
        if self._group.is_sole_voter:
            self.check_leads()
        asked = self._deadline(path)
        if not self._group.is_sole_voter:
            led, leads_soon = self._leader, self._group.is_leader and not self._group.is_active_leader
            if asked and self._group.is_active_leader:
                await self._settle(path, renews=renews)
            await self._group.read_barrier(path if asked else None, renews=renews)
            if self._deadline(path) and (not asked or leads_soon or self._leader != led):
                # The current leader has not checked this stream's deadline: the stream appeared during the read
                # barrier, or leadership changed, or this node was not yet an active leader.
                return await self.living(path, renews=renews)
        elif asked:
            await self._settle(path, renews=renews)
        return self.here(path)

    def living_now(self, path: str) -> Found | None:
        """Return the result of ``living`` if it needs no wait, otherwise None.

        No wait is needed for a stream without a deadline in a single-voter group. Raises the same errors as ``living``.
        """
        if not self._group.is_sole_voter or self._deadline(path):
            return None
        self.check_leads()
        return self.here(path)

    @property
    def _leader(self) -> tuple[Term, NodeId | None]:
        return self._group.term, self._group.leader

    def here(self, path: str) -> Found:
        """Look up the stream at ``path`` in the local state, which may be stale. May raise ``StorageError``."""
        ref = self._view.find(path)
        meta = self._view.meta(ref) if ref is not None else None
        if ref is None or meta is None:
            return NotFound()
        return SoftDeleted() if meta.deleted else (ref, meta)

    def check_leads(self) -> None:
        """Raise ``Unavailable`` unless this node is the active leader. A sole voter then needs no read barrier."""
        if self._group.has_failed:
            raise Unavailable("this node has failed and is stopping")
        if not self._group.is_active_leader:
            raise Unavailable("no leader yet")

    def _deadline(self, path: str) -> bool:
        ref = self._view.find(path)
        meta = self._view.meta(ref) if ref is not None else None
        return meta is not None and (meta.ttl_s is not None or meta.expires_at_ms is not None)

    async def _settle(self, path: str, *, renews: bool) -> None:
        """On the leader, expire the stream if it is due. Otherwise renew its TTL if ``renew`` is set."""
        while True:
            ended = self.expire_if_due(path)
            if ended is not None:
                await ended
            ref = self._view.find(path) if renews else None
            meta = self._view.meta(ref) if ref is not None else None
            if ref is None or meta is None or meta.deleted or meta.ttl_s is None:
                return
            if not await self._renew(path, ref, meta):
                return
            renews = False  # Check again: the stream may have expired or been replaced during the wait.

    def expire_if_due(self, path: str) -> Answer | None:
        """Propose to expire the stream at ``path`` if it is due. Return None if it is not."""
        try:
            over = self._over(path)
        except StorageError as error:
            self._group.fail(error)
            raise Unavailable("this node has failed and is stopping") from error
        return self._group.propose(over[0], COMMAND_BYTES) if over else None

    def _doubts_clock(self) -> bool:
        """Return whether other nodes contradict this wall clock, which suspends expiry by date (DESIGN: Time)."""
        doubts = self._group.has_clock_skew()
        if doubts and not self._doubted:
            log.warning(
                "wall clock differs from other nodes; Stream-Expires-At is not enforced while this node is the leader",
                extra={"fields": {"hint": "check the host's time synchronization"}},
            )
        self._doubted = doubts
        return doubts

    def is_due(self, ref: StreamRef, meta: StreamMeta) -> bool:
        """Return whether the stream has expired, according to the reads that this node knows of."""
        if meta.ttl_s is None and meta.expires_at_ms is None:
            return False
        cluster_ms = self._group.cluster_time_ms()
        wall_ms = 0 if meta.expires_at_ms is not None and self._doubts_clock() else self._group.wall_ms()
        led_since = self._group.leader_since_ms
        if cluster_ms - led_since < SETTLING_MS and meta.touched_at < led_since:
            return False
        touched_at = self._renewed.get(ref, 0)
        return expiry.due(meta, touched_at, cluster_ms, wall_ms, slack=max(touched_at, meta.touched_at) < led_since)

    async def _renew(self, path: str, ref: StreamRef, meta: StreamMeta) -> bool:
        """Restart the stream's TTL. Replicate a ``Touch`` only if the last one is at least a tenth of the TTL old.

        Returns:
            Whether the call waited for a commit.
        """
        cluster_ms = self._group.cluster_time_ms()
        if cluster_ms - meta.touched_at < expiry.coalesce_ms(meta):
            self._renewed[ref] = cluster_ms
            return False
        try:
            touched = self._group.propose(Touch(path, ref.id), COMMAND_BYTES)
        except Overloaded:
            self._renewed[ref] = cluster_ms  # Serve the read anyway. A later read replicates the renewal.
            return False
        await touched
        # Discard the in-memory renewal only after the commit, or a failed Touch would lose earlier reads' renewals.
        if self._renewed.get(ref, 0) <= cluster_ms:
            self._renewed.pop(ref, None)
        return True

    # ------------------------------------------------------------------------------------------------ follower reads

    async def _settle_all(self, paths: Sequence[str], *, renews: bool) -> None:
        # Run each batch concurrently, so that its streams share a commit instead of waiting for one each.
        for first in range(0, len(paths), TOGETHER):
            settling = (self._settle(path, renews=renews) for path in paths[first : first + TOGETHER])
            for ended in await asyncio.gather(*settling, return_exceptions=True):
                if ended is not None:
                    raise ended

    async def before_remote_read(self, *, renewed: Sequence[str], seen: Sequence[str]) -> bool:
        """Expire or renew the streams that a follower is about to read; return whether that succeeded."""
        for _ in range(TRIES):
            try:
                await self._settle_all(seen, renews=False)
                await self._settle_all(renewed, renews=True)
            # Retry here: other reads share this request, and the follower would resend it much later.
            except Overloaded:
                await asyncio.sleep(AGAIN_S)
            except ClusterError:
                return False  # The follower retries, with this leader or the next.
            else:
                return True
        return False
