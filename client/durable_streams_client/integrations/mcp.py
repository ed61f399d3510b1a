"""An experimental event store for the official MCP Python SDK, so that responses resume after a disconnect.

Each MCP session has one JSON stream, with a record per event: ``seq``, ``stream_id``, ``previous_seq`` and ``message``.
In the MCP SDK, a *stream ID* is the ID of the request that an event belongs to. ``previous_seq`` names the preceding
event with that ID, so that a replay notices a gap.

Requires the ``[mcp]`` extra.
"""

from importlib.util import find_spec

if find_spec("mcp") is None:
    raise ImportError("the MCP event store requires mcp: pip install 'durable-streams-cluster[mcp]'")

import asyncio
import contextlib
import itertools
import json
import logging
import re
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cached_property, partial
from http import HTTPStatus
from typing import Any, NamedTuple
from uuid import uuid4
from weakref import WeakValueDictionary

from mcp.server.streamable_http import MCP_SESSION_ID_HEADER, EventCallback, EventMessage, EventStore
from mcp.types import INTERNAL_ERROR, JSONRPCError, JSONRPCMessage, JSONRPCResponse, jsonrpc_message_adapter
from starlette.datastructures import Headers
from starlette.requests import Request
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from durable_streams_client._internal.encoding import dump_json
from durable_streams_client.client import Client
from durable_streams_client.errors import RetentionGoneError, SeqConflictError, StreamNotFoundError
from durable_streams_client.integrations._paths import normalize_prefix
from durable_streams_client.integrations._writes import CreationGuard, check_ttl, retry_write
from durable_streams_client.streams.keep_alive import RECHECK_INTERVAL_S, RENEWALS_PER_TTL, KeepAlive
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import START, Offset

__all__ = ["DurableStreamsEventStore"]

MAX_REQUEST_ID_BYTES = 256
"""The limit for a JSON-RPC request ID. The MCP client chooses that ID, and every event ID contains it."""
_EVENT_ID = re.compile(rf"([0-9a-f]{{32}})-([0-9]{{1,16}})-((?:[0-9a-f]{{2}}){{0,{MAX_REQUEST_ID_BYTES}}})")
_MAX_TRACKED_STREAMS = 1000
"""The number of a session's most recent MCP streams in which a replay notices missing events."""

log = logging.getLogger(__name__)


class _LastEvent(NamedTuple):
    """The latest event of an MCP stream. ``response_id`` is its JSON-RPC ID, if it is a response."""

    seq: int = 0
    response_id: int | str | None = None


