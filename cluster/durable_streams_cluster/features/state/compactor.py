"""Compaction of state streams (Durable State) that have the ``compact-state`` policy.

The leader compacts one stream at a time and yields frequently to other work. It first indexes the uncompacted events
that are at least a minute old, as far as the index fits in memory. It then rewrites the prefix of the stream up to that
point without the superseded events (``streams.compaction``).

A stream is compacted when its new data is at least as large as its compacted prefix, so each event is rewritten about
twice on average.
"""

import asyncio
import logging
from collections.abc import AsyncIterator

from durable_streams_cluster.common.errors import ClusterError, StorageError
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.config.prefix_policies import Policies
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.features.state.superseded import Void
from durable_streams_cluster.service.prefix_rewriter import Beginnings
from durable_streams_cluster.service.scan import PAUSE_S, Changed, Walk, appends, is_there
from durable_streams_cluster.storage import keys
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams import compaction, retention
from durable_streams_cluster.streams.commands import Kept
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef

MIN_EVENT_AGE_MS = 60_000
"""Minimum age of an event before it is compacted, so that a client that waits for its own write still sees it."""
MAX_INDEX_BYTES = 32 * MIB
"""Memory budget for the index of one compaction. It holds on the order of 100,000 rows."""
REMEMBERED = 10_000
SLICE = 50
"""Number of streams to check before yielding to the event loop."""
AGAIN_MS = 60_000
"""Delay before an aborted compaction is retried."""

log = logging.getLogger(__name__)


def _can_be(meta: StreamMeta) -> bool:
    """Return whether a stream is eligible: it holds JSON data, is not a fork and has no forks."""
    return meta.is_json and not meta.forks and meta.parent is None and meta.head < meta.tail


def _new(meta: StreamMeta, upto: int) -> int:
    """Return the number of bytes before position ``upto`` that have not been compacted yet."""
    return upto - max(meta.head, meta.own_start)


def _left(meta: StreamMeta) -> int:
    """Return the size of the prefix that the previous compaction produced."""
    return meta.base.size if meta.base is not None else 0


class _Beginning:
    """Computation of the compacted prefix of one stream."""

    def __init__(self, view: StreamReader, ref: StreamRef, meta: StreamMeta) -> None:
        self._view, self._ref, self._meta = view, ref, meta
        self._news = max(meta.head, meta.own_start)
        """Byte position at which the uncompacted data starts."""
        self._void = Void()
        self._may_move = True
        """Whether the records of the current pass can safely move to later positions.

        A reader between the old and the new position of a record reads it twice. That is harmless for change events,
        but not for other messages.
        """

    async def learn(self, upto: int) -> int:
        """Index the uncompacted events up to byte position ``upto``. Return the position reached within the budget."""
        async for end, body in appends(self._view, self._ref, self._meta, self._news, upto):
            for _ in self._void.learn(body):
                await asyncio.sleep(PAUSE_S)
            if self._void.size >= MAX_INDEX_BYTES:
                return end
        return upto

    async def head(self, old: int, upto: int) -> int:
        """Decide whether the deletions before byte position ``expired_upto`` can be dropped.

        Returns:
            The value for ``Compact.head``: ``expired_upto`` if deletions are dropped and the stream now starts there, 0
            if they must be kept, or -1 if there are none.
        """
        if not old:
            return 0
        async for each in self.rest(old, upto):
            if each.end > upto or not self._may_move:
                return 0
        return old if self._void.forgot else -1

    async def rest(self, head: int, upto: int) -> AsyncIterator[Kept]:
        """Yield the surviving messages of each append up to byte position ``upto``.

        If ``head`` is not 0, deletions before it are dropped and the surviving records are placed after it.
        """
        self._void.begin(head)
        self._may_move = True
        behind = head
        async for end, body in appends(self._view, self._ref, self._meta, self._meta.head, upto):
            rest: bytes | None = None
            for rest in self._void.rest(end, body, learned=end > self._news):
                if rest is None:
                    await asyncio.sleep(PAUSE_S)
            if rest:
                behind = max(end, behind + len(rest))
                self._may_move = self._may_move and (behind == end or not self._void.is_strange)
                yield Kept(behind, rest)


