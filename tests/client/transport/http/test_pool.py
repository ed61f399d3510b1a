"""The connection pool of the HTTP transport."""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import httpx
import pytest

from durable_streams_client.transport.http import pool
from tests.cluster.http_server.harness import wait_until

pytestmark = pytest.mark.loop("asyncio", timeout_s=20)


class Server:
    """A server that sets a cookie, and never responds to ``/hang``."""

    def __init__(self) -> None:
        self.url = ""
        self.heads: list[bytes] = []
        self.opened_count = 0
        self.closed_count = 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.opened_count += 1
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                self.heads.append(await reader.readuntil(b"\r\n\r\n"))
                if b"/hang" not in self.heads[-1]:
                    writer.write(b"HTTP/1.1 200 OK\r\nset-cookie: node=1\r\ncontent-length: 1\r\n\r\nx")
        self.closed_count += 1
        writer.close()


@asynccontextmanager
async def connect(max_connections: int) -> AsyncIterator[tuple[httpx.AsyncClient, Server]]:
    server = Server()
    client = pool.PooledClient(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), httpx.Timeout(20), max_connections)
    async with await asyncio.start_server(server.serve, "127.0.0.1", 0) as listener:
        server.url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        yield client, server
        await client.aclose()
        await wait_until(lambda: server.closed_count == server.opened_count)


async def test_reuses_connections_up_to_the_limit_and_shares_cookies() -> None:
    async with connect(3) as (client, server):
        await asyncio.gather(*(client.get(server.url) for _ in range(20)))
        assert server.opened_count == 3
        await client.get(server.url)
        assert b"node=1" in server.heads[-1]


async def test_request_holds_its_connection_until_it_is_closed_or_cancelled() -> None:
    async with connect(1) as (client, server):
        async with client.stream("GET", server.url):
            with pytest.raises(httpx.PoolTimeout):
                await client.get(server.url, timeout=0.01)
        request = asyncio.create_task(client.get(f"{server.url}/hang"))
        await wait_until(lambda: len(server.heads) == 2)
        request.cancel()
        assert (await client.get(server.url)).content == b"x"


async def test_closes_idle_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    async with connect(3) as (client, server):
        await asyncio.gather(*(client.get(server.url) for _ in range(3)))
        monkeypatch.setattr(pool, "MAX_IDLE_S", -1)
        await client.get(server.url)
        await wait_until(lambda: server.closed_count == 3)


async def test_closes_connection_after_cancelled_tls_handshake() -> None:
    loop = asyncio.get_running_loop()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        async with connect(1) as (client, _):
            request = asyncio.create_task(client.get(f"https://127.0.0.1:{listener.getsockname()[1]}"))
            connection, _ = await loop.sock_accept(listener)
            with connection:
                assert await loop.sock_recv(connection, 1)  # The handshake has started.
                request.cancel()
                await asyncio.wait([request])
                while await loop.sock_recv(connection, 4096):
                    pass
            assert request.cancelled()
