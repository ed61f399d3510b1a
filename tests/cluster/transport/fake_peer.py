"""A scripted peer that sends a configurable handshake and reads payloads only when the test does."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.transport.connection import HELLO, PAYLOAD, PONG, encode_frame
from durable_streams_cluster.transport.handshake import Hello, PeerIdentity, decode_hello, encode_hello
from durable_streams_cluster.transport.send_queue import Lane

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def read_frame(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    """Read one frame and return its kind and body."""
    size = int.from_bytes(await reader.readexactly(4), "big")
    return (await reader.readexactly(1))[0], await reader.readexactly(size - 1)


async def dial(address: Address, *frames: bytes) -> Stream:
    """Open a connection and send the given frames."""
    reader, writer = await asyncio.open_connection(address.host, address.port)
    writer.writelines(frames)
    return reader, writer


def hello_frame(identity: PeerIdentity, target: str, lane: Lane = Lane.RAFT) -> bytes:
    """Return the handshake frame of a dialer."""
    return encode_frame(HELLO, encode_hello(Hello(identity, NodeId(target), lane)))


class FakePeer:
    """A listener that poses as node n2 of cluster c1."""

    id = NodeId("n2")

    def __init__(self, hello: bytes | None = None) -> None:
        self.hello = encode_hello(Hello(PeerIdentity("c1", self.id, 1))) if hello is None else hello
        self.address = Address("127.0.0.1", 0)
        self._streams: dict[Lane, asyncio.Future[Stream]] = {}

    async def read_payload(self, lane: Lane) -> bytes:
        """Read the next payload on ``lane``."""
        reader, _ = await self._stream(lane)
        while True:
            kind, body = await read_frame(reader)
            if kind == PAYLOAD:
                return body

    async def write(self, lane: Lane, frame: bytes) -> None:
        """Send a frame to the dialer of ``lane``."""
        _, writer = await self._stream(lane)
        writer.write(frame)

    def _stream(self, lane: Lane) -> asyncio.Future[Stream]:
        return self._streams.setdefault(lane, asyncio.get_running_loop().create_future())

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer the handshake of an inbound connection, then keep the connection alive."""
        try:
            _, body = await read_frame(reader)
            lane = decode_hello(body, Hello).lane
            assert lane is not None
            writer.write(encode_frame(HELLO, self.hello))
            if not self._stream(lane).done():
                self._stream(lane).set_result((reader, writer))
            while not writer.is_closing():
                await asyncio.sleep(0.3)
                writer.write(encode_frame(PONG))
        finally:
            writer.transport.abort()


@asynccontextmanager
async def fake_peer(peer: FakePeer | None = None) -> AsyncIterator[FakePeer]:
    """Run a fake peer on a free loopback port."""
    peer = peer or FakePeer()
    tasks: set[asyncio.Task[None]] = set()

    def on_connection(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        assert peer is not None
        tasks.add(asyncio.create_task(peer.serve(reader, writer)))

    server = await asyncio.start_server(on_connection, "127.0.0.1", 0)
    peer.address = Address("127.0.0.1", server.sockets[0].getsockname()[1])
    try:
        yield peer
    finally:
        server.close()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
