"""A scripted peer that sends a configurable handshake and reads payloads only when the test does."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.transport.connection import HELLO, PAYLOAD, PONG, frame, heard, said
from durable_streams_cluster.transport.handshake import LANE, Identity, introduce
from durable_streams_cluster.transport.send_queue import Lane

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def read_frame(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    """Read one frame and return its kind and body."""
    size = int.from_bytes(await reader.readexactly(4), "big")
    return (await reader.readexactly(1))[0], await reader.readexactly(size - 1)


async def dial(address: Address, *begin: bytes) -> Stream:
    """Open a connection and send the given frames."""
    reader, writer = await asyncio.open_connection(address.host, address.port)
    writer.writelines(begin)
    return reader, writer


def greeting(who: Identity, target: str, lane: Lane = Lane.RAFT) -> bytes:
    """Return the handshake frame of a dialer."""
    return frame(HELLO, said((*introduce(who, NodeId(target)), (LANE, lane.value))))


class Deaf:
    """A listener that poses as node n2 of cluster c1."""

    id = NodeId("n2")

    def __init__(self, says: Iterable[tuple[str, str]] | None = None) -> None:
        self.says = introduce(Identity("c1", self.id, 1)) if says is None else says
        self.address = Address("127.0.0.1", 0)
        self._streams: dict[Lane, asyncio.Future[Stream]] = {}

    async def take(self, lane: Lane) -> bytes:
        """Read the next payload on ``lane``."""
        reader, _ = await self._stream(lane)
        while True:
            kind, body = await read_frame(reader)
            if kind == PAYLOAD:
                return body

    def _stream(self, lane: Lane) -> "asyncio.Future[Stream]":
        return self._streams.setdefault(lane, asyncio.get_running_loop().create_future())

    async def open(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer the handshake of an inbound connection, then keep the connection alive."""
        try:
            _, body = await read_frame(reader)
            lane = Lane(dict(heard(body))[LANE])
            writer.write(frame(HELLO, said(self.says)))
            if not self._stream(lane).done():
                self._stream(lane).set_result((reader, writer))
            while not writer.is_closing():
                await asyncio.sleep(0.3)
                writer.write(frame(PONG))
        finally:
            writer.transport.abort()


@asynccontextmanager
async def deaf_peer(deaf: Deaf | None = None) -> AsyncIterator[Deaf]:
    """Run a fake peer on a free loopback port."""
    deaf = deaf or Deaf()
    opened: set[asyncio.Task[None]] = set()

    def begin(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        assert deaf is not None
        opened.add(asyncio.create_task(deaf.open(reader, writer)))

    server = await asyncio.start_server(begin, "127.0.0.1", 0)
    deaf.address = Address("127.0.0.1", server.sockets[0].getsockname()[1])
    try:
        yield deaf
    finally:
        server.close()
        for task in opened:
            task.cancel()
        await asyncio.gather(*opened, return_exceptions=True)
