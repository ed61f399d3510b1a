"""A gRPC client on raw HTTP/2, for requests that gRPC's own clients cannot send, such as unfinished messages."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence

from h2.connection import H2Connection
from h2.events import PingReceived, ResponseReceived, TrailersReceived


class RawGrpcConnection:
    """One plaintext connection."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._h2 = H2Connection()
        self._h2.initiate_connection()
        self._statuses: dict[int, int] = {}
        self._has_response = False
        self.is_closed = False
        self.pings_received = 0

    @property
    def initial_window_bytes(self) -> int:
        """The flow-control window that the server grants to each new call."""
        return self._h2.remote_settings.initial_window_size

    def open_call(self, method: str, metadata: Sequence[tuple[str, str]] = ()) -> int:
        """Send the headers of a call and return its stream ID."""
        stream = self._h2.get_next_available_stream_id()
        request = [(":method", "POST"), (":scheme", "http"), (":path", method), (":authority", "node")]
        self._h2.send_headers(stream, [*request, ("content-type", "application/grpc"), ("te", "trailers"), *metadata])
        self._flush()
        return stream

    def send_message(self, stream: int, message: bytes) -> None:
        """Send a small message and end the request."""
        self._h2.send_data(stream, b"\0" + len(message).to_bytes(4) + message, end_stream=True)
        self._flush()

    async def send_unfinished_message(self, stream: int, size: int) -> None:
        """Send all but the last byte of a message of ``size`` bytes. Stop early if the call or connection ends."""
        await self._send(stream, b"\0" + size.to_bytes(4) + bytes(size - 1))

    async def send_large_message(self, stream: int, message: bytes) -> None:
        """Send a message and keep the request open. Stop early if the call or connection ends."""
        await self._send(stream, b"\0" + len(message).to_bytes(4) + message)

    async def _send(self, stream: int, data: bytes) -> None:
        rest = memoryview(data)
        while rest and not self.is_closed and stream not in self._statuses:
            count = min(self._h2.local_flow_control_window(stream), self._h2.max_outbound_frame_size, len(rest))
            if count <= 0:
                await self._receive()
                continue
            self._h2.send_data(stream, bytes(rest[:count]))
            self._flush()
            rest = rest[count:]

    async def status(self, *streams: int) -> int | None:
        """Wait for the status code of the first of these calls to end. Return None if the connection closes first."""
        while self._statuses.keys().isdisjoint(streams) and not self.is_closed:
            await self._receive()
        return next((self._statuses[stream] for stream in streams if stream in self._statuses), None)

    async def wait_for_response(self) -> None:
        """Wait for the response headers of any call, or until the connection closes."""
        while not (self._has_response or self.is_closed):
            await self._receive()

    async def drain(self) -> None:
        """Wait until the kernel has accepted everything that was sent. Raises ConnectionError."""
        self._writer.transport.set_write_buffer_limits(0)
        await self._writer.drain()

    async def wait_closed(self) -> None:
        while not self.is_closed:
            await self._receive()

    async def _receive(self) -> None:
        data = b""
        with contextlib.suppress(ConnectionError):
            data = await self._reader.read(1 << 16)
        self.is_closed = not data
        for event in self._h2.receive_data(data):
            if isinstance(event, PingReceived):
                self.pings_received += 1
            elif isinstance(event, ResponseReceived | TrailersReceived):
                self._has_response = True
                for name, value in event.headers:
                    if name == b"grpc-status":
                        self._statuses[event.stream_id] = int(value)
        self._flush()

    def _flush(self) -> None:
        if not self._writer.is_closing():
            self._writer.write(self._h2.data_to_send())


@contextlib.asynccontextmanager
async def raw_grpc_connection(target: str) -> AsyncIterator[RawGrpcConnection]:
    host, _, port = target.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port))
    try:
        yield RawGrpcConnection(reader, writer)
    finally:
        writer.transport.abort()