class _McpSession:
    """The state of one MCP session in this process."""

    def __init__(self, prefix: str | Callable[[Request], str], opening_request: Request, guard: CreationGuard) -> None:
        self._prefix = prefix
        self._opening_request = opening_request
        self.guard = guard
        self.key = uuid4().hex
        """The name of the session's stream. Unlike the session ID, it grants no access to the session."""
        self.seqs = itertools.count(1)
        self._last_events: dict[str, _LastEvent] = {}
        self.lock = asyncio.Lock()
        """Held while an event is stored, and while a replay checks whether it has caught up."""
        self.handovers: dict[str, asyncio.Event] = {}
        """The connections that are switching from replayed to live events, by the ID of their priming event."""
        self.calls: dict[str, KeepAlive] = {}
        """The JSON-RPC requests that have no response yet, by ID. They run even while the client is disconnected."""
        self.router: asyncio.Task[object] | None = None
        """The MCP SDK's task that stores the session's events. It ends with the session."""

    @cached_property
    def path(self) -> str:
        """The path of the stream. It is chosen on first use, after the application has authenticated the request."""
        prefix = self._prefix(self._opening_request) if callable(self._prefix) else self._prefix
        return normalize_prefix(prefix) + self.key

    def watch_router(self) -> None:
        """Arrange for all calls to end with the current task, because a session that ends does not answer them."""
        if self.router is None and (task := asyncio.current_task()) is not None:
            self.router = task
            task.add_done_callback(self._end_all_calls)

    def end_call(self, call_id: str) -> None:
        if keep_alive := self.calls.pop(call_id, None):
            keep_alive.stop()

    def _end_all_calls(self, _router: object) -> None:
        for call_id in list(self.calls):
            self.end_call(call_id)

    def track_event(self, stream_id: str, seq: int, message: JSONRPCMessage) -> int:
        """Remember the latest event of an MCP stream, and return the sequence number of the previous one, or 0."""
        previous = self._last_events.pop(stream_id, _LastEvent())
        response_id = message.id if isinstance(message, JSONRPCResponse | JSONRPCError) else None
        self._last_events[stream_id] = _LastEvent(seq, response_id)
        if len(self._last_events) > _MAX_TRACKED_STREAMS:
            del self._last_events[next(iter(self._last_events))]
        return previous.seq

    def replace_missing_end(self, stream_id: str, last_seq: int) -> list[dict[str, Any]]:
        """Check a replay that ends at ``last_seq``. Return an error record if the response is missing."""
        event = self._last_events.get(stream_id, _LastEvent())
        if event.seq <= last_seq:
            return []
        self.warn_about_gap(stream_id)
        if event.response_id is None:
            return []
        error = {"code": INTERNAL_ERROR, "message": "the request has ended, but its response is no longer available"}
        message = {"jsonrpc": "2.0", "id": event.response_id, "error": error}
        return [{"seq": event.seq, "previous_seq": last_seq, "message": message}]

    def warn_about_gap(self, stream_id: str) -> None:
        log.warning(
            "an MCP replay skips events that have expired, were deleted or could not be stored",
            extra={"fields": {"stream": self.path, "request_id": stream_id}},
        )

    def format_event_id(self, seq: int, stream_id: str) -> str:
        return f"{self.key}-{seq}-{stream_id.encode().hex()}"

    def parse_event_id(self, event_id: str) -> tuple[int, str] | None:
        """Return the sequence number and the stream ID, or None if the ID is malformed or from another session."""
        match = _EVENT_ID.fullmatch(event_id)
        if match is None or match[1] != self.key:
            return None
        return int(match[2]), bytes.fromhex(match[3]).decode(errors="replace")


@dataclass(slots=True)
class _Request:
    """One HTTP request of a session.

    After a replay, the MCP SDK sends a priming event, and only then subscribes the connection to live events. It drops
    any event that is stored in between. The *handover* closes that gap: the session stores no event until the priming
    event has reached the middleware.
    """

    session: _McpSession
    has_replayed: bool = False
    priming_id: str | None = None
    """The ID of the priming event, during the handover."""
    call_id: str | None = None
    """The ID of the JSON-RPC request that this HTTP request has started."""

    def begin_handover(self, priming_id: str) -> None:
        self.has_replayed = False
        self.priming_id = priming_id
        self.session.handovers[priming_id] = asyncio.Event()

    def end_handover(self) -> None:
        if self.priming_id is not None:
            self.session.handovers.pop(self.priming_id).set()
            self.priming_id = None


_current_request: ContextVar[_Request] = ContextVar("mcp_request")
"""The request being served. A session's own tasks inherit the request that opened the session."""


