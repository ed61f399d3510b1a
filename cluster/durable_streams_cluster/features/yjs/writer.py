"""Updates of a document, on their way into its log (YJS-PROTOCOL 5.5).

Updates may come twice, and in any order: that is what they are made for. So nothing is asked of them but that clients
can read them, and nothing keeps one out. For the library of browsers sends an update once: what is refused is lost, and
with it what builds on it. It begins to count anew at each connection, so its producer headers would have the first
updates of each taken for old ones. And when one browser leaves, it says that the stream is closed.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from durable_streams_cluster.api.interface import Described, Streams
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError, Overloaded
from durable_streams_cluster.common.limits import KIB, Limits
from durable_streams_cluster.features.yjs import merge_worker
from durable_streams_cluster.features.yjs.merge_process import Merger
from durable_streams_cluster.features.yjs.paths import BINARY, Document
from durable_streams_cluster.http_api import responses
from durable_streams_cluster.http_api.headers import COMMON, Headers
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.streams.commands import Append
from durable_streams_cluster.streams.outcomes import Appended, Outcome

CHECKED_HERE = 2 * KIB
"""Bytes of updates that are looked at on the loop: a millisecond."""
PATIENCE_S = 35.0
"""For so long it is tried to store an update: an election takes less, and so does a leader that is stopped."""
PAUSE_S = 0.25


class Writing:
    """Of one gateway."""

    def __init__(self, streams: Streams, merger: Merger, limits: Limits, clock: Clock) -> None:
        """``merger`` checks large updates."""
        self._streams = streams
        self._merger = merger
        self._limits = limits
        self._clock = clock
        self._waiting = 0
        """Bytes of updates that are not checked or could not be stored yet."""

    async def append(self, document: Document, headers: Headers, body: bytes) -> Response:
        """Store updates. Raises BadRequest, ClusterError."""
        if not body and headers.get(b"stream-closed", b"").lower() == b"true":
            found = await self._streams.head(document.log)
            return Response(204, [*COMMON]) if isinstance(found, Described) else responses.of_read(found)
        with self._holding(len(body)):
            try:
                await self._check(body)
            except BadRequest:
                found = await self._streams.head(document.log)
                if not isinstance(found, Described):
                    return responses.of_read(found)  # That comes first.
                raise
            outcome = await self._store(Append(document.log, BINARY, body, False, None, None))
        response = responses.of(outcome)
        if isinstance(outcome, Appended) and b"producer-id" in headers:
            response.status = 200
            given = (b"producer-epoch", b"producer-seq")
            response.headers += [(name, headers[name]) for name in given if name in headers]
        return response

    async def check(self, body: bytes) -> None:
        """What a document begins with, perhaps nothing. Raises BadRequest: it is not updates that a client can read."""
        if body:
            with self._holding(len(body)):
                await self._check(body)

    async def _check(self, body: bytes) -> None:
        try:
            if len(body) > CHECKED_HERE:
                await self._merger.check(body)
            else:
                merge_worker.done(merge_worker.CHECK, body)
        except ValueError as error:
            what = "must be updates of Yjs, each behind its length as lib0 writes it"
            raise BadRequest("body", f"{what}: {error}") from None
        if not body:
            raise BadRequest("body", "is empty")

    @contextmanager
    def _holding(self, size: int) -> Iterator[None]:
        if self._waiting and self._waiting + size > self._limits.max_inflight_bytes:
            raise Overloaded("too many updates wait to be stored")
        self._waiting += size
        try:
            yield
        finally:
            self._waiting -= size

    async def _store(self, command: Append) -> Outcome:
        until_ms = self._clock.steady_ms() + 1000 * PATIENCE_S
        while True:
            try:
                return await self._streams.append(command)
            except ClusterError as error:
                if not (error.retryable or error.maybe_applied) or self._clock.steady_ms() >= until_ms:
                    raise
            await asyncio.sleep(PAUSE_S)
