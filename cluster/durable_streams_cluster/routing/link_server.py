"""The server end of links. It executes a client's requests on a ``StreamService``, and reports the shard's status."""

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AbstractContextManager, aclosing, suppress
from functools import partial
from typing import Protocol

import msgspec
from msgspec.structs import replace

from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.api.future import WriteFuture, WriteResult
from durable_streams_cluster.api.interface import OffsetSentinel, Page, ReadRejected, StreamService
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import (
    ClusterError,
    OutcomeUnknown,
    Overloaded,
    ShuttingDown,
    StorageError,
    Unavailable,
)
from durable_streams_cluster.common.limits import MIB, Limits
from durable_streams_cluster.routing.channel import Channel
from durable_streams_cluster.routing.client_link import DEAD_AFTER_S
from durable_streams_cluster.routing.endpoint import MAX_MESSAGE_BYTES, Endpoint
from durable_streams_cluster.routing.messages import (
    ITEM_OVERHEAD_BYTES,
    STREAM_WINDOW_BYTES,
    Call,
    Cancel,
    ClientMessage,
    Credit,
    Draining,
    Follow,
    FollowPage,
    Head,
    Hello,
    Item,
    ListStreams,
    Read,
    Reply,
    Request,
    ShardStatus,
    Write,
    WriteCommand,
    WriteReply,
    WritesEnded,
    encode,
    encode_result,
)
from durable_streams_cluster.streams.commands import Append, Create, Delete, RenewLease
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Appended, NotFound
from durable_streams_cluster.telemetry.metrics import Metrics

log = logging.getLogger(__name__)

MAX_REQUESTS = 40_000
"""Maximum number of live reads per link, and separately of its other open reads and calls.

Live reads stay open, so under a shared limit they could exclude all others. Admission control bounds the writes.
"""
MAX_SMALL_REPLY_BYTES = 16 * MIB
"""Limit on the queued small replies of a link, above which it is closed.

Closing leaves writes with unknown outcomes. From half the limit, ``Head`` and ``ListStreams`` are therefore rejected,
and the replies of calls, which may have had an effect, wait.
"""
DRAIN_TIMEOUT_S = 0.5
"""Time for which a draining link still submits writes, which the client sent before it saw the notice."""
CLOSE_TIMEOUT_S = 1.0
"""Time that the client of a drained link gets to receive its last results and disconnect."""
MAX_STALL_S = DEAD_AFTER_S / 2
"""If this process has not run for this long, its links submit no further writes.

A client may have closed its link meanwhile, and sent newer writes elsewhere. The writes that are still in the socket
would be applied after those. A client that has kept waiting resends them on a new link instead.
"""
IDLE_REREAD_S = 3600.0
"""Interval at which a live read of a stream without a TTL reads again, even without a notification."""
READER_MODE = "follow"
"""The key of live reads in ``Metrics.live_readers``."""

_decoder = msgspec.msgpack.Decoder(list[ClientMessage])

UseTraceParent = Callable[[str], AbstractContextManager[object]]
"""Returns a context in which new spans belong to the trace with the given W3C ``traceparent``."""


class CallHandlers(Protocol):
    """The handlers of calls between shards, which take and return encoded messages."""

    async def handle_call(self, method: str, request: bytes) -> bytes:
        """Execute a call and return its response."""
        ...

    def handle_stream(self, method: str, request: bytes) -> AsyncGenerator[bytes, None]:
        """Execute a streaming call and yield its responses."""
        ...


class LinkServer:
    """The owner of the links that a process has accepted on one carrier."""

    def __init__(
        self,
        status: Callable[[int], ShardStatus],
        limits: Limits,
        budget: ResponseBudget,
        metrics: Metrics,
        use_trace_parent: UseTraceParent | None = None,
    ) -> None:
        """Create the server. ``status`` returns this process's view of a shard; each link polls it on every tick."""
        self.status = status
        self.limits = limits
        self.budget = budget
        self.metrics = metrics
        self.use_trace_parent = use_trace_parent
        self.links: dict[ServerLink, None] = {}
        self._is_draining = False

    def accept(self, channel: Channel, streams: StreamService, calls: CallHandlers | None = None) -> "ServerLink":
        """Serve a link until it closes. The client is trusted: it may do whatever ``streams`` and ``calls`` allow."""
        link = ServerLink(channel, self, streams, calls)
        self.links[link] = None
        if self._is_draining:
            link.drain()
        channel.start(link)
        return link

    def drain(self) -> None:
        """Ask all current and future clients to move to another member. No write gets an unknown outcome."""
        self._is_draining = True
        for link in self.links:
            link.drain()

    async def aclose(self) -> None:
        """Drain the links, and close those that their clients have not closed within ``CLOSE_TIMEOUT_S``."""
        self.drain()
        links = tuple(self.links)
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                for link in links:
                    await link.wait_closed()
        for link in tuple(self.links):
            link.close("this node is stopping")
        for link in links:
            await link.wait_closed()


