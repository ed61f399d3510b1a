"""Helpers for background tasks that scan many streams, or one large stream, in bounded batches."""

import asyncio
from collections.abc import AsyncIterator, Sequence

from durable_streams_cluster.api.future import Answer
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams import read
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.view import Record

PER_ROUND = 500
"""Maximum number of streams examined in one round."""
READ_BYTES = 64 * KIB
PAUSE_S = 0.01
"""Seconds to pause after each ``READ_BYTES`` of data, which take a few milliseconds to process."""
AT_ONCE = 10
"""Maximum number of streams that a background task trims or expires in one log entry.

Each command takes a third of a millisecond to apply, and appends in the same or a later entry wait for all of them.
Without a limit, a thousand streams that grow at the same rate would be trimmed together.
"""


class Changed(Exception):
    """The stream or the leadership changed while a background operation was in progress."""


def is_there(view: StreamReader, ref: StreamRef, meta: StreamMeta) -> bool:
    """Return whether the store still has all records that ``meta`` describes. Check again after every yield.

    Trimming, compaction and deletion remove records, even if forks still need some of the stream.
    """
    now = view.meta(ref)
    return now is not None and not now.deleted and (now.head, now.base) == (meta.head, meta.base)


class Few:
    """A limiter that keeps at most ``AT_ONCE`` proposals of a background task in flight."""

    def __init__(self) -> None:
        self._waiting: list[Answer] = []

    async def add(self, proposed: Answer | None) -> None:
        """Track a proposal, and wait for the whole batch if it is full. Raise the error of any failed proposal."""
        if proposed is not None:
            self._waiting.append(proposed)
        if len(self._waiting) >= AT_ONCE:
            await self.settled()

    async def settled(self) -> None:
        """Wait for all tracked proposals. Raise the error of any failed proposal."""
        waiting, self._waiting = self._waiting, []
        if waiting:
            await asyncio.gather(*waiting)


class Walk:
    """An endless round-robin scan of the streams under some prefixes.

    A path that matches two prefixes is visited twice per cycle.
    """

    def __init__(self, view: StreamReader, prefixes: Sequence[str]) -> None:
        self._view = view
        self._prefixes = prefixes
        self._prefix = 0
        self._after = ""

    def next(self) -> list[str]:
        """Return the next batch of paths, which is empty if there are no prefixes."""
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
    """Yield the end position and body of each append between the byte positions ``start`` and ``upto``.

    Records are read in batches, so that no open iterator pins data on disk.

    Raises:
        Changed: The stream was deleted, trimmed or compacted since ``meta`` was read.
    """
    while start < upto:
        if not is_there(view, ref, meta):
            raise Changed("stream was deleted, trimmed or compacted")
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
