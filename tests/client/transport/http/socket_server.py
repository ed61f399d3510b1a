"""A scripted HTTP server on a real socket, and a client for it."""

import asyncio
import contextlib
import socket
import ssl
import struct
from collections.abc import AsyncIterator

from durable_streams_client.transport.http import bodies
from durable_streams_client.transport.http.aiohttp_client import AiohttpClient
from durable_streams_client.transport.http.default_cas import default_ssl_context
from durable_streams_client.transport.http.exchange import Request
from tests.cluster.http_server.harness import wait_until
from tests.support.certificates import CertificateAuthority

STORED = b"HTTP/1.1 204 No Content\r\ncontent-type: a/b\r\nstream-next-offset: 1\r\n\r\n"
UNFINISHED = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nx"
SILENCE = b""
CLOSE = None
RESET = b"reset"


class Server:
    """A server that sends the scripted responses, and then ``STORED``."""

    def __init__(self, *responses: bytes | None) -> None:
        self.url = ""
        self.heads: list[bytes] = []
        self.writers: list[asyncio.StreamWriter] = []
        self.request_writers: list[asyncio.StreamWriter] = []
        self.closed_count = 0
        self._responses = list(responses)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers.append(writer)
        with contextlib.suppress(asyncio.IncompleteReadError, OSError):
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                length = head.lower().partition(b"content-length: ")[2].partition(b"\r")[0]
                await reader.readexactly(int(length or 0))
                self.heads.append(head)
                self.request_writers.append(writer)
                response = self._responses.pop(0) if self._responses else STORED
                if response == RESET:
                    linger = struct.pack("ii", 1, 0)
                    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
                if response in (CLOSE, RESET):
                    break
                writer.write(response)
        self.closed_count += 1
        writer.close()


@contextlib.asynccontextmanager
async def serving(*responses: bytes | None, tls: ssl.SSLContext | None = None) -> AsyncIterator[Server]:
    server = Server(*responses)
    async with await asyncio.start_server(server.serve, "127.0.0.1", 0, ssl=tls, backlog=512) as listener:
        server.url = f"{'https' if tls else 'http'}://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        yield server
        await wait_until(lambda: server.closed_count == len(server.writers))


def connect(max_connections: int | None = None) -> contextlib.aclosing[AiohttpClient]:
    return contextlib.aclosing(AiohttpClient(default_ssl_context, max_connections))


async def fetch(client: AiohttpClient, url: str, method: str = "GET", body: bytes = b"", wait_s: float = 50) -> bytes:
    async with contextlib.aclosing(await client.send(Request(method, url, [], body, wait_s))) as response:
        return await bodies.read(response)


def server_context(authority: CertificateAuthority) -> ssl.SSLContext:
    files = authority.files("server")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.certificate, files.key)
    return context
