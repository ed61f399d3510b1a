"""The pool of HTTP connections."""

import asyncio
import gc

import pytest

from durable_streams_client import Client
from durable_streams_client.transport.http import connector
from durable_streams_client.transport.http.exchange import Request
from tests.client.transport.http.socket_server import (
    SILENCE,
    STORED,
    UNFINISHED,
    connect,
    fetch,
    serving,
)
from tests.cluster.http_server.harness import wait_until

pytestmark = pytest.mark.loop("asyncio", timeout_s=60)

HEAD_WITHOUT_FRAMING = b"HTTP/1.1 200 OK\r\ncontent-type: a/b\r\nstream-next-offset: 1\r\n\r\n"


async def test_reuses_connections_up_to_the_limit_and_shares_cookies() -> None:
    async with serving(b"HTTP/1.1 204 OK\r\nset-cookie: node=1\r\n\r\n") as server, connect(3) as client:
        await asyncio.gather(*(fetch(client, server.url) for _ in range(20)))
        await fetch(client, server.url)
    assert len(server.writers) == 3
    assert b"node=1" in server.heads[-1]


async def test_pool_without_limit_exceeds_the_default_of_aiohttp() -> None:
    async with serving(*[UNFINISHED] * 150) as server, connect() as client:
        responses = await asyncio.gather(*(client.send(Request("GET", server.url, [], b"", 50)) for _ in range(150)))
        for response in responses:
            await response.aclose()
    assert len(server.writers) == 150


async def test_closes_idle_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connector, "MAX_IDLE_S", 0.01)
    async with serving() as server, connect() as client:
        await fetch(client, server.url)
        await wait_until(lambda: server.closed_count == 1)


async def test_unclosed_client_logs_nothing(caplog: pytest.LogCaptureFixture) -> None:
    async with serving() as server:
        await Client(server.url).stream("s").delete()
        await asyncio.sleep(0)  # The loop releases the request's task.
        gc.collect()
        server.writers[0].close()
    assert "Unclosed" not in caplog.text


async def test_dropped_client_closes_its_connection(monkeypatch):
    monkeypatch.setattr(connector, "MAX_IDLE_S", 0.2)
    async with serving() as server:
        await Client(server.url).stream("s").delete()
        await asyncio.sleep(0)  # The loop releases the request's task.
        gc.collect()
        await wait_until(lambda: server.closed_count == 1)


async def test_idle_timer_does_not_close_connection_that_is_in_use(monkeypatch):
    loop = asyncio.get_running_loop()
    now_s = loop.time()
    monkeypatch.setattr(loop, "time", lambda: now_s)
    async with serving(STORED, SILENCE) as server, connect() as client:
        await fetch(client, server.url)
        request = asyncio.create_task(fetch(client, server.url))
        while len(server.heads) < 2:  # noqa: ASYNC110 - The clock stands still.
            await asyncio.sleep(0)
        now_s += 2 * connector.MAX_IDLE_S
        await asyncio.sleep(0)
        server.writers[0].write(STORED)
        assert await request == b""
        monkeypatch.undo()


async def test_reuses_newest_connection_after_burst():
    async with serving(*[SILENCE] * 5) as server, connect() as client:
        burst = asyncio.gather(*(fetch(client, server.url) for _ in range(5)))
        await wait_until(lambda: len(server.heads) == 5)
        for writer in server.writers:
            writer.write(STORED)
        await burst
        for _ in range(10):
            await fetch(client, server.url)
    assert len(set(server.request_writers[5:])) == 1


async def test_closes_idle_connection_before_a_server_with_five_seconds_does(monkeypatch):
    loop = asyncio.get_running_loop()
    real_time = loop.time
    async with serving() as server, connect() as client:
        await fetch(client, server.url)
        monkeypatch.setattr(loop, "time", lambda: real_time() + 4.5)
        for _ in range(3):
            await asyncio.sleep(0)
        await fetch(client, server.url)
    assert len(server.writers) == 2


async def test_keeps_connection_after_head_without_framing():
    async with serving(*[HEAD_WITHOUT_FRAMING, STORED] * 5) as server, Client(server.url) as client:
        for _ in range(5):
            await client.stream("s").append("x")
    assert len(server.heads) == 10
    assert len(server.writers) == 1


@pytest.mark.parametrize(
    "response", [b"HTTP/1.1 200 OK\r\nConnection: x, Close\r\n\r\n", b"HTTP/1.0 200 OK\r\n\r\n"], ids=["close", "1.0"]
)
async def test_does_not_reuse_connection_that_server_will_close_after_head(response):
    async with serving(response) as server, connect() as client:
        await fetch(client, server.url, "HEAD")
        await fetch(client, server.url, "POST", b"x")
    assert len(server.writers) == 2


async def test_timer_of_finished_read_does_not_fail_later_write(monkeypatch):
    """The end of the body arrives while the parser is paused, because the reader is slow."""
    loop = asyncio.get_running_loop()
    real_time = loop.time
    chunks = b"1\r\nx\r\n" * 20_000
    response = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n%b0\r\n\r\n" % chunks
    async with serving(response) as server, connect() as client:
        assert len(await fetch(client, server.url, wait_s=2)) == 20_000
        monkeypatch.setattr(loop, "time", lambda: real_time() + 3)
        for _ in range(3):
            await asyncio.sleep(0)
        await fetch(client, server.url, "POST", b"x")
    assert len(server.writers) == 1
