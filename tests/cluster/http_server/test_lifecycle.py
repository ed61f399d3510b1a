"""Start and drain of the HTTP server, over real sockets."""

import asyncio
import socket
from typing import Any

import pytest

from durable_streams_cluster.common.errors import ConfigError
from tests.cluster.http_server.harness import GET, SMALL_LIMITS, GatedApp, echo, serving, wait_until
from tests.support.http_stack import http_server

pytestmark = pytest.mark.loop("uvloop", timeout_s=10)


async def test_bind_failure_raises_config_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as occupied:
        port = occupied.getsockname()[1]
        with pytest.raises(ConfigError, match=rf"http: cannot listen on 127.0.0.1:{port}: the address is in use"):
            await http_server(echo, "127.0.0.1", port, SMALL_LIMITS).start()
    with pytest.raises(ConfigError, match=r"ops: cannot listen on 203.0.113.1:0: "):
        await http_server(echo, "203.0.113.1", 0, SMALL_LIMITS, name="ops").start()


async def test_listens_on_all_addresses_of_hostname_with_one_port() -> None:
    server = http_server(echo, "localhost", 0, SMALL_LIMITS)
    await server.start()
    _, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.close()
    await writer.wait_closed()
    await server.stop()


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
async def test_ipv6_wildcard_also_accepts_ipv4() -> None:
    server = http_server(echo, "::", 0, SMALL_LIMITS)
    await server.start()
    for host in ("127.0.0.1", "::1"):
        _, writer = await asyncio.open_connection(host, server.port)
        writer.close()
        await writer.wait_closed()
    await server.stop()


async def test_stop_releases_port() -> None:
    first = http_server(echo, "127.0.0.1", 0, SMALL_LIMITS)
    await first.start()
    await first.stop()
    await first.stop()
    second = http_server(echo, "127.0.0.1", first.port, SMALL_LIMITS)
    await second.start()
    await second.stop()


async def test_drain_closes_idle_connections_and_finishes_requests() -> None:
    gate = GatedApp()
    async with serving(gate) as world:
        idle = await world.connect_and_wait()
        busy = await world.connect()
        busy.send(GET)
        await wait_until(lambda: gate.request_count == 1)
        partial = await world.connect()
        partial.send(GET[:10])
        await wait_until(lambda: any(connection.unparsed_bytes for connection in world.connections))
        draining = asyncio.ensure_future(world.server.drain(10))
        assert await idle.read_until_closed() == b""
        with pytest.raises(ConnectionRefusedError):
            await world.connect()
        assert not draining.done()
        gate.open.set()
        partial.send(GET[10:])
        for client in (busy, partial):
            status, headers, body = await client.response()
            assert (status, headers["connection"], body) == (200, "close", b"done")
            assert await client.read_until_closed() == b""
        assert await draining
        assert world.server.connections == 0


async def test_drain_serves_request_in_flight_to_idle_connection() -> None:
    """The client does not know about the drain. Closing at once would leave its append with an unknown outcome."""
    async with serving(echo) as world:
        idle = await world.connect_and_wait()
        draining = asyncio.ensure_future(world.server.drain(10))
        await wait_until(lambda: world.server.state.draining)
        for _ in range(50):
            await asyncio.sleep(0)
        idle.send(GET)
        status, headers, _ = await idle.response()
        assert (status, headers["connection"]) == (200, "close")
        assert await idle.read_until_closed() == b""
        assert await draining


async def test_drain_serves_one_more_request_after_started_response() -> None:
    """A live read's head was sent before the drain, without ``connection: close``, so the client reuses it."""
    finish = asyncio.Event()

    async def live(scope: Any, receive: Any, send: Any) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"", "more_body": True})
        await finish.wait()
        await send({"type": "http.response.body", "body": b""})

    async with serving(live) as world:
        reader = await world.connect()
        reader.send(GET)
        assert b"connection: close" not in await reader.reader.readuntil(b"\r\n\r\n")
        draining = asyncio.ensure_future(world.server.drain(10))
        for _ in range(50):
            await asyncio.sleep(0)
        finish.set()
        assert await reader.reader.readexactly(5) == b"0\r\n\r\n"
        reader.send(GET)
        status, headers, _ = await reader.response()
        assert (status, headers["connection"]) == (200, "close")
        assert await draining


async def test_drain_serves_connections_in_accept_backlog() -> None:
    """Closing a listener resets the connections in its backlog, along with the requests already sent on them."""
    async with serving(echo) as world:
        sockets = [socket.create_connection(("127.0.0.1", world.server.port)) for _ in range(3)]
        for sock in sockets:
            sock.sendall(GET)  # The event loop has not run, so nothing is accepted yet.
        assert await world.server.drain(10)
        for sock in sockets:
            with sock:
                assert sock.recv(100).startswith(b"HTTP/1.1 200 ")


async def test_drain_aborts_requests_at_timeout() -> None:
    gate = GatedApp()
    async with serving(gate) as world:
        client = await world.connect()
        client.send(GET)
        await wait_until(lambda: gate.request_count == 1)
        assert not await world.server.drain(0)
        assert await client.read_until_closed() == b""
        assert world.server.rejected == {"drain": 1}
