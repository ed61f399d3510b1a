"""The client end of one link. It matches responses to requests; ``shard_client`` decides what to send where."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

import msgspec

from durable_streams_cluster.api.future import WriteResult
from durable_streams_cluster.api.interface import Page, ReadRejected
from durable_streams_cluster.api.validation import TOO_LARGE, BadRequest
from durable_streams_cluster.common.errors import OutcomeUnknown, Unavailable, UnknownFormat
from durable_streams_cluster.routing.channel import Channel
from durable_streams_cluster.routing.endpoint import FRAME_BYTES, MAX_MESSAGE_BYTES, TICK_S, Endpoint
from durable_streams_cluster.routing.messages import (
    ITEM_OVERHEAD_BYTES,
    STREAM_WINDOW_BYTES,
    AppendedReply,
    Call,
    Cancel,
    Credit,
    Draining,
    Follow,
    FollowPage,
    Hello,
    Item,
    Reply,
    Request,
    ServerMessage,
    ShardStatus,
    WriteReply,
    WritesEnded,
    decode_result,
    encode,
    has_tag,
)
from durable_streams_cluster.storage.codecs import Session
from durable_streams_cluster.streams.offsets import Offset

SUSPECT_AFTER_S = 1.5
"""Silence after which the client sends no further write on a link, and looks for a new leader."""
DEAD_AFTER_S = 5.0
"""Silence after which a link is closed. It is longer than an election."""

_decoder = msgspec.msgpack.Decoder(list[ServerMessage])

OnFollowEnd = Callable[[Exception | ReadRejected | None], None]
"""Receives the reason for the end of a live read: None if the stream is closed."""


class Interrupted(Unavailable):
    """The link can no longer serve a read or a streaming call. The caller may repeat it on another link."""


class LinkObserver(Protocol):
    """The owner of client links."""

    def on_link_changed(self, link: ClientLink) -> None:
        """Handle a change in the link's status, or its drain, silence or closure."""
        ...

    def on_write_result(self, write_id: int, result: WriteResult) -> None:
        """Handle the result of a write."""
        ...

    def on_link_flushed(self) -> None:
        """Use the space that a link has gained by sending queued messages."""
        ...


class _OpenRequest(msgspec.Struct):
    """A request that has no reply yet."""

    on_reply: Callable[[Any], object]
    """Receives the result or the exception."""
    on_item: Callable[[Any], object] | None = None
    """Receives the pages of a live read, or the items of a streaming call."""
    call: Call | None = None


