"""End-to-end liveness checks of long-lived calls. ``streams.proto`` defines the wire rule.

A proxy answers HTTP/2 pings itself, so only a message shows that the server still serves a call. Heartbeats in both
directions also keep a proxy from closing the call as idle.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Self

import grpc
from google.protobuf.message import Message

from durable_streams_client._internal.tasks import discard_exception
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.grpc.routing import Endpoint
from durable_streams_proto.v1 import streams_pb2 as pb

HEARTBEATS_KEY = "ds-heartbeats"
"""The key of the request metadata that asks for heartbeats, and of the initial metadata that confirms them."""
RESPONSE_BYTES_KEY = "ds-response-bytes"
"""The key of the initial metadata that announces the size of a large unary response."""
HEARTBEAT_INTERVAL_S = 10.0
SILENCE_LIMIT_S = 25.0
"""The time without a message after which a call fails."""
TICK_S = 2.5
"""Silence is counted in ticks of the event loop. A blocked loop therefore adds one tick, however long it is blocked."""
MIN_TRANSFER_BYTES_PER_S = 64 * 1024
"""The rate of the slowest network on which a page arrives at the first attempt. The server assumes the same rate."""
MAX_UNANNOUNCED_BYTES = 256 * 1024
"""The server announces the size of a larger page. ``SILENCE_LIMIT_S`` includes the time for one unannounced page."""
MAX_ALLOWANCE_FACTOR = 8

_SILENT = f"the server sent nothing for {SILENCE_LIMIT_S:g} s"
_NOT_ACCEPTED = (
    f"the call was not accepted within {SILENCE_LIMIT_S:g} s; the server may be frozen, or a proxy may limit the "
    "number of concurrent streams"
)


def deadline_exceeded(details: str) -> grpc.aio.AioRpcError:
    """Return the status of a call that the client has stopped waiting for."""
    return grpc.aio.AioRpcError(grpc.StatusCode.DEADLINE_EXCEEDED, grpc.aio.Metadata(), grpc.aio.Metadata(), details)


class _PageTransfer:
    """A page in transit, which shares the network with the other pages from its address."""

    def __init__(self, endpoint: Endpoint, announced_bytes: int, *, has_begun: bool) -> None:
        self._endpoint = endpoint
        self._announced_bytes = announced_bytes
        self._peak_other_bytes = 0
        self.has_begun = has_begun
        self.max_bytes = announced_bytes or MAX_UNANNOUNCED_BYTES
        self.allowance_factor = endpoint.allowance_factor

    def update_allowance_s(self) -> float:
        """Account for the pages that are in transit now, and return the total time that this one may take."""
        self._peak_other_bytes = max(self._peak_other_bytes, self._endpoint.incoming_bytes - self.max_bytes)
        transfer_s = (self._announced_bytes + self._peak_other_bytes) / MIN_TRANSFER_BYTES_PER_S
        return (SILENCE_LIMIT_S + transfer_s) * self.allowance_factor


class SilenceTimer:
    """The limit on each wait for one call's next message. Time between two waits does not count.

    gRPC reports no progress within a message, so a slow page looks like silence. A page's allowance therefore includes
    the transfer time of all pages in transit from its address. The allowance doubles after a page has timed out, and
    returns to normal when an announced page arrives at the assumed rate. Other waits always get ``SILENCE_LIMIT_S``.
    """

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._tick: asyncio.TimerHandle | None = None
        self._timeout: asyncio.Timeout | None = None
        """Interrupts the current wait."""
        self._silence_s = 0.0
        self._page: _PageTransfer | None = None
        """The page that the current wait is for, if any."""

    async def wait[T](self, receive: Awaitable[T], details: str = _SILENT) -> T:
        """Await a message that needs no transfer time.

        Raises:
            AioRpcError: ``receive`` failed, or the limit was reached. The latter status has the given ``details``.
        """
        try:
            return await self._wait(receive)
        except TimeoutError:
            raise deadline_exceeded(details) from None

    async def wait_for_page[T](self, receive: Awaitable[T], announced_bytes: int, *, has_begun: bool = True) -> T:
        """Await a page.

        Args:
            receive: Returns the page.
            announced_bytes: The size of the page, or 0 if the server has not announced it.
            has_begun: Whether the server has certainly begun to send. Otherwise a delay is no sign of congestion.

        Raises:
            AioRpcError: ``receive`` failed, or the page's allowance has passed.
        """
        endpoint = self._endpoint
        page = self._page = _PageTransfer(endpoint, announced_bytes, has_begun=has_begun)
        endpoint.incoming_bytes += page.max_bytes
        try:
            message = await self._wait(receive)
        except TimeoutError:
            # Pages that time out together double the allowance only once.
            endpoint.allowance_factor = min(2 * page.allowance_factor, MAX_ALLOWANCE_FACTOR)
            details = f"no page arrived within {self._silence_s:g} s; the server sent nothing, or the network is slow"
            raise deadline_exceeded(details) from None
        finally:
            self._page = None
            endpoint.incoming_bytes -= page.max_bytes
        if self._silence_s < announced_bytes / MIN_TRANSFER_BYTES_PER_S:
            endpoint.allowance_factor = 1
        return message

    async def _wait[T](self, receive: Awaitable[T]) -> T:
        self._silence_s = 0.0
        if self._tick is None:
            self._schedule_tick()
        try:
            async with asyncio.timeout(None) as self._timeout:
                return await receive
        finally:
            self._timeout = None

    def close(self) -> None:
        """Stop the timer."""
        if self._tick is not None:
            self._tick.cancel()

    def _schedule_tick(self) -> None:
        self._tick = asyncio.get_running_loop().call_later(TICK_S, self._on_tick)

    def _on_tick(self) -> None:
        self._tick = None
        if self._timeout is None:
            return
        self._silence_s += TICK_S
        limit_s = SILENCE_LIMIT_S
        if self._page is not None:
            limit_s = self._page.update_allowance_s()
            if self._page.has_begun:
                self._endpoint.record_page_wait(self._silence_s, loop_time())
        if self._silence_s < limit_s:
            self._schedule_tick()
        else:
            self._timeout.reschedule(0)


async def wait_behind_pages[T](endpoint: Endpoint, receive: Awaitable[T], timeout_s: float, max_timeout_s: float) -> T:
    """Await ``receive`` for ``timeout_s``, and then for as long as the link is congested, up to ``max_timeout_s``.

    Raises:
        TimeoutError: The time has passed.
    """
    deadline_s = loop_time() + max_timeout_s
    task = asyncio.ensure_future(receive)
    task.add_done_callback(discard_exception)
    try:
        await asyncio.wait([task], timeout=timeout_s)
        while not task.done():
            if loop_time() >= deadline_s or not endpoint.is_congested(loop_time()):
                raise TimeoutError
            await asyncio.wait([task], timeout=TICK_S)
        return task.result()
    finally:
        task.cancel()


class HeartbeatCall[ResponseT: Message]:
    """A long-lived call that exchanges heartbeats, hides them from its user, and fails if the server is silent.

    Every wait may raise ``AioRpcError``. The user must call :meth:`cancel`, even after the call has ended.
    """

    def __init__(
        self,
        endpoint: Endpoint,
        start: Callable[..., Any],
        metadata: tuple[tuple[str, str], ...],
        request_type: type[Message] | None = None,
    ) -> None:
        """Start the call.

        Args:
            endpoint: The address of the call.
            start: The stub's method, bound to all its arguments except ``metadata``.
            metadata: The request metadata.
            request_type: The class of the requests if the call is bidirectional.
        """
        self._endpoint = endpoint
        self._call = start(metadata=(*metadata, (HEARTBEATS_KEY, "1")))
        self._request_type = request_type
        self._silence = SilenceTimer(endpoint)
        self._metadata: dict[str, Any] | None = None
        self._write_lock = asyncio.Lock()
        """gRPC allows one write at a time."""
        self._has_written = False
        """Whether a request was sent in the current heartbeat interval."""
        self._sender: asyncio.Task[None] | None = None

    async def initial_metadata(self) -> dict[str, Any]:
        """Wait until the server has accepted or rejected the call, and return its initial metadata."""
        if self._metadata is None:
            self._metadata = dict(await self._silence.wait(self._call.initial_metadata(), details=_NOT_ACCEPTED) or ())
            if HEARTBEATS_KEY in self._metadata:
                self._endpoint.has_answered = True
                if self._request_type is not None:
                    self._sender = asyncio.create_task(self._send_heartbeats(self._request_type()))
                    self._sender.add_done_callback(discard_exception)  # The next read reports a failed write.
        return self._metadata

    async def read(self, *, expects_page: bool = False) -> ResponseT | None:
        """Return the next response that is not a heartbeat, or None if the server has ended the call with OK.

        Args:
            expects_page: Whether the next message is probably a page, even if the server does not announce it.
        """
        has_heartbeats = HEARTBEATS_KEY in await self.initial_metadata()
        announced_bytes = 0
        while True:
            receive: Awaitable[ResponseT] = self._call.read()
            if not has_heartbeats:
                response = await receive
            elif announced_bytes or expects_page:
                response = await self._silence.wait_for_page(receive, announced_bytes, has_begun=announced_bytes > 0)
            else:
                response = await self._silence.wait(receive)
            if not isinstance(response, Message):
                return None
            announced_bytes = response.next_message_bytes if isinstance(response, pb.FollowResponseBatch) else 0
            if not announced_bytes and response.ListFields():
                return response
            expects_page = False  # After a heartbeat, the call is idle.

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> ResponseT:
        response = await self.read()
        if response is None:
            raise StopAsyncIteration
        return response

    async def write(self, request: Message) -> None:
        """Send a request."""
        async with self._write_lock:
            self._has_written = True
            await self._call.write(request)

    def cancel(self) -> None:
        """End the call and its heartbeats."""
        self._call.cancel()
        self._silence.close()
        if self._sender is not None:
            self._sender.cancel()
            self._sender = None  # The traceback of the cancelled task refers to this object.

    async def _send_heartbeats(self, heartbeat: Message) -> None:
        while True:
            self._has_written = False
            await asyncio.sleep(HEARTBEAT_INTERVAL_S)
            if not self._has_written:
                await self.write(heartbeat)
