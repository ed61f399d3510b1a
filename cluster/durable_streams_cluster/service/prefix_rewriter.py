"""The beginning of a stream is written down anew, part by part (``streams.compaction``)."""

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
"""One command holds so much, or one append that is larger: what it does holds up the loop."""
PAUSE_S = 0.05
"""Between two parts of what is large: whoever writes elsewhere has the disk meanwhile."""
TRIES = 60
"""Seconds that a part is offered to a node that is busy."""


class Beginnings:
    """Of the streams that a node leads."""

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
        """Put ``kept`` in the place of all up to there; how many bytes it is. The rest is as of ``Compact``.

        Raises Changed, ClusterError: nothing came of it.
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
            raise Changed("it has forks now")
        return now.base.size

    def give_up(self, path: str, ref: StreamRef) -> None:
        """Take back what was written down so far."""
        meta = self._view.meta(ref)
        if meta is not None and meta.draft is not None and self._group.is_active_leader:
            base = meta.base_number
            with contextlib.suppress(ClusterError):  # Whoever begins anew does it.
                self._group.propose(Compact(path, ref.id, meta.draft.number, (), -1, base=base), COMMAND_BYTES)

    async def _propose(self, ref: StreamRef, command: Compact, size: int) -> int:
        """Propose a part, and return the number of the draft that it is of."""
        for _ in range(TRIES):
            if not self._group.is_active_leader:
                raise Changed("this node leads no more")
            try:
                proposed = self._group.propose(command, size + COMMAND_BYTES)
            except Overloaded:
                await asyncio.sleep(1)
                continue
            await proposed
            now = self._view.meta(ref)
            draft = now.draft.number if now is not None and now.draft is not None else 0
            if not command.upto and (not draft or command.draft not in (0, draft)):
                raise Changed("another leader did something to it")
            return draft
        raise Changed("this node is busy")


async def at_the_end(parts: Sequence[bytes], begins: int, end: int, joint: bytes = b"") -> AsyncIterator[Kept]:
    """What takes the place of all up to ``end``, where the last append was that is left out; it began at ``begins``.

    The parts end where that did, one byte after the other: whoever stands before that reads all of them, and nobody
    stands within it. So they can be no more than it has bytes.
    """
    count = len(parts)
    places = min(count, end - begins)
    for place in range(places):
        if place:
            await asyncio.sleep(PAUSE_S)
        part = parts[place * count // places : (place + 1) * count // places]
        yield Kept(end - places + 1 + place, joint.join(part))
