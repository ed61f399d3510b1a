"""Tests for the flow-control window of the SDK's gRPC channels."""

import asyncio

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import Event, PingReceived, StreamEnded

from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_client.types import Offset
from durable_streams_proto.v1 import streams_pb2 as pb


async def test_receiving_data_triggers_no_ping() -> None:
    """Regression: on a slow network, the ping that sizes the window timed out and closed a healthy connection."""
    events: list[Event] = []
    connections: list[asyncio.Transport] = []
    page = pb.Page(up_to_date=True).SerializeToString()

    class PageServer(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            assert isinstance(transport, asyncio.Transport)
            connections.append(transport)
            self._transport = transport
            self._h2 = H2Connection(H2Configuration(client_side=False))
            self._h2.initiate_connection()

        def data_received(self, data: bytes) -> None:
            for event in self._h2.receive_data(data):
                events.append(event)
                if isinstance(event, StreamEnded):
                    self._h2.send_headers(event.stream_id, [(":status", "200"), ("content-type", "application/grpc")])
                    self._h2.send_data(event.stream_id, b"\0" + len(page).to_bytes(4) + page)
                    self._h2.send_headers(event.stream_id, [("grpc-status", "0")], end_stream=True)
            self._transport.write(self._h2.data_to_send())

    async with await asyncio.get_running_loop().create_server(PageServer, "127.0.0.1", 0) as server:
        transport = GrpcTransport([f"127.0.0.1:{server.sockets[0].getsockname()[1]}"])
        try:
            for _ in range(3):  # A ping for the first response would arrive before the last request.
                assert (await transport.read("s", Offset("-1"), 0, 60)).up_to_date
        finally:
            await transport.aclose()
            for connection in connections:
                connection.abort()
    assert not [event for event in events if isinstance(event, PingReceived)]
