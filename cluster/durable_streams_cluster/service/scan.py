"""Going through many streams, or through all of a large one, a bounded part at a time."""

import asyncio
from collections.abc import AsyncIterator, Sequence

from durable_streams_cluster.api.future import Answer
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams import read
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.view import Record

PER_ROUND = 500
"""Streams that one round looks at."""
READ_BYTES = 64 * KIB
PAUSE_S = 0.01
"""After so much was looked at, which takes some milliseconds."""
AT_ONCE = 10
"""Streams that a chore trims or ends in one entry. Each takes a third of a millisecond to apply, and every append that
shares the entry, or comes behind it, waits for all of them: a thousand streams that grow alike are due together."""


class Changed(Exception):
    """The stream, or who leads, is not what it was when this began."""


def is_there(view: StreamReader, ref: StreamRef, meta: StreamMeta) -> bool:
    """Whether the store still has what ``meta`` says: whoever lets others have their turn must ask again.

    Of a stream that was trimmed, compacted or deleted it has less, also while forks need some of it.
    """
    now = view.meta(ref)
    return now is not None and not now.deleted and (now.head, now.base) == (meta.head, meta.base)


class Few:
    """What a chore proposes, a few at a time (``AT_ONCE``)."""

    def __init__(self) -> None:
        self._waiting: list[Answer] = []

    async def add(self, proposed: Answer | None) -> None:
        """Go on when there is room for another. Raises what the ones before came to, if they failed."""
        if proposed is not None:
            self._waiting.append(proposed)
        if len(self._waiting) >= AT_ONCE:
            await self.settled()

    async def settled(self) -> None:
        """Wait for all. Raises as ``add``."""
        waiting, self._waiting = self._waiting, []
        if waiting:
            await asyncio.gather(*waiting)


class Walk:
    """All streams below some prefixes, again and again. A path under two of them is met twice."""

    def __init__(self, view: StreamReader, prefixes: Sequence[str]) -> None:
        self._view = view
        self._prefixes = prefixes
        self._prefix = 0
        self._after = ""

    def next(self) -> list[str]:
        """The next paths; none where there are no prefixes."""
        if not self._prefixes:
            return []
        paths = self._view.paths(self._prefixes[self._prefix], self._after, PER_ROUND)
        if len(paths) == PER_ROUND:
            self._after = paths[-1]
        else:
            self._prefix, self._after = (self._prefix + 1) % len(self._prefixes), ""
        return paths


async def appends(
    view: StreamReader, ref: StreamRef, meta: StreamMeta, start: int, upto: int
) -> AsyncIterator[tuple[int, bytes]]:
    """Where each append between two places ends, and what it holds; all in bytes.

    It is read piece by piece, so that nothing is held on disk for it. Raises Changed: ``meta`` has another beginning.
    """
    while start < upto:
        if not is_there(view, ref, meta):
            raise Changed("it is gone, or was trimmed")
        size, found = 0, list[Record]()
        for record in read.records(view, ref, meta, start):
            found.append(record)
            size += len(record.body)
            start = record.end
            if size >= READ_BYTES or start >= upto:
                break
        for record in found:
            for end, body in zip(record.ends, record.appends, strict=True):
                if end <= upto:
                    yield end, body
        await asyncio.sleep(PAUSE_S)
