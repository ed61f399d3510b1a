"""End-to-end liveness checks of long-lived calls. ``streams.proto`` defines the wire rule.

A proxy answers HTTP/2 pings itself, so only a message shows that the server still serves a call. Heartbeats in both
directions also keep a proxy from closing the call as idle.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Generic, Self, TypeVar

import grpc
from google.protobuf.message import Message

from durable_streams_client._internal.tasks import discard_exception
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
"""The rate of the slowest network on which the largest page must still arrive. The server assumes the same rate."""

_SILENT = f"the server sent nothing for {SILENCE_LIMIT_S:g} s"
_NOT_ACCEPTED = (
    f"the call was not accepted within {SILENCE_LIMIT_S:g} s; the server may be frozen, or a proxy may limit the "
    "number of concurrent streams"
)

T = TypeVar("T")
ResponseT = TypeVar("ResponseT", bound=Message)


def deadline_exceeded(details: str) -> grpc.aio.AioRpcError:
    """Return the status of a call that the client has stopped waiting for."""
    return grpc.aio.AioRpcError(grpc.StatusCode.DEADLINE_EXCEEDED, grpc.aio.Metadata(), grpc.aio.Metadata(), details)


class SilenceTimer:
    """The limit on each wait for one call's next message. Time between two waits does not count."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._tick: asyncio.TimerHandle | None = None
        self._timeout: asyncio.Timeout | None = None
        """Interrupts the current wait."""
        self._silence_s = 0.0
        self._transfer_bytes = 0
        """The bytes that may have to arrive before the awaited message is complete. It is 0 for a small message."""

    async def wait(self, receive: Awaitable[T], announced_bytes: int = 0, details: str = _SILENT) -> T:
        """Await ``receive``. The limit is extended by the transfer time of a message whose size was announced.

        Raises:
            AioRpcError: ``receive`` failed, or the limit was reached. The latter status has the given ``details``.
        """
        self._silence_s = 0.0
        self._transfer_bytes = announced_bytes
        self._endpoint.incoming_bytes += announced_bytes
        if self._tick is None:
            self._schedule_tick()
        try:
            async with asyncio.timeout(None) as self._timeout:
                return await receive
        except TimeoutError:
            raise deadline_exceeded(details) from None
        finally:
            self._timeout = None
            self._endpoint.incoming_bytes -= announced_bytes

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
        if self._transfer_bytes:  # Concurrent large messages share the network.
            self._transfer_bytes = max(self._transfer_bytes, self._endpoint.incoming_bytes)
        if self._silence_s < SILENCE_LIMIT_S + self._transfer_bytes / MIN_TRANSFER_BYTES_PER_S:
            self._schedule_tick()
        else:
            self._timeout.reschedule(0)


class HeartbeatCall(Generic[ResponseT]):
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

    async def read(self) -> ResponseT | None:
        """Return the next response that is not a heartbeat, or None if the server has ended the call with OK."""
        has_heartbeats = HEARTBEATS_KEY in await self.initial_metadata()
        announced_bytes = 0
        while True:
            receive = self._call.read()
            response: ResponseT = await (self._silence.wait(receive, announced_bytes) if has_heartbeats else receive)
            if not isinstance(response, Message):
                return None
            announced_bytes = response.next_message_bytes if isinstance(response, pb.FollowResponseBatch) else 0
            if not announced_bytes and response.ListFields():
                return response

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