class Compaction:
    """Leader task that compacts state streams."""

    def __init__(self, group: GroupHandle, policies: Policies) -> None:
        self._group = group
        self._policies = policies
        self._view = self._group.view
        self._beginnings = Beginnings(group)
        self._walk = Walk(self._view, policies.compacted)
        self._rests: dict[StreamRef, tuple[int, int]] = {}
        """Streams to skip until their tail reaches a position (bytes) or a deadline passes (cluster time, ms)."""
        self.puzzled = 0
        """Number of compactions that failed with an unexpected exception."""

    async def round(self) -> None:
        """Check the next batch of streams and compact those that are due."""
        for number, path in enumerate(self._walk.next(), 1):
            ref = self._view.find(path)
            meta = self._view.meta(ref) if ref is not None else None
            if ref is not None and meta is not None and not meta.deleted:
                await self._look_at(path, ref, meta)
            if number % SLICE == 0:
                await asyncio.sleep(0)

    async def _look_at(self, path: str, ref: StreamRef, meta: StreamMeta) -> None:
        now_ms = self._group.cluster_time_ms()
        grown, until_ms = self._rests.get(ref, (0, 0))
        after = self._policies.of(path).compact_state
        if after is None or not _can_be(meta) or (meta.tail < grown and now_ms < until_ms):
            if meta.draft is not None:
                self._beginnings.give_up(path, ref)  # Discard the unfinished compaction of an earlier leader.
            return
        if _new(meta, meta.tail) < max(after, _left(meta)):
            return
        try:
            await self._compact(path, ref, meta, max(after, _left(meta)), now_ms - MIN_EVENT_AGE_MS)
        except StorageError:
            raise
        except (Changed, ClusterError) as error:
            log.info("state compaction aborted", extra={"fields": {"path": path, "error": str(error)}})
            self._beginnings.give_up(path, ref)
            self._rest(ref, keys.MAX_U64, now_ms + AGAIN_MS)
        except Exception:  # The content of a stream must never crash the leader.
            log.exception("state compaction failed", extra={"fields": {"path": path}})
            self.puzzled += 1
            self._rest(ref, keys.MAX_U64, keys.MAX_U64)

    def _rest(self, ref: StreamRef, grown: int, until_ms: int) -> None:
        self._rests.pop(ref, None)
        if len(self._rests) >= REMEMBERED:
            del self._rests[next(iter(self._rests))]
        self._rests[ref] = grown, until_ms

    async def _upto(self, ref: StreamRef, meta: StreamMeta, before_ms: int) -> int:
        """Return the end position of the appends that were stored before ``before_ms``. It may be the tail."""
        looking = retention.cut_by_age(self._view, ref, meta, before_ms)
        while True:
            if not is_there(self._view, ref, meta):
                raise Changed("stream was deleted or trimmed")
            try:
                next(looking)
            except StopIteration as cut:
                return int(cut.value)
            await asyncio.sleep(0)

    async def _compact(self, path: str, ref: StreamRef, meta: StreamMeta, worth: int, before_ms: int) -> None:
        """Compact a stream if at least ``min_bytes`` of its uncompacted data were stored before ``before_ms``."""
        old = upto = await self._upto(ref, meta, before_ms)
        if upto == meta.tail:
            upto = retention.last_begins(self._view, ref, meta)  # The last append is never compacted.
        if _new(meta, upto) < worth:
            if old == meta.tail:
                self._rest(ref, meta.tail + 1, keys.MAX_U64)  # Checking again is pointless until the stream grows.
            return
        beginning = _Beginning(self._view, ref, meta)
        upto = await beginning.learn(upto)
        if _new(meta, upto) < _left(meta):
            log.warning(
                "stream has too many rows to compact; see compact-state in docs/state.md",
                extra={"fields": {"path": path}},
            )
            self._rest(ref, meta.tail + _left(meta), keys.MAX_U64)
            return
        head = await beginning.head(compaction.old_deletions(meta.base, before_ms + MIN_EVENT_AGE_MS), upto)
        left = await self._beginnings.write(path, ref, meta, beginning.rest(max(head, 0), upto), upto, before_ms, head)
        log.info(
            "compacted state stream",
            extra={"fields": {"path": path, "bytes_before": upto - meta.head, "bytes_after": left}},
        )