class _LiveRead:
    """The position of a live read."""

    __slots__ = ("at", "id", "is_waiting", "stream_id")

    def __init__(self, request: Follow) -> None:
        self.id = request.id
        self.at: Offset | OffsetSentinel = request.at or OffsetSentinel.NOW
        self.stream_id = ""
        self.is_waiting = False
        """Whether the read's task waits at the tail, so that notifications may push their pages."""


class _StreamWindow:
    """The flow control of a streaming call."""

    def __init__(self) -> None:
        self.unconsumed_bytes = 0
        self.has_changed = asyncio.Event()


class ServerLink(Endpoint[ClientMessage]):
    """The server end of one link. A write and a pushed page need no task; every other request has one."""

    def __init__(
        self, channel: Channel, server: LinkServer, streams: StreamService, calls: CallHandlers | None
    ) -> None:
        super().__init__(channel, _decoder, server.limits.write_timeout_s)
        self._server = server
        self._budget = server.budget
        self._metrics = server.metrics
        self._streams = streams
        self._calls = calls
        self.shard: int | None = None
        """The shard that the client has asked for, or None before its ``Hello``."""
        self._status: ShardStatus | None = None
        """The status that was sent last."""
        self._pending_writes = 0
        self._is_draining = False
        self._accepts_writes = True
        self._last_tick_s = self._loop.time()
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._live_read_count = 0
        self._windows: dict[int, _StreamWindow] = {}
        self._capacity_locks = {is_bulk: asyncio.Lock() for is_bulk in (False, True)}
        """For small and for bulk messages, the lock on which responses queue while the link has no capacity."""
        self._backlog_bytes = 0
        """The queued bytes that are charged to the response budget."""
        self._backlog_shrank = asyncio.Event()
        self._closed = asyncio.Event()

    def drain(self) -> None:
        """Ask the client to move to another link, and stop submitting its writes after ``DRAIN_TIMEOUT_S``."""
        if not self._is_draining:
            self._is_draining = True
            self.send_urgent(encode(Draining()))
            self._loop.call_later(DRAIN_TIMEOUT_S, self._stop_accepting_writes)

    async def wait_closed(self) -> None:
        """Wait until the link has closed and its requests have ended."""
        await self._closed.wait()
        if self._tasks:
            await asyncio.wait(self._tasks.values())

    # -------------------------------------------------------------------------------------------------- endpoint hooks

    def on_messages(self, messages: list[ClientMessage]) -> None:
        """Submit the writes in order, and start a task for each other request."""
        self._check_stall()
        for message in messages:
            if type(message) is not Write:
                self._on_message(message)
            elif self._accepts_writes:
                command = message.command
                try:
                    if message.traceparent and self._server.use_trace_parent is not None:
                        with self._server.use_trace_parent(message.traceparent):
                            future = self._submit(command)
                    else:
                        future = self._streams.append(command) if type(command) is Append else self._submit(command)
                except ShuttingDown:
                    # Ignore this write and all later ones, so that the client can resend them in order.
                    self.drain()
                    self._stop_accepting_writes()
                except Exception as error:
                    self._pending_writes += 1
                    self._on_write_result(message.id, error)
                else:
                    self._pending_writes += 1
                    future.add_done_callback(partial(self._on_write_result, message.id))

    def on_tick(self) -> None:
        """Report a changed status."""
        self._check_stall()
        self._last_tick_s = self._loop.time()
        self._send_status()

    def on_flushed(self, backlog_bytes: int) -> None:
        """Charge the backlog to the response budget, and wake the responses that wait for capacity."""
        locks = self._capacity_locks
        if backlog_bytes or self._backlog_bytes or locks[False].locked() or locks[True].locked():
            self._budget.unsent_bytes += backlog_bytes - self._backlog_bytes
            self._backlog_bytes = backlog_bytes
            self._backlog_shrank.set()

    def on_link_closed(self, reason: str) -> None:
        """Cancel the open requests. Writes that were submitted continue."""
        log.debug("inbound link closed", extra={"fields": {"reason": reason}})
        self._accepts_writes = False
        self.on_flushed(0)
        for task in self._tasks.values():
            task.cancel()
        del self._server.links[self]
        self._closed.set()

    def _on_message(self, message: ClientMessage) -> None:
        match message:
            case Hello():
                self.shard = message.shard
                self._send_status()
            case Cancel():
                if (task := self._tasks.get(message.id)) is not None:
                    task.cancel()
            case Credit():
                if (window := self._windows.get(message.id)) is not None:
                    window.unconsumed_bytes -= message.cost_bytes
                    window.has_changed.set()
            case Read() | Head() | ListStreams() | Follow() | Call() if self.close_reason is None:
                self._start_request(message)

    def _start_request(self, request: Request) -> None:
        is_live = isinstance(request, Follow)
        open_count = self._live_read_count if is_live else len(self._tasks) - self._live_read_count

        def on_done(_: object) -> None:
            del self._tasks[request.id]
            self._live_read_count -= is_live

        if request.id in self._tasks:
            self.close(f"protocol error: request {request.id} is still open")
        elif open_count >= MAX_REQUESTS:
            kind = "live reads" if is_live else "requests"
            error = Overloaded(f"too many {kind} on one link: the limit is {MAX_REQUESTS}")
            self.send_urgent(encode(Reply(request.id, *encode_result(error))))
        else:
            task = self._tasks[request.id] = self._loop.create_task(self._serve(request))
            self._live_read_count += is_live
            task.add_done_callback(on_done)

    def _send_status(self) -> None:
        if self.shard is not None and (status := self._server.status(self.shard)) != self._status:
            self._status = status
            self.send_urgent(encode(status))

    # ---------------------------------------------------------------------------------------------------------- writes

    def _submit(self, command: WriteCommand) -> WriteFuture:
        match command:
            case Append():
                return self._streams.append(command)
            case Create():
                return self._streams.create(command)
            case RenewLease():
                return self._streams.renew_lease(command)
            case Delete():
                return self._streams.delete(command)
            case _:
                return self._streams.replace_metadata(command)

    def _on_write_result(self, write_id: int, result: WriteResult) -> None:
        self._pending_writes -= 1
        if self.close_reason is not None:
            return
        if type(result) is Appended:
            self.send_urgent(encode(WriteReply(write_id, "Appended", encode(result))))
        else:
            if isinstance(result, Exception):
                result = _to_reportable(result, OutcomeUnknown("internal error; the write may or may not be stored"))
            self._send_status()  # A client that sees a creation or a missing stream needs the current last stream ID.
            self.send_urgent(encode(WriteReply(write_id, *encode_result(result))))
        if not (self._accepts_writes or self._pending_writes):
            self._end_writes()

    def _check_stall(self) -> None:
        if self._loop.time() - self._last_tick_s > MAX_STALL_S:
            self.drain()
            self._stop_accepting_writes()

    def _stop_accepting_writes(self) -> None:
        if self._accepts_writes:
            self._accepts_writes = False
            if not self._pending_writes:
                self._end_writes()

    def _end_writes(self) -> None:
        self.send_urgent(encode(WritesEnded()))
        if self._calls is None:
            # Nothing else has to finish on this link, and the client's credentials may have expired.
            self._loop.call_later(CLOSE_TIMEOUT_S, self.close, "the link has drained")

    # -------------------------------------------------------------------------------------------------- other requests

    async def _serve(self, request: Request) -> None:
        try:
            reply = await self._execute(request)
        except Exception as error:
            is_call = isinstance(request, Call)
            if isinstance(error, ShuttingDown) and not is_call:
                self.drain()  # The client repeats the request on its next link.
                return
            internal_error = (OutcomeUnknown if is_call else Unavailable)("internal error in the node")
            reply = encode(Reply(request.id, *encode_result(_to_reportable(error, internal_error))))
        self.send(reply, request.id)
        if self._small_bytes > MAX_SMALL_REPLY_BYTES:
            self.close("the client does not read its replies")

    async def _execute(self, request: Request) -> bytes:
        """Execute a request, and return its reply once the link has capacity for it."""
        streams = self._streams
        result: object
        match request:
            case Read():
                read = partial(streams.read, request.path, request.start, limit=request.limit)
                result = await self._read_when_sendable(request.id, read, request.max_bytes)
                return encode(Reply(request.id, *encode_result(result)))
            case Head():
                result = await streams.head(request.path)
            case ListStreams():
                result = await streams.list_streams(request.prefix, request.after, request.limit)
            case Follow():
                result = await self._follow(request)
            case Call():
                result = await self._call(request)
        reply = encode(Reply(request.id, *encode_result(result)))
        if isinstance(request, ListStreams):
            self._budget.check(len(reply))
        _check_size(reply)
        if self._small_bytes > MAX_SMALL_REPLY_BYTES // 2 and not isinstance(request, Follow):
            if not isinstance(request, Call):
                raise Overloaded("too many replies are queued on the link to the node; retry the request later")
            await self._wait_for_capacity(len(reply), request.id)
        return reply

    async def _wait_for_capacity(self, size: int, request_id: int) -> None:
        while not self.has_capacity(size, request_id):
            self._backlog_shrank.clear()
            await self._backlog_shrank.wait()

    async def _read_when_sendable(
        self, request_id: int, read: Callable[[int | None], Awaitable[Page | ReadRejected]], max_bytes: int | None
    ) -> Page | ReadRejected:
        """Return the result of ``read``, which the caller must send at once.

        If the link has no capacity for the page, the request drops it, waits, and reads again. The waiting requests
        read one at a time, which bounds their memory. A page that fits does not queue after them: otherwise a busy
        link would never return to concurrent reads, and one slow read would delay all others.
        """
        result = await read(self._budget.capped_page_bytes(max_bytes or 0))
        if isinstance(result, Page):
            size = result.size
            if not self.has_capacity(size, request_id):
                del result
                async with self._capacity_locks[self.is_bulk(size, request_id)]:
                    await self._wait_for_capacity(size, request_id)
                    result = await read(self._budget.capped_page_bytes(max_bytes or 0))
        if isinstance(result, Page):
            self._metrics.read_bytes += self._budget.admit(result).size
        return result

    async def _follow(self, request: Follow) -> ReadRejected | None:
        """Send a stream's pages until it is closed, or return why it cannot be read.

        The first read is linearizable, so a client that comes from another member never sees an older state. So is one
        read per half TTL, which renews the TTL.
        """
        live, live_readers = _LiveRead(request), self._metrics.live_readers
        renewal_due_s, was_up_to_date = self._loop.time(), None
        live_readers[READER_MODE] = live_readers.get(READER_MODE, 0) + 1
        try:
            with self._streams.watch(request.path) as watch:
                watch.set_callback(partial(self._push, live))
                while True:
                    started_s = self._loop.time()
                    renews = started_s >= renewal_due_s
                    read = partial(self._streams.read, request.path, live.at, linearizable=renews)
                    page = await self._read_when_sendable(request.id, read, None)
                    if not isinstance(page, Page):
                        return page
                    if live.stream_id not in ("", page.stream_id):
                        return NotFound()
                    if renews:
                        renewal_due_s = started_s + (page.ttl_s / 2 if page.ttl_s else IDLE_REREAD_S)
                    if page.records or page.closed or page.up_to_date != was_up_to_date:
                        self.send(encode(FollowPage(request.id, replace(page, encoded={}))), request.id)
                    if page.closed:
                        return None
                    live.at, live.stream_id, was_up_to_date = page.next, page.stream_id, page.up_to_date
                    del page
                    live.is_waiting = was_up_to_date
                    if not await watch.wait(renewal_due_s - self._loop.time() if was_up_to_date else 0):
                        renewal_due_s = 0.0 if was_up_to_date else renewal_due_s
                    live.is_waiting = False
        finally:
            live_readers[READER_MODE] -= 1

    def _push(self, live: _LiveRead, page: Page | None) -> bool:
        """Send the page of a notification if it continues the live read. Otherwise the read's task takes over."""
        if page is None or not live.is_waiting or page.closed:
            return False
        size = page.next.position - page.start.position
        if page.start != live.at or page.stream_id != live.stream_id or not self.has_capacity(size, live.id):
            return False
        live.at = page.next
        self._metrics.read_bytes += size
        self.send(encode(FollowPage(live.id, replace(page, encoded={}) if page.encoded else page)), live.id)
        return True

    async def _call(self, call: Call) -> bytes | None:
        if self._calls is None:
            raise BadRequest("method", "cannot be called on this link")
        if not call.is_streaming:
            return await self._calls.handle_call(call.method, call.body)
        window = self._windows[call.id] = _StreamWindow()
        try:
            async with aclosing(self._calls.handle_stream(call.method, call.body)) as responses:
                async for response in responses:
                    item = encode(Item(call.id, response))
                    _check_size(item)
                    if not self.has_capacity(len(item), call.id):
                        async with self._capacity_locks[self.is_bulk(len(item), call.id)]:
                            await self._wait_for_capacity(len(item), call.id)
                    self.send(item, call.id)
                    window.unconsumed_bytes += len(response) + ITEM_OVERHEAD_BYTES
                    while window.unconsumed_bytes >= STREAM_WINDOW_BYTES:
                        window.has_changed.clear()
                        await window.has_changed.wait()
        finally:
            del self._windows[call.id]
        return None


def _check_size(message: bytes) -> None:
    """Fail one request, instead of the whole link, if its response is too large."""
    if len(message) > MAX_MESSAGE_BYTES:
        raise ValueError(f"response has {len(message)} bytes, but the limit is {MAX_MESSAGE_BYTES}")


def _to_reportable(error: Exception, internal_error: ClusterError) -> ClusterError | BadRequest:
    """Return ``error`` if the client can handle it. Otherwise log it, and return ``internal_error``."""
    # A storage error can follow a commit. It would arrive as Unavailable, which means that nothing was stored.
    if isinstance(error, ClusterError | BadRequest) and not isinstance(error, StorageError):
        return error
    log.error("link request failed unexpectedly", exc_info=error)
    return internal_error
