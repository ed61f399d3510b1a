"""Streams that end: whose time is up, and whom a read gives more; on the leader, and asked of it by the others.

Only the leader decides. It knows which reads began a window anew since that was last recorded, and its clock is the
cluster's. Every node asks before it shows a stream that has a deadline (DESIGN: Time).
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
"""No stream was touched then: what should end its window does nothing."""
TOGETHER = 100
"""Streams that are settled at a time for another node."""
TRIES, AGAIN_S = 50, 0.05
"""A store that takes no write is mostly ready again in a moment."""
SETTLING_MS = 2_000
"""A new leader expires nothing for this long (DESIGN: Time)."""


class Lifetimes:
    """See the module. Implements ``LeaderHooks``."""

    def __init__(self, group: GroupHandle, policies: Policies) -> None:
        self._group = group
        self._policies = policies
        self._view = self._group.view
        self.needs_cluster_time = policies.ages or bool(policies.compacted)
        self._renewed: dict[StreamRef, int] = {}
        """Reads of streams with a TTL since their last recorded touch: cluster time (ms). Only the leader's memory."""
        self._doubted = False
        """Its clock was, when a stream with a date was last looked at: said once."""

    # -------------------------------------------------------------------------------------------------------- writes

    def prepare(self, command: Command) -> tuple[Command, ...]:
        """What the leader puts into the log for a command: the log keeps the order, so it finds what is over gone."""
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
                # Of a leader that was, perhaps, which did not know what was read since then: it is decided here.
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
        """The stream is gone."""
        self._renewed.pop(ref, None)

    def tidy(self) -> None:
        """Forget streams that other nodes deleted, looking at some in turn; raises ``StorageError``."""
        for ref in list(islice(self._renewed, PER_ROUND)):
            renewed_at = self._renewed.pop(ref)
            if self._view.meta(ref) is not None:
                self._renewed[ref] = renewed_at

    # --------------------------------------------------------------------------------------------------------- reads

    async def living(self, path: str, *, renews: bool = False) -> Found:
        """The stream at ``path``, as new as anything that anybody was told before the call.

        Args:
            path: where it is.
            renews: whether its sliding window, if it has one, begins anew.

        Raises:
            Unavailable: no leader answers.
            StorageError: the store cannot be read.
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
                # It came with what was waited for; or there is another leader, or this node is one since, that was not
                # asked.
                return await self.living(path, renews=renews)
        elif asked:
            await self._settle(path, renews=renews)
        return self.here(path)

    def living_now(self, path: str) -> Found | None:
        """The same, if nobody need be asked: of a stream without a deadline, in a group of one; else None.

        Raises as ``living``.
        """
        if not self._group.is_sole_voter or self._deadline(path):
            return None
        self.check_leads()
        return self.here(path)

    @property
    def _leader(self) -> tuple[Term, NodeId | None]:
        return self._group.term, self._group.leader

    def here(self, path: str) -> Found:
        """The stream at ``path``, as this node shows it; raises ``StorageError``."""
        ref = self._view.find(path)
        meta = self._view.meta(ref) if ref is not None else None
        if ref is None or meta is None:
            return NotFound()
        return SoftDeleted() if meta.deleted else (ref, meta)

    def check_leads(self) -> None:
        """Raise ``Unavailable`` unless this node leads, and so a group of one is as new as can be."""
        if self._group.has_failed:
            raise Unavailable("this node has failed and is stopping")
        if not self._group.is_active_leader:
            raise Unavailable("no leader yet")

    def _deadline(self, path: str) -> bool:
        ref = self._view.find(path)
        meta = self._view.meta(ref) if ref is not None else None
        return meta is not None and (meta.ttl_s is not None or meta.expires_at_ms is not None)

    async def _settle(self, path: str, *, renews: bool) -> None:
        """On the leader: end the stream if its time is up; else give it more, if it is read."""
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
            renews = False  # But it took a wait: the stream may be another one, or over.

    def expire_if_due(self, path: str) -> Answer | None:
        """Propose the end of the stream at ``path`` when its time is up; None when it is not."""
        try:
            over = self._over(path)
        except StorageError as error:
            self._group.fail(error)
            raise Unavailable("this node has failed and is stopping") from error
        return self._group.propose(over[0], COMMAND_BYTES) if over else None

    def _doubts_clock(self) -> bool:
        """Whether this node is alone with its wall clock: then no stream ends by its date (DESIGN: Time)."""
        doubts = self._group.has_clock_skew()
        if doubts and not self._doubted:
            log.warning(
                "the clocks of other nodes show another time than this one's: while it leads, no stream ends at its "
                "Stream-Expires-At. Next step: check the machine's time service."
            )
        self._doubted = doubts
        return doubts

    def is_due(self, ref: StreamRef, meta: StreamMeta) -> bool:
        """Whether its time is up, as far as this node knows."""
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
        """Reading restarts the window. A touch is recorded (replicated) once the recorded one is a tenth of it old.

        Returns:
            Whether that took a wait.
        """
        cluster_ms = self._group.cluster_time_ms()
        if cluster_ms - meta.touched_at < expiry.coalesce_ms(meta):
            self._renewed[ref] = cluster_ms
            return False
        try:
            touched = self._group.propose(Touch(path, ref.id), COMMAND_BYTES)
        except Overloaded:
            self._renewed[ref] = cluster_ms  # recorded by a later read; what is stored is still read meanwhile
            return False
        await touched
        # Only now: had it failed, earlier reads would have lost their renewal with it.
        if self._renewed.get(ref, 0) <= cluster_ms:
            self._renewed.pop(ref, None)
        return True

    # ------------------------------------------------------------------------------------------------- for other nodes

    async def _settle_all(self, paths: Sequence[str], *, renews: bool) -> None:
        for first in range(0, len(paths), TOGETHER):  # One after the other, each would wait for a commit of its own.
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
            except Overloaded:  # Others share the question, and would be asked about again much later.
                await asyncio.sleep(AGAIN_S)
            except ClusterError:
                return False  # The asker comes back, to this leader or to the next.
            else:
                return True
        return False
