"""The ways in which a client misbehaves. Each applies to any HTTP request and to any RPC.

A behavior sends one wave of ``WAVE_REQUESTS`` requests. Its connections stay open until the attacker disconnects.
"""

import asyncio
import contextlib
import socket
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, replace

from h2.exceptions import ProtocolError

from durable_streams_cluster.common.limits import KIB
from tests.robustness.security.abuse.endpoints import Request, RpcRequest
from tests.robustness.security.pathological import HttpRequest
from tests.support.raw_grpc import RawGrpcConnection, raw_grpc_connection
from tests.support.server_process import LOOPBACK

WAVE_REQUESTS = 6
LARGE_BYTES = 1_000_000
"""The size of the largest input. With its framing, it fits into ``max-append-bytes`` and a gRPC call's window."""
LARGE_HEADER_BYTES = 30 * KIB
SEND_TIMEOUT_S = 3.0
"""Time after which the attacker stops waiting for a server to read. It exceeds a pause of the gRPC relay."""
_UNKNOWN_FIELD_TAG = b"\xfa\x7f"


class Attacker:
    """The connections of a client that never reads a response."""

    def __init__(self, http_port: int, grpc_port: int) -> None:
        self._http_port = http_port
        self._grpc_port = grpc_port
        self._connections = contextlib.AsyncExitStack()

    async def disconnect(self) -> None:
        await self._connections.aclose()

    async def send_http(self, data: bytes, count: int = WAVE_REQUESTS) -> list[socket.socket]:
        """Send ``data`` on each of ``count`` new connections, and return them."""
        return await asyncio.gather(*(self._send_on_new_connection(data) for _ in range(count)))

    async def _send_on_new_connection(self, data: bytes) -> socket.socket:
        loop = asyncio.get_running_loop()
        connection = self._connections.enter_context(socket.socket())
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * KIB)
        if len(data) > LARGE_HEADER_BYTES:
            # An orderly close would wait behind the data that the server has not read, so it could not be noticed.
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        connection.setblocking(False)
        await loop.sock_connect(connection, (LOOPBACK, self._http_port))
        with contextlib.suppress(ConnectionError, TimeoutError):
            await asyncio.wait_for(loop.sock_sendall(connection, data), SEND_TIMEOUT_S)
        return connection

    @contextlib.asynccontextmanager
    async def open_calls(self, request: RpcRequest) -> AsyncIterator[tuple[RawGrpcConnection, list[int]]]:
        """Open a wave of calls on a new connection. The block ends early if the server stops reading."""
        target = f"{LOOPBACK}:{self._grpc_port}"
        connection = await self._connections.enter_async_context(raw_grpc_connection(target))
        calls = [connection.open_call(request.path, list(request.metadata.items())) for _ in range(WAVE_REQUESTS)]
        with contextlib.suppress(ConnectionError, TimeoutError, ProtocolError):
            async with asyncio.timeout(SEND_TIMEOUT_S):
                yield connection, calls
                await connection.drain()


def _encode(request: HttpRequest) -> bytes:
    return request.head(keep_alive=True) + request.body


def _pad_http(request: HttpRequest) -> HttpRequest:
    """Fill the head, and fill the body with whitespace, which keeps a JSON document valid."""
    headers = {**request.headers, "x-padding": "x" * LARGE_HEADER_BYTES}
    return replace(request, headers=headers, body=request.body.ljust(LARGE_BYTES))


def _pad_rpc(request: RpcRequest) -> bytes:
    """Serialize the message, and fill it with an unknown field."""
    message = request.message.SerializeToString()
    size = max(LARGE_BYTES - len(message), 0)
    varint = bytes([size & 127 | 128, size >> 7 & 127 | 128, size >> 14])
    return message + _UNKNOWN_FIELD_TAG + varint + bytes(size)


