"""Compaction: of streams of change events (Durable State) whose policy wants it, what is void is left out.

The leader does it, one stream at a time, and gives way to all else. It learns the newer part of a stream, as far as
that is a minute old and its rows fit into memory, then writes down what is left of that and of all before
(``streams.compaction``). It does so when there is as much new as was left, so that each event is written down some two
times in the long run.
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

SETTLED_MS = 60_000
"""What is younger is left alone: whoever waits for a change of his own to arrive finds it."""
LEARNED_BYTES = 32 * MIB
"""What may be learned at a time takes so much memory: some hundred thousand rows."""
REMEMBERED = 10_000
SLICE = 50
"""Streams that are looked at before the loop gets its turn."""
AGAIN_MS = 60_000
"""After one that did not come to an end."""

log = logging.getLogger(__name__)


def _can_be(meta: StreamMeta) -> bool:
    """Whether the stream can be compacted at all."""
    return meta.is_json and not meta.forks and meta.parent is None and meta.head < meta.tail


def _new(meta: StreamMeta, upto: int) -> int:
    """Bytes up to there that were not compacted yet."""
    return upto - max(meta.head, meta.own_start)


def _left(meta: StreamMeta) -> int:
    """Bytes that were left by the last time."""
    return meta.base.size if meta.base is not None else 0


class _Beginning:
    """The beginning of a stream, and what is left of it."""

    def __init__(self, view: StreamReader, ref: StreamRef, meta: StreamMeta) -> None:
        self._view, self._ref, self._meta = view, ref, meta
        self._news = max(meta.head, meta.own_start)
        """What comes behind was not compacted yet."""
        self._void = Void()
        self._may_move = True
        """So far, only events would be read twice by who stands between where they were and where they come."""

    async def learn(self, upto: int) -> int:
        """Learn what is new up to there (bytes); returns how far that was possible."""
        async for end, body in appends(self._view, self._ref, self._meta, self._news, upto):
            for _ in self._void.learn(body):
                await asyncio.sleep(PAUSE_S)
            if self._void.size >= LEARNED_BYTES:
                return end
        return upto

    async def head(self, old: int, upto: int) -> int:
        """Where the stream can begin, so that deletions before are left out: at ``old`` (bytes); as of ``Compact``."""
        if not old:
            return 0
        async for each in self.rest(old, upto):
            if each.end > upto or not self._may_move:
                return 0
        return old if self._void.forgot else -1

    async def rest(self, head: int, upto: int) -> AsyncIterator[Kept]:
        """What is left of each append up to ``upto``; from ``head`` on, if that is not 0."""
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
    """Of the streams that a node leads."""

    def __init__(self, group: GroupHandle, policies: Policies) -> None:
        self._group = group
        self._policies = policies
        self._view = self._group.view
        self._beginnings = Beginnings(group)
        self._walk = Walk(self._view, policies.compacted)
        self._rests: dict[StreamRef, tuple[int, int]] = {}
        """Of streams that are left alone: until they have grown so far (bytes), or it is so late (cluster ms)."""
        self.puzzled = 0
        """So often a stream held what this was not made for."""

    async def round(self) -> None:
        """Compact those that are due among the next ones."""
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
                self._beginnings.give_up(path, ref)  # Another leader began it, and does not go on.
            return
        if _new(meta, meta.tail) < max(after, _left(meta)):
            return
        try:
            await self._compact(path, ref, meta, max(after, _left(meta)), now_ms - SETTLED_MS)
        except StorageError:
            raise
        except (Changed, ClusterError) as error:
            log.info("%s is not compacted now: %s", path, error)
            self._beginnings.give_up(path, ref)
            self._rest(ref, keys.MAX_U64, now_ms + AGAIN_MS)
        except Exception:  # Whatever a stream holds, it ends no leader.
            log.exception("%s is not compacted", path)
            self.puzzled += 1
            self._rest(ref, keys.MAX_U64, keys.MAX_U64)

    def _rest(self, ref: StreamRef, grown: int, until_ms: int) -> None:
        self._rests.pop(ref, None)
        if len(self._rests) >= REMEMBERED:
            del self._rests[next(iter(self._rests))]
        self._rests[ref] = grown, until_ms

    async def _upto(self, ref: StreamRef, meta: StreamMeta, before_ms: int) -> int:
        """Where the appends end that are old enough; the tail, if all are."""
        looking = retention.cut_by_age(self._view, ref, meta, before_ms)
        while True:
            if not is_there(self._view, ref, meta):
                raise Changed("it is gone, or was trimmed")
            try:
                next(looking)
            except StopIteration as cut:
                return int(cut.value)
            await asyncio.sleep(0)

    async def _compact(self, path: str, ref: StreamRef, meta: StreamMeta, worth: int, before_ms: int) -> None:
        """Do it, if there are ``worth`` bytes that are old enough."""
        old = upto = await self._upto(ref, meta, before_ms)
        if upto == meta.tail:
            upto = retention.last_begins(self._view, ref, meta)  # The last one of all stays where it is.
        if _new(meta, upto) < worth:
            if old == meta.tail:
                self._rest(ref, meta.tail + 1, keys.MAX_U64)  # Nothing changes until it grows.
            return
        beginning = _Beginning(self._view, ref, meta)
        upto = await beginning.learn(upto)
        if _new(meta, upto) < _left(meta):
            log.warning("%s has too many rows to be compacted: see compact-state in docs/state.md", path)
            self._rest(ref, meta.tail + _left(meta), keys.MAX_U64)
            return
        head = await beginning.head(compaction.old_deletions(meta.base, before_ms + SETTLED_MS), upto)
        left = await self._beginnings.write(path, ref, meta, beginning.rest(max(head, 0), upto), upto, before_ms, head)
        log.info("compacted %s: of %d bytes, %d are left", path, upto - meta.head, left)