class ClientLink(Endpoint[ServerMessage]):
    """A connection to one member of a shard.

    Attributes:
        address: The address that was dialed.
        status: The member's latest status, or None until the first one arrives.
        is_draining: Whether the member has asked the client to leave.
        have_writes_ended: Whether the member has promised that the unanswered writes were not submitted.
        is_suspect: Whether the member has been silent for ``SUSPECT_AFTER_S``.
    """

    def __init__(self, channel: Channel, address: str, shard: int, name: str, observer: LinkObserver) -> None:
        """Send the handshake for ``shard``. ``name`` identifies the shard in error messages."""
        super().__init__(channel, _decoder, DEAD_AFTER_S)
        self.address = address
        self.status: ShardStatus | None = None
        self.is_draining = self.have_writes_ended = self.is_suspect = False
        self._name = name
        self._observer = observer
        self._requests: dict[int, _OpenRequest] = {}
        self._last_request_id = 0
        self._has_queued_appends = False
        self._awaits_write_result = False
        """Whether small appends were sent since the last result of a write arrived."""
        self._handshake_ended = asyncio.Event()
        """Set when the member's first status has arrived or the link has closed."""
        self.send_urgent(encode(Hello(shard)))

    @property
    def is_usable(self) -> bool:
        """Whether the member serves new requests, as far as the client knows."""
        return self.close_reason is None and not self.is_draining and bool(self.status and self.status.is_available)

    @property
    def has_requests(self) -> bool:
        """Whether a request other than a write is open."""
        return bool(self._requests)

    async def start(self) -> None:
        """Wait for the member's first status, or for the link to close."""
        self._channel.start(self)
        await self._handshake_ended.wait()

    # -------------------------------------------------------------------------------------------------------- requests

    def send_append(self, message: bytes, path: str) -> None:
        """Queue an append. While a batch of appends is unanswered, it waits for the next result or tick.

        As with Nagle's algorithm (RFC 896), a backlog then forms here, where it shares one frame. Otherwise a busy
        leader would receive it as many small frames, and turn them into as many small log entries.
        """
        self.send(message, path, defer=self._awaits_write_result)
        if len(message) <= FRAME_BYTES:
            self._has_queued_appends = True

    async def request(self, build: Callable[[int], Request]) -> Any:
        """Send the request that ``build`` returns for a new ID, and return its result or raise its error.

        Raises:
            Interrupted: The request is a read, and the link was lost or abandoned.
            OutcomeUnknown: The request is a call, and the link was lost.
        """
        future: asyncio.Future[Any] = self._loop.create_future()
        request_id = self._open(build, lambda result: None if future.done() else future.set_result(result))
        try:
            result = await future
        finally:
            self._cancel(request_id)
        if isinstance(result, Exception):
            raise result
        return result

    def follow(
        self, path: str, at: Offset | None, on_page: Callable[[Page], None], on_end: OnFollowEnd
    ) -> Callable[[], None]:
        """Start a live read at ``at``, or at the tail if that is None. Return the function that cancels it."""
        return partial(self._cancel, self._open(lambda request_id: Follow(request_id, path, at), on_end, on_page))

    async def stream(self, method: str, request: bytes) -> AsyncGenerator[bytes]:
        """Yield the responses of a streaming call. Raises the handler's error, or Unavailable if the link is lost."""
        received: asyncio.Queue[bytes | Exception | None] = asyncio.Queue()
        request_id = self._open(lambda new: Call(new, method, request, True), received.put_nowait, received.put_nowait)
        consumed_bytes = 0
        try:
            while isinstance(response := await received.get(), bytes):
                consumed_bytes += len(response) + ITEM_OVERHEAD_BYTES
                if consumed_bytes >= STREAM_WINDOW_BYTES // 4:
                    self.send(encode(Credit(request_id, consumed_bytes)), request_id)
                    consumed_bytes = 0
                yield response
        finally:
            self._cancel(request_id)
        if response is not None:
            raise response

    def interrupt(self, reason: str, *, streaming_calls: bool) -> None:
        """End all reads and live reads with ``Interrupted``, and the streaming calls too if requested."""
        for request_id, request in tuple(self._requests.items()):
            is_affected = request.call is None or (streaming_calls and request.call.is_streaming)
            if is_affected and request_id in self._requests:
                self._cancel(request_id)
                request.on_reply(Interrupted(f"lost the link to {self._name} at {self.address}: {reason}"))

    def _open(
        self,
        build: Callable[[int], Request],
        on_reply: Callable[[Any], object],
        on_item: Callable[[Any], object] | None = None,
    ) -> int:
        if self.close_reason is not None:
            raise Interrupted(f"lost the link to {self._name} at {self.address}: {self.close_reason}")
        self._last_request_id += 1
        request = build(self._last_request_id)
        message = encode(request)
        if len(message) > MAX_MESSAGE_BYTES:
            raise BadRequest("request", f"is larger than {MAX_MESSAGE_BYTES} bytes", TOO_LARGE)
        self._requests[request.id] = _OpenRequest(on_reply, on_item, request if isinstance(request, Call) else None)
        self.send(message, request.id)
        return request.id

    def _cancel(self, request_id: int) -> None:
        with suppress(KeyError):
            del self._requests[request_id]
            self.send(encode(Cancel(request_id)), request_id)

    # -------------------------------------------------------------------------------------------------- endpoint hooks

    def on_messages(self, messages: list[ServerMessage]) -> None:
        """Pass each response to its request. Responses to cancelled requests are ignored."""
        if self.is_suspect:
            self.is_suspect = False
            self._observer.on_link_changed(self)
        for message in messages:
            if type(message) is AppendedReply or type(message) is WriteReply:
                if self._awaits_write_result:
                    self._awaits_write_result = False
                    self.flush_soon()
                if isinstance(message, AppendedReply):
                    self._observer.on_write_result(message.id, message.outcome)
                else:
                    self._on_write_reply(message)
            elif type(message) is FollowPage or type(message) is Item:
                request = self._requests.get(message.id)
                if request is not None and request.on_item is not None:
                    request.on_item(message.page if isinstance(message, FollowPage) else message.body)
            elif type(message) is Reply:
                self._on_reply(message)
            else:
                self.status = message if isinstance(message, ShardStatus) else self.status
                self.is_draining |= isinstance(message, Draining)
                self.have_writes_ended |= isinstance(message, WritesEnded)
                self._handshake_ended.set()
                self._observer.on_link_changed(self)

    def _on_write_reply(self, reply: WriteReply) -> None:
        try:
            result = decode_result(reply.kind, reply.body)
        except UnknownFormat as error:
            self._fail_write(reply.id, error)
        else:
            self._observer.on_write_result(reply.id, result)

    def _on_reply(self, reply: Reply) -> None:
        try:
            result = decode_result(reply.kind, reply.body)
        except UnknownFormat as error:
            if reply.kind != Session.__name__:
                self._fail_request(reply.id, error)
                return
            result = None  # The session is closed, but its outcomes are unknown. A retry would block all writes.
        if (request := self._requests.pop(reply.id, None)) is not None:
            request.on_reply(result)

    def on_unknown_message(self, tag: int, request_id: int, error: UnknownFormat) -> bool:
        """Fail the write or the request whose response comes from a newer node. The link stays open for the others."""
        if has_tag(AppendedReply, tag) or has_tag(WriteReply, tag):
            self._fail_write(request_id, error)
        elif any(has_tag(message_type, tag) for message_type in (Reply, FollowPage, Item)):
            self._fail_request(request_id, error)
        else:
            return False
        return True

    def _fail_write(self, write_id: int, error: UnknownFormat) -> None:
        self._observer.on_write_result(write_id, OutcomeUnknown(f"{error}; the write may or may not have been stored"))

    def _fail_request(self, request_id: int, error: UnknownFormat) -> None:
        request = self._requests.get(request_id)
        if request is None:
            return
        self._cancel(request_id)
        if request.call is None:
            request.on_reply(error)
        else:
            request.on_reply(OutcomeUnknown(f"{error}; the call may or may not have taken effect"))

    def on_flushed(self, backlog_bytes: int) -> None:
        """Note that a batch of appends was sent, and let the waiting writes follow."""
        if self._has_queued_appends:
            self._has_queued_appends = False
            self._awaits_write_result = True
        self._observer.on_link_flushed()

    def on_tick(self) -> None:
        """Send the appends that wait for a slow result, and report a member that has become silent."""
        self.flush_soon()
        if not self.is_suspect and self.silent_ticks * TICK_S > SUSPECT_AFTER_S:
            self.is_suspect = True
            self._observer.on_link_changed(self)

    def on_link_closed(self, reason: str) -> None:
        """Fail the open requests."""
        self._handshake_ended.set()
        self._observer.on_link_changed(self)
        self.interrupt(reason, streaming_calls=True)
        requests = self._requests
        self._requests = {}
        for request in requests.values():
            problem = f"lost the link to {self._name} at {self.address}: {reason}"
            request.on_reply(OutcomeUnknown(f"{problem}; the call may or may not have taken effect"))