async def stop_sending(attacker: Attacker, request: Request) -> None:
    """Send all but the last byte of the largest request."""
    if isinstance(request, HttpRequest):
        padded = _pad_http(request)
        await attacker.send_http(padded.head()[:-1], 1)
        await attacker.send_http(_encode(padded)[:-1])
        return
    async with attacker.open_calls(request) as (connection, calls):
        for call in calls:
            await connection.send_unfinished_message(call, LARGE_BYTES)


async def send_and_stop_reading(attacker: Attacker, request: Request) -> None:
    """Send the request as it is."""
    if isinstance(request, HttpRequest):
        await attacker.send_http(_encode(request))
        return
    async with attacker.open_calls(request) as (connection, calls):
        for call in calls:
            await connection.send_large_message(call, request.message.SerializeToString())


async def send_surplus(attacker: Attacker, request: Request) -> None:
    """Follow the request with a large one, and the start of a third, without waiting for a response."""
    if isinstance(request, HttpRequest):
        await attacker.send_http(_encode(request) + _encode(_pad_http(request)) + request.head()[:-1])
        return
    async with attacker.open_calls(request) as (connection, calls):
        for call in calls:
            await connection.send_large_message(call, request.message.SerializeToString())
            await connection.send_large_message(call, _pad_rpc(request))
            await connection.send_unfinished_message(call, KIB)


async def send_largest(attacker: Attacker, request: Request) -> None:
    """Send the request with as much padding as it can take."""
    if isinstance(request, HttpRequest):
        # Padding would make a large payload invalid.
        await attacker.send_http(_encode(request if len(request.body) > LARGE_BYTES // 2 else _pad_http(request)))
        return
    async with attacker.open_calls(request) as (connection, calls):
        for call in calls:
            await connection.send_large_message(call, _pad_rpc(request))


async def disconnect_at_each_stage(attacker: Attacker, request: Request) -> None:
    """Disconnect within the head, after the head, within the body, after the request, and within the response."""
    if isinstance(request, HttpRequest):
        data = _encode(request)
        head = request.head(keep_alive=True)
        for part in (head[:-10], head, _encode(_pad_http(request))[: LARGE_BYTES // 2], data):
            await attacker.send_http(part)
            await attacker.disconnect()
        first, *_ = await attacker.send_http(data)
        with contextlib.suppress(ConnectionError, TimeoutError):
            await asyncio.wait_for(asyncio.get_running_loop().sock_recv(first, 1), SEND_TIMEOUT_S)
        await attacker.disconnect()
        return
    async with attacker.open_calls(request):
        pass
    await attacker.disconnect()
    for send in (stop_sending, send_and_stop_reading):
        await send(attacker, request)
        await attacker.disconnect()
    async with attacker.open_calls(request) as (connection, calls):
        for call in calls:
            await connection.send_large_message(call, request.message.SerializeToString())
        await connection.wait_for_response()
    await attacker.disconnect()


@dataclass(frozen=True)
class Behavior:
    """A way to misbehave, and the conditions that it needs.

    Attributes:
        send: Sends one wave.
        has_large_data: Whether the tenant's streams are large, so that responses are too.
        has_large_payload: Whether the request stores as much data as it may.
        token: Whether the request has the tenant's own token, that of another tenant, or a forged one.
    """

    send: Callable[[Attacker, Request], Awaitable[None]]
    has_large_data: bool = False
    has_large_payload: bool = False
    token: str = "own"


BEHAVIORS = {
    "stop sending": Behavior(stop_sending),
    "stop reading": Behavior(send_and_stop_reading, has_large_data=True),
    "surplus messages": Behavior(send_surplus, has_large_data=True),
    "largest input": Behavior(send_largest, has_large_payload=True),
    "disconnect": Behavior(disconnect_at_each_stage, has_large_data=True),
    "keep forbidden request open": Behavior(send_surplus, token="other"),
    "keep unauthenticated request open": Behavior(send_surplus, token="forged"),
}
