"""Validation and storage of document updates (YJS-PROTOCOL 5.5).

Yjs updates are idempotent and commutative, so the only requirement is that clients can decode all of their content. The
writer also accommodates three behaviours of the browser client:

* It sends each update only once. A rejected update is lost, along with all updates that depend on it. The writer
  therefore retries transient failures itself.
* It restarts its producer sequence on every connection, so deduplication would drop the first updates of each
  connection. The writer therefore ignores the producer headers, except to echo them.
* It closes the stream when it disconnects. The writer therefore ignores ``Stream-Closed``.
"""

import asyncio
from collections.abc import Iterator
from contextlib import AbstractContextManager

from msgspec.structs import replace

from durable_streams_cluster.api.interface import StreamInfo, StreamService
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.common.fairness import FairCapacity
from durable_streams_cluster.common.limits import KIB, ORDINARY_WRITE_BYTES, Limits
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry
from durable_streams_cluster.common.work_queue import SIZE_CLASSES, size_class
from durable_streams_cluster.features.yjs import merge_worker
from durable_streams_cluster.features.yjs.merge_process import MergePool
from durable_streams_cluster.features.yjs.paths import BINARY, Document
from durable_streams_cluster.http_api import responses
from durable_streams_cluster.http_api.headers import COMMON, Headers, expected_stream_id
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.streams.commands import Append
from durable_streams_cluster.streams.outcomes import Appended, NotFound, Outcome
from durable_streams_cluster.telemetry.metrics import Metric, counter

MAX_INLINE_VALIDATION_BYTES = 2 * KIB
"""Maximum size of a body that is validated on the event loop, where it takes about a millisecond."""
RETRY_TIMEOUT_S = 35.0
"""Time for which an append is retried. It outlasts an election and the shutdown of a leader."""
RETRY_DELAY_S = 0.25


def is_close(headers: Headers) -> bool:
    """Return whether a POST asks to close the document's stream."""
    return headers.get(b"stream-closed", b"").lower() == b"true"


class UpdateWriter:
    """Writer that validates updates and appends them to the streams of their documents."""

    def __init__(
        self, streams: StreamService, merger: MergePool, limits: Limits, registry: LimitRegistry, clock: Clock
    ) -> None:
        """Create the writer. ``merger`` validates large bodies outside the event loop."""
        self._streams = streams
        self._merger = merger
        self._clock = clock
        class_bytes = limits.max_inflight_bytes // 2
        self._inflight_bytes = [
            FairCapacity(Limit.YJS_UPDATE_BYTES, class_bytes, registry, min_allowance=ORDINARY_WRITE_BYTES)
            for _ in SIZE_CLASSES
        ]
        """Total size of the updates that are being validated or stored, by size class.

        Validating a large update can take many seconds. With a shared limit, small updates would be rejected meanwhile.
        """
        self._writes = self._written_bytes = 0

    def collect_metrics(self) -> Iterator[Metric]:
        """Yield the metrics of document updates."""
        yield counter("yjs_writes", "Acknowledged writes to documents, each with one or more updates.", self._writes)
        yield counter("yjs_write_bytes", "Bytes of acknowledged writes to documents.", self._written_bytes)

    async def append(self, document: Document, headers: Headers, body: bytes) -> Response:
        """Validate and store length-prefixed updates.

        Raises:
            BadRequest: The body is empty or invalid, or ``Stream-Expected-Id`` is malformed.
            ClusterError: The updates could not be validated or stored.
        """
        if not body and is_close(headers):
            return await self.ignore_close(document, headers)
        stream_id = expected_stream_id(headers)
        command = Append(document.log_path, BINARY, body, False, None, None, expected_stream_id=stream_id)
        with self._reserve(len(body)):
            try:
                await self._validate(body)
            except BadRequest:
                info = await self._streams.head(document.log_path)
                if not isinstance(info, StreamInfo):
                    # A missing document takes precedence over an invalid body.
                    return responses.from_read_rejection(info)
                raise
            outcome = await self._append_with_retries(command)
        if isinstance(outcome, Appended):
            self._writes += 1
            self._written_bytes += len(body)
        response = responses.from_outcome(outcome)
        if isinstance(outcome, Appended) and b"producer-id" in headers:
            response.status = 200
            echoed = (b"producer-epoch", b"producer-seq")
            response.headers += [(name, headers[name]) for name in echoed if name in headers]
        return response

    async def ignore_close(self, document: Document, headers: Headers) -> Response:
        """Acknowledge a close without a body, and leave the document open."""
        info = await self._streams.head(document.log_path)
        if not isinstance(info, StreamInfo):
            return responses.from_read_rejection(info)
        if expected_stream_id(headers) not in (None, info.stream_id):
            return responses.from_read_rejection(NotFound())
        return Response(204, [*COMMON])

    async def validate_initial_body(self, body: bytes) -> None:
        """Validate the initial content of a document, which may be empty.

        Raises:
            BadRequest: The body does not consist of valid updates.
        """
        if body:
            with self._reserve(len(body)):
                await self._validate(body)

    async def _validate(self, body: bytes) -> None:
        try:
            if len(body) > MAX_INLINE_VALIDATION_BYTES:
                await self._merger.validate(body)
            else:
                merge_worker.handle_request(merge_worker.VALIDATE, body)
        except ValueError as error:
            rule = "must consist of Yjs updates, each with a lib0 length prefix"
            raise BadRequest("body", f"{rule}: {error}") from None
        if not body:
            raise BadRequest("body", "is empty")

    def _reserve(self, size: int) -> AbstractContextManager[None]:
        return self._inflight_bytes[size_class(size)].hold(size)

    async def _append_with_retries(self, command: Append) -> Outcome:
        """Append updates. Repeating them is harmless, except in a document that was recreated in the meantime."""
        deadline_ms = self._clock.monotonic_ms() + 1000 * RETRY_TIMEOUT_S
        unknown: ClusterError | None = None
        while True:
            last_stream_id = self._streams.last_stream_id(command.path)
            try:
                outcome = await self._streams.submit(command)
            except ClusterError as error:
                if error.maybe_applied and unknown is None:
                    unknown = error
                    if command.expected_stream_id is None:
                        command = replace(command, max_stream_id=last_stream_id)
                if not (error.retryable or error.maybe_applied) or self._clock.monotonic_ms() >= deadline_ms:
                    raise unknown or error from None
            else:
                if unknown is not None and not isinstance(outcome, Appended):
                    raise unknown
                return outcome
            await asyncio.sleep(RETRY_DELAY_S)
