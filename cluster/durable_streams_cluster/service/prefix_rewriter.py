"""Replacement of a stream's prefix with compacted records, proposed in parts (``streams.compaction``)."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence

from durable_streams_cluster.common.errors import ClusterError, Overloaded
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.service.retention import COMMAND_BYTES
from durable_streams_cluster.service.scan import Changed
from durable_streams_cluster.streams.commands import Compact, Kept
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef

PART_BYTES = 256 * KIB
PART_APPENDS = 2_000
"""Limits for one ``Compact`` command, which blocks the event loop while it is applied. A larger append goes alone."""
PAUSE_S = 0.05
"""Seconds between the parts of a large rewrite, which leaves disk bandwidth for other writers."""
TRIES = 60
"""Attempts to propose a part while the node is overloaded, one per second."""


class Beginnings:
    """The leader's writer of compacted prefixes."""

    def __init__(self, group: GroupHandle) -> None:
        self._group = group
        self._view = self._group.view

    async def write(
        self,
        path: str,
        ref: StreamRef,
        meta: StreamMeta,
        kept: AsyncIterator[Kept],
        upto: int,
        stored_ms: int,
        head: int = 0,
    ) -> int:
        """Replace the stream's records up to position ``upto`` with ``records``.

        ``upto``, ``stored_ms`` and ``head`` have the same meaning as in ``Compact``.

        Returns:
            The size of the new prefix in bytes.

        Raises:
            Changed, ClusterError: The rewrite did not complete.
        """
        draft = size = 0
        part: list[Kept] = []
        base = meta.base_number
        async for each in kept:
            if part and (size + len(each.body) > PART_BYTES or len(part) >= PART_APPENDS):
                draft = await self._propose(ref, Compact(path, ref.id, draft, tuple(part), base=base), size)
                part, size = [], 0
            part.append(each)
            size += len(each.body)
        await self._propose(ref, Compact(path, ref.id, draft, tuple(part), upto, stored_ms, head, base), size)
        now = self._view.meta(ref)
        if now is None or now.base is None or now.base.upto != upto:
            raise Changed("stream was forked or modified during the rewrite")
        return now.base.size

    def give_up(self, path: str, ref: StreamRef) -> None:
        """Propose to discard the stream's unfinished draft, if it has one."""
        meta = self._view.meta(ref)
        if meta is not None and meta.draft is not None and self._group.is_active_leader:
            base = meta.base_number
            with contextlib.suppress(ClusterError):  # On failure, the next rewrite discards the draft.
                self._group.propose(Compact(path, ref.id, meta.draft.number, (), -1, base=base), COMMAND_BYTES)

    async def _propose(self, ref: StreamRef, command: Compact, size: int) -> int:
        """Propose one part, and return the ID of the draft that it belongs to."""
        for _ in range(TRIES):
            if not self._group.is_active_leader:
                raise Changed("this node is no longer the leader")
            try:
                proposed = self._group.propose(command, size + COMMAND_BYTES)
            except Overloaded:
                await asyncio.sleep(1)
                continue
            await proposed
            now = self._view.meta(ref)
            draft = now.draft.number if now is not None and now.draft is not None else 0
            if not command.upto and (not draft or command.draft not in (0, draft)):
                raise Changed("another leader replaced or discarded the draft")
            return draft
        raise Changed("this node is overloaded")


async def at_the_end(parts: Sequence[bytes], begins: int, end: int, joint: bytes = b"") -> AsyncIterator[Kept]:
    """Yield ``parts`` as records that end inside the last replaced append, which spans ``start`` to ``end``.

    The records end at consecutive byte positions, the last one at ``end``. No reader's offset lies inside that append,
    so a reader at any earlier offset receives all of them. There can be at most one record per byte of the append; if
    there are more parts, they are joined with ``separator``.
    """
    count = len(parts)
    places = min(count, end - begins)
    for place in range(places):
        if place:
            await asyncio.sleep(PAUSE_S)
        part = parts[place * count // places : (place + 1) * count // places]
        yield Kept(end - places + 1 + place, joint.join(part))
