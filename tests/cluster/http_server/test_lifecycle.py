"""Start and drain of the HTTP server, over real sockets."""

import asyncio
import socket
from typing import Any

import pytest

from durable_streams_cluster.common.errors import ConfigError
from tests.cluster.http_server.harness import GET, SMALL, Gate, echo, run, serving, until
from tests.support.http_stack import http_server


@run
async def test_says_so_when_it_cannot_listen() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(ConfigError, match=rf"http: cannot listen on 127.0.0.1:{port}: the address is in use"):
            await http_server(echo, "127.0.0.1", port, SMALL).start()
    with pytest.raises(ConfigError, match=r"ops: cannot listen on 203.0.113.1:0: "):
        await http_server(echo, "203.0.113.1", 0, SMALL, name="ops").start()


@run
async def test_listens_on_every_address_of_a_name_with_one_port() -> None:
    server = http_server(echo, "localhost", 0, SMALL)
    await server.start()
    _, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.close()
    await writer.wait_closed()
    await server.stop()


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
@run
async def test_the_wildcard_of_ipv6_takes_both() -> None:
    server = http_server(echo, "::", 0, SMALL)
    await server.start()
    for host in ("127.0.0.1", "::1"):
        _, writer = await asyncio.open_connection(host, server.port)
        writer.close()
        await writer.wait_closed()
    await server.stop()


@run
async def test_the_port_is_free_again_after_a_stop() -> None:
    first = http_server(echo, "127.0.0.1", 0, SMALL)
    await first.start()
    await first.stop()
    await first.stop()
    second = http_server(echo, "127.0.0.1", first.port, SMALL)
    await second.start()
    await second.stop()


@run
async def test_drain_closes_idle_connections_and_finishes_the_rest() -> None:
    gate = Gate()
    async with serving(gate) as world:
        idle = await world.accepted()
        busy = await world.connect()
        busy.send(GET)
        await until(lambda: gate.arrived == 1)
        begun = await world.connect()
        begun.send(GET[:10])
        await until(lambda: any(one.unparsed for one in world.connections))
        draining = asyncio.ensure_future(world.server.drain(10))
        assert await idle.ended() == b""
        with pytest.raises(ConnectionRefusedError):
            await world.connect()
        assert not draining.done()
        gate.open.set()
        begun.send(GET[10:])
        for client in (busy, begun):
            status, headers, body = await client.response()
            assert (status, headers["connection"], body) == (200, "close", b"done")
            assert await client.ended() == b""
        assert await draining
        assert world.server.connections == 0


@run
async def test_drain_answers_requests_that_were_under_way_to_an_idle_connection() -> None:
    """The client does not know about the drain. Closing at once would leave its append with an unknown outcome."""
    async with serving(echo) as world:
        idle = await world.accepted()
        draining = asyncio.ensure_future(world.server.drain(10))
        await until(lambda: world.server.state.draining)
        for _ in range(50):
            await asyncio.sleep(0)
        idle.send(GET)
        status, headers, _ = await idle.response()
        assert (status, headers["connection"]) == (200, "close")
        assert await idle.ended() == b""
        assert await draining


@run
async def test_drain_answers_who_comes_back_after_an_answer_that_had_begun() -> None:
    """A live read's head was sent before the drain, without ``connection: close``, so the client reuses it."""
    ending = asyncio.Event()

    async def live(scope: Any, receive: Any, send: Any) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"", "more_body": True})
        await ending.wait()
        await send({"type": "http.response.body", "body": b""})

    async with serving(live) as world:
        reader = await world.connect()
        reader.send(GET)
        assert b"connection: close" not in await reader.reader.readuntil(b"\r\n\r\n")
        draining = asyncio.ensure_future(world.server.drain(10))
        for _ in range(50):
            await asyncio.sleep(0)
        ending.set()
        assert await reader.reader.readexactly(5) == b"0\r\n\r\n"
        reader.send(GET)
        status, headers, _ = await reader.response()
        assert (status, headers["connection"]) == (200, "close")
        assert await draining


@run
async def test_drain_serves_connections_that_the_kernel_had_made_already() -> None:
    """Closing a listener resets the connections in its backlog, along with the requests already sent on them."""
    async with serving(echo) as world:
        sockets = [socket.create_connection(("127.0.0.1", world.server.port)) for _ in range(3)]
        for each in sockets:
            each.sendall(GET)  # The event loop has not run, so nothing is accepted yet.
        assert await world.server.drain(10)
        for each in sockets:
            with each:
                assert each.recv(100).startswith(b"HTTP/1.1 200 ")


@run
async def test_drain_cuts_off_what_does_not_end() -> None:
    gate = Gate()
    async with serving(gate) as world:
        client = await world.connect()
        client.send(GET)
        await until(lambda: gate.arrived == 1)
        assert not await world.server.drain(0)
        assert await client.ended() == b""
        assert world.server.refused == {"drain": 1}
