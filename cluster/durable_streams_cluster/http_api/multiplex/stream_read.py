"""One stream of a multiplexed response, which the application serves as a sequence of ordinary SSE reads."""

from collections.abc import Awaitable, Callable

from durable_streams_cluster.api.interface import OffsetSentinel, Page, ReadRejected, ReadSource, ReadStart, Watch
from durable_streams_cluster.api.page_reservation import release_page
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.asgi import Message
from durable_streams_cluster.http_api import responses, sse
from durable_streams_cluster.http_api.event_source import CLOSED_ID_SUFFIX
from durable_streams_cluster.http_api.extensions import Request, ResponseAborted
from durable_streams_cluster.http_api.headers import USER
from durable_streams_cluster.http_api.large_event import DEFER_EVENT_KEY, LargeEvent
from durable_streams_cluster.http_api.live import BASE64_ENCODING, WATCH_DISCONNECT_KEY, WRAP_SOURCE_KEY
from durable_streams_cluster.http_api.multiplex.outbox import Outbox, encode_event
from durable_streams_cluster.http_api.multiplex.request import StreamEntry
from durable_streams_cluster.http_api.push import PUSH_KEY
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.streams.outcomes import NotFound

ServeRead = Callable[[Request], Awaitable[Response | None]]
"""Authorizes and serves a GET request. Returns None if it has streamed the response, and otherwise the response."""
AuthorizeRead = Callable[[Request, Principal], Response | None]
"""Authorizes a GET request without serving it. Returns None if it is allowed, and otherwise the error."""

_ID_FIELD = b"\nid:"


class StreamRead:
    """The position of one stream, and the client side of its current SSE read.

    It is also the ``ReadSource`` of that read, so that the read loads its pages in turn with the other streams.

    Attributes:
        label: The ID of the stream's events.
        has_ended: Whether the stream is closed and was sent completely, or the read was stopped. No event follows.
    """

    _streams: ReadSource

    def __init__(self, entry: StreamEntry, outbox: Outbox) -> None:
        self.label = entry.id
        self.has_ended = False
        self._entry = entry
        self._outbox = outbox
        self._label_field = _ID_FIELD + entry.id.encode()
        self._offset_field = b""
        """The ID field of the last event before it was labelled, which holds the offset."""
        self._content_type = ""
        self._is_catching_up = False

    async def attempt(self, outer: Request, serve: ServeRead) -> Response | None:
        """Run one SSE read from the current position. Return its error, or None if it has ended after some events."""
        offset = self._offset_field.removeprefix(_ID_FIELD).decode() or self._entry.offset
        path, query = self._entry.resolve(offset)
        scope = {
            **outer.scope,
            "method": "GET",
            "query_string": query,
            PUSH_KEY: self._push,
            DEFER_EVENT_KEY: self._defer,
            WRAP_SOURCE_KEY: self._wrap,
            WATCH_DISCONNECT_KEY: lambda: None,  # The multiplexed response watches the connection.
        }
        headers = {name: value for name, value in outer.headers.items() if name in (b"authorization", USER)}
        try:
            response = await serve(Request("GET", path, query, headers, outer.origin, scope, outer.receive, self._send))
        except ResponseAborted:  # The access was revoked. The next attempt reports that.
            return None
        finally:
            release_page()  # The task may wait for long before its next attempt.
        if response is not None and response.status < 400:
            return responses.problem(400, "bad_request", "url and offset do not describe a live read", field="url")
        return response

    # --- The response of the SSE read.

    async def _send(self, message: Message) -> None:
        if message["type"] == "http.response.start":
            encoding = {"encoding": "base64"} if BASE64_ENCODING in message["headers"] else {}
            if not self.has_ended:
                self._outbox.add(encode_event("open", self.label, {"contentType": self._content_type, **encoding}))
        elif (events := message["body"]) not in (b"", sse.KEEP_ALIVE) and not self.has_ended:
            self.has_ended = events.endswith(CLOSED_ID_SUFFIX + b"\n\n")
            self._add(events.removesuffix(CLOSED_ID_SUFFIX + b"\n\n") + b"\n\n" if self.has_ended else events)

    def _defer(self, event: LargeEvent) -> None:
        """Buffer a large event. Its ID follows through ``_send``, without a task switch in between."""
        if not self.has_ended:
            self._outbox.add_large(event)

    def _push(self, events: bytes) -> bool:
        if self.has_ended or self._outbox.is_full:
            return False
        self._add(events)
        return True

    def _add(self, events: bytes) -> None:
        """Replace the offset in the IDs of a page's events with the label. No line of data starts with ``id:``."""
        self._offset_field = events[events.rfind(_ID_FIELD) : -2]
        self._outbox.add(events.replace(self._offset_field, self._label_field))

    # --- The source of the SSE read.

    def _wrap(self, streams: ReadSource) -> ReadSource:
        self._streams = streams
        return self

    def watch(self, path: str) -> Watch:
        """Return a watch on the stream."""
        return self._streams.watch(path)

    async def read(
        self,
        path: str,
        at: ReadStart,
        max_bytes: int | None = None,
        *,
        limit: int | None = None,
        linearizable: bool = True,
    ) -> Page | ReadRejected:
        """Read a page in turn with the other streams of the response."""

        async def read_page(page_bytes: int) -> Page | ReadRejected:
            size = min(page_bytes, max_bytes or page_bytes)
            result = self._check(await self._streams.read(path, at, size, limit=limit, linearizable=linearizable))
            self._is_catching_up = isinstance(result, Page) and not result.up_to_date
            return result

        if linearizable:
            # A lookup loads no data and needs no turn. It may wait for a leader, and often finds nothing to read.
            tail = self._check(await self._streams.read(path, OffsetSentinel.NOW))
            if not isinstance(tail, Page) or at in (OffsetSentinel.NOW, tail.next):
                return tail
        return await self._outbox.read_in_turn(read_page, is_catching_up=self._is_catching_up)

    def _check(self, result: Page | ReadRejected) -> Page | ReadRejected:
        if isinstance(result, Page):
            if self._entry.stream_id not in ("", result.stream_id):
                return NotFound()
            self._content_type = result.content_type
        return result