class DurableStreamsEventStore(EventStore):
    """An MCP ``EventStore`` that keeps each session's events in a stream.

    ::

        store = DurableStreamsEventStore(client)
        app = store.middleware(server.streamable_http_app(event_store=store))

    The middleware is required. The MCP SDK shares one store among all sessions, and does not tell it which session is
    calling.
    """

    def __init__(
        self, client: Client, *, prefix: str | Callable[[Request], str] = "mcp/", ttl_s: int | None = 3600
    ) -> None:
        """Configure the store. This sends no request.

        Args:
            client: The client, which the caller closes. It needs ``create``, ``append`` and ``read`` under the prefix.
            prefix: The path under which the sessions' streams are created, or a function that returns it. The function
                is called once per session, with the authenticated request that opened the session.
            ttl_s: Delete a session's events this many seconds after the last one was stored or replayed. They do not
                expire while a request of the session is running. None keeps them.

        Raises:
            ValueError: ``ttl_s`` is not a positive integer.
        """
        check_ttl(ttl_s)
        self._client = client
        self._prefix = prefix
        self._ttl_s = ttl_s
        self._timeout_s = client.session.timeout()
        # The context of a session's tasks keeps its entry alive, so the entry disappears when the session ends.
        self._sessions: WeakValueDictionary[str, _McpSession] = WeakValueDictionary()

    def middleware(self, app: ASGIApp) -> ASGIApp:
        """Wrap an ASGI application, so that this store knows the MCP session of each request.

        Args:
            app: The MCP application, or an application that contains it.

        Returns:
            The application to serve.
        """

        # ASGI servers do not recognize a `partial` as an ASGI 3 application.
        async def serve(scope: Scope, receive: Receive, send: Send) -> None:
            await self._serve(app, scope, receive, send)

        return serve

    async def store_event(self, stream_id: str, message: JSONRPCMessage | None) -> str:
        """Store an event exactly once, and wait until a quorum has committed it.

        Args:
            stream_id: The MCP stream ID, of up to 256 bytes.
            message: The message, or None for a priming event, which only marks a position and needs no write.

        Returns:
            The event ID, which is valid only in the current session.

        Raises:
            RuntimeError: The request did not pass through ``middleware``.
            ValueError: ``stream_id`` is too long.
            StreamNotFoundError: The session's stream was deleted, or expired between requests. The MCP SDK logs this
                error, and still sends the event to a connected client.
            DurableStreamError: The event was rejected, or was not committed within the client's timeout.
        """
        request = _get_request()
        session = request.session
        if message is not None:
            session.watch_router()
        if isinstance(message, JSONRPCResponse | JSONRPCError):
            session.end_call(stream_id)
        if (size := len(stream_id.encode())) > MAX_REQUEST_ID_BYTES:
            raise ValueError(
                f"cannot store event: the request ID has {size} bytes, the limit is {MAX_REQUEST_ID_BYTES}"
            )
        if message is None:
            event_id = session.format_event_id(next(session.seqs), stream_id)
            if request.has_replayed:
                request.begin_handover(event_id)
            return event_id
        async with session.lock:
            for handover in list(session.handovers.values()):
                await handover.wait()
            seq = next(session.seqs)
            payload = message.model_dump(mode="json", by_alias=True, exclude_unset=True)
            previous_seq = session.track_event(stream_id, seq, message)
            fields = {"seq": seq, "stream_id": stream_id, "previous_seq": previous_seq, "message": payload}
            record = dump_json(fields, (",", ":"))
            append = partial(self._append, session, seq, record)
            await retry_write(append, self._timeout_s)
        return session.format_event_id(seq, stream_id)

    async def replay_events_after(self, last_event_id: str, send_callback: EventCallback) -> str | None:
        """Send the retained events that follow an event in its MCP stream, in order.

        Args:
            last_event_id: The client's ``Last-Event-ID``, which is not trusted.
            send_callback: The function that sends one event to the client.

        Returns:
            The MCP stream ID, or None if ``last_event_id`` is malformed or belongs to another session.

        Raises:
            RuntimeError: The request did not pass through ``middleware``.
            DurableStreamError: The events could not be read within the client's timeout.
        """
        request = _get_request()
        session = request.session
        if (position := session.parse_event_id(last_event_id)) is None:
            return None
        last_seq, stream_id = position
        with KeepAlive(self._get_stream(session), self._ttl_s):  # The client may be slow to receive the events.
            await self._replay(session, stream_id, last_seq, send_callback)
        request.has_replayed = True
        return stream_id

    async def _replay(self, session: _McpSession, stream_id: str, last_seq: int, send_callback: EventCallback) -> None:
        stream = self._get_stream(session)
        offset = await _find_offset(stream, last_seq)
        while True:
            # The lock ensures that no event is in flight when the replay ends. Such an event would be lost if it were
            # stored too late for the read, or sent twice if the MCP SDK also delivered it live.
            async with session.lock:
                items, offset, is_up_to_date = await _read_retained(stream, offset)
                records = [item for item in items if item["stream_id"] == stream_id and item["seq"] > last_seq]
                if is_up_to_date and not records:
                    records = session.replace_missing_end(stream_id, last_seq)
                    if not records:
                        break
            for record in records:
                if record["previous_seq"] > last_seq:
                    session.warn_about_gap(stream_id)
                last_seq = record["seq"]
                message = jsonrpc_message_adapter.validate_python(record["message"], by_name=False)
                await send_callback(EventMessage(message, session.format_event_id(last_seq, stream_id)))

    async def _serve(self, app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await app(scope, receive, send)
            return
        session_id = Headers(scope=scope).get(MCP_SESSION_ID_HEADER)
        session = self._sessions.get(session_id or "")
        if session is None:
            guard = CreationGuard(self._ttl_s, self._timeout_s, "only a new MCP session can store events again")
            session = _McpSession(self._prefix, Request(scope), guard)
        elif scope["method"] == "POST":
            session.guard.reset_if_expired()
        request = _Request(session)
        if scope["method"] == "POST" and session.router is not None:
            receive = self._watch_for_call(request, receive)
        is_accepted = False

        async def observe(message: Message) -> None:
            nonlocal is_accepted
            if message["type"] == "http.response.start":
                is_accepted = message["status"] == HTTPStatus.OK
            if session_id is None and message["type"] == "http.response.start":
                if new_id := Headers(raw=list(message.get("headers", ()))).get(MCP_SESSION_ID_HEADER):
                    self._sessions[new_id] = request.session
            elif request.priming_id is not None and request.priming_id.encode() in message.get("body", b""):
                request.end_handover()
            await send(message)

        token = _current_request.set(request)
        try:
            await app(scope, receive, observe)
        finally:
            request.end_handover()
            if request.call_id is not None and not is_accepted:
                session.end_call(request.call_id)
            _current_request.reset(token)

    def _watch_for_call(self, request: _Request, receive: Receive) -> Receive:
        """Wrap ``receive``, so that a JSON-RPC request in the body keeps the session's stream from expiring."""
        chunks: list[bytes] = []

        async def receive_and_watch() -> Message:
            message = await receive()
            if message["type"] == "http.request":
                chunks.append(message.get("body", b""))
                if not message.get("more_body"):
                    self._begin_call(request, _parse_call_id(b"".join(chunks)))
                    chunks.clear()
            return message

        return receive_and_watch

    def _begin_call(self, request: _Request, call_id: str | None) -> None:
        session = request.session
        if call_id is None or call_id in session.calls:
            return
        if session.router is None or session.router.done():
            return
        request.call_id = call_id
        session.calls[call_id] = KeepAlive(self._get_stream(session), self._ttl_s)
        interval_s = self._ttl_s / RENEWALS_PER_TTL if self._ttl_s else RECHECK_INTERVAL_S
        session.calls[call_id].start(interval_s - session.guard.idle_s)

    def _get_stream(self, session: _McpSession) -> Stream:
        return self._client.stream(session.path, content_type="application/json")

    async def _append(self, session: _McpSession, seq: int, record: bytes) -> None:
        """Append a record unless an earlier attempt has stored it. The session's first record creates the stream."""
        stream = self._get_stream(session)
        append = partial(stream.append, record, stream_seq=f"{seq:016}")
        # The stream has no other writer, so a conflict means that an earlier attempt has stored this record.
        with contextlib.suppress(SeqConflictError):
            try:
                await append()
            except StreamNotFoundError:
                await session.guard.create(stream)
                await append()
        session.guard.mark_seen()


def _parse_call_id(body: bytes) -> str | None:
    """Return the ID of a JSON-RPC request, or None for any other body. The MCP SDK rejects an invalid one."""
    try:
        message = json.loads(body)
    except ValueError, RecursionError:
        return None
    if isinstance(message, dict) and "method" in message and "id" in message:
        return str(message["id"])
    return None


def _get_request() -> _Request:
    try:
        return _current_request.get()
    except LookupError:
        raise RuntimeError(
            "the event store cannot identify the MCP session: serve store.middleware(app) instead of app"
        ) from None


async def _read_retained(stream: Stream, offset: Offset) -> tuple[list[Any], Offset, bool]:
    """Return the records of a page, the offset of the next read, and whether the page reaches the tail."""
    try:
        page = await stream.read(offset)
    except StreamNotFoundError:  # The session has been silent for longer than the TTL.
        return [], START, True
    except RetentionGoneError:
        return [], START, False
    return page.json(), page.next_offset, page.up_to_date


async def _find_offset(stream: Stream, seq: int) -> Offset:
    """Return an offset shortly before the first record after ``seq``, reading backwards from the tail."""
    with contextlib.suppress(StreamNotFoundError, RetentionGoneError):
        async for page in stream.read_backward():
            if page.json()[0]["seq"] <= seq:
                return page.offset
    return START
