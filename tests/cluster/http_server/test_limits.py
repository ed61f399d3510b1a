"""The HTTP server's limits, over real sockets: sizes, timeouts, slow readers and connection count."""

import asyncio
import socket
import struct
from dataclasses import replace
from typing import Any

import pytest

from durable_streams_cluster.http_server import connection
from tests.cluster.http_server.harness import (
    GET,
    SMALL_LIMITS,
    GatedApp,
    World,
    echo,
    read_all,
    serving,
    wait_until,
)
from tests.support.memory_shares import override_shares

pytestmark = pytest.mark.loop("uvloop", timeout_s=10)

# --- Sizes.


@pytest.mark.parametrize("at_once", [True, False])
@pytest.mark.parametrize(("size", "status"), [(512, 200), (513, 431), (100_000, 431)])
async def test_limits_head_size(size: int, status: int, at_once: bool) -> None:
    async with serving(echo) as world:
        client = await world.connect()
        head = b"GET / HTTP/1.1\r\nhost: a\r\nx: %s\r\n\r\n"
        head %= b"y" * (size - len(head % b""))
        if at_once:
            client.send(head)
        else:
            for start in range(0, size, 100):
                client.send(head[start : start + 100])
                await asyncio.sleep(0)
        assert await client.status() == status
        assert status == 200 or await client.read_until_closed() == b""
        assert world.server.rejected == ({} if status == 200 else {"431": 1})


async def test_limits_header_count() -> None:
    async with serving(echo, replace(SMALL_LIMITS, max_header_bytes=8192)) as world:
        for count, status in ((connection.MAX_HEADERS, 200), (connection.MAX_HEADERS + 1, 431)):
            client = await world.connect()
            client.send(b"GET / HTTP/1.1\r\nhost: a\r\n" + b"x: y\r\n" * (count - 1) + b"\r\n")
            assert await client.status() == status


async def test_limits_target_size() -> None:
    async with serving(echo) as world:
        for size, status in ((128, 200), (129, 414)):
            client = await world.connect()
            client.send(b"GET /%s HTTP/1.1\r\nhost: a\r\n\r\n" % (b"x" * (size - 1)))
            assert await client.status() == status


async def test_head_limit_applies_per_pipelined_request() -> None:
    async with serving(echo) as world:
        client = await world.connect()
        for _ in range(3):
            client.send(GET * 30)
            for _ in range(30):
                assert await client.status() == 200


async def test_limits_pipeline_depth_and_serves_queued_requests() -> None:
    gate = GatedApp()
    async with serving(gate) as world:
        client = await world.connect()
        client.send(GET * 1000)
        await wait_until(lambda: world.server.rejected["431"] == 1)
        gate.open.set()
        output = await client.read_until_closed()
        assert output.count(b"HTTP/1.1 200") == connection.MAX_PIPELINED + 1
        assert output.count(b"HTTP/1.1") == connection.MAX_PIPELINED + 1


async def test_trailers_are_ignored_and_size_limited() -> None:
    seen: list[Any] = []

    async def app(scope: Any, receive: Any, send: Any) -> None:
        if await read_all(receive) is not None:
            seen.append(scope["headers"])

    async with serving(app) as world:
        client = await world.connect()
        start = b"POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n0\r\n"
        client.send(start + b"producer-id: evil\r\n\r\n")
        await wait_until(lambda: bool(seen))
        assert [name for name, _ in seen[0]] == [b"host", b"transfer-encoding"]
        other = await world.connect()
        other.send(start)
        for _ in range(10):
            other.send(b"x: " + b"y" * 100 + b"\r\n")
            await asyncio.sleep(0)
        assert await other.status() == 431
        assert len(seen) == 1


# --- Timeouts.


async def test_closes_connection_that_sends_no_request() -> None:
    async with serving(echo) as world:
        client = await world.connect_and_wait()
        world.advance_time(9)
        assert world.server.connections == 1
        world.advance_time(1)
        assert await client.read_until_closed() == b""


async def test_trickled_head_times_out_with_408() -> None:
    async with serving(echo) as world:
        client = await world.connect()
        for second in range(11):
            client.send(b"GET / HTTP/1.1\r\n" if second == 0 else b"x: y\r\n")
            await wait_until(lambda pieces=second + 1: pieces_received(world) == pieces)  # type: ignore[misc]
            world.advance_time(1)
        assert await client.status() == 408
        assert await client.read_until_closed() == b""


def pieces_received(world: World) -> int:
    """Return how many pieces of the trickled head the server has read, or all 11 if it rejected the connection."""
    return max(((conn.unparsed_bytes - 10) // 6 for conn in world.connections), default=11)


async def test_idle_timeout_does_not_apply_to_busy_connection() -> None:
    gate = GatedApp()
    async with serving(gate) as world:
        busy = await world.connect()
        busy.send(GET)
        await wait_until(lambda: gate.request_count == 1)
        world.advance_time(1000)
        gate.open.set()
        assert await busy.status() == 200
        world.advance_time(74)
        assert await busy.get() == 200
        world.advance_time(75)
        assert await busy.read_until_closed() == b""
        assert world.server.rejected == {"idle": 1}


async def test_early_response_reaches_client_that_is_still_sending() -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None:
        await send({"type": "http.response.start", "status": 413, "headers": [(b"content-length", b"0")]})
        await send({"type": "http.response.body"})

    async with serving(app, replace(SMALL_LIMITS, max_append_bytes=500_000)) as world:
        client = await world.connect()
        client.send(b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 900000\r\n\r\n" + bytes(900_000))
        assert await client.status() == 413
        await client.writer.drain()
        assert await client.get() == 413
        # A body that never ends is aborted by the size limit or by the timeout.
        client.send(b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 9000000\r\n\r\n" + bytes(1_500_000))
        await client.read_until_closed()
        slow = await world.connect()
        slow.send(b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 9000000\r\n\r\n")
        assert await slow.status() == 413
        world.advance_time(10)
        assert await slow.read_until_closed() == b""
        assert world.server.rejected == {"413": 1, "408": 1}


# --- Slow readers.


class FloodApp:
    """An application that sends until the client disconnects, and counts its completed ``send`` calls."""

    def __init__(self) -> None:
        self.sent = 0

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})
        disconnect_task = asyncio.ensure_future(self.wait_for_disconnect(receive))
        while not disconnect_task.done():
            await send({"type": "http.response.body", "body": bytes(65536), "more_body": True})
            self.sent += 1
            await asyncio.sleep(0)

    async def wait_for_disconnect(self, receive: Any) -> None:
        while (await receive())["type"] != "http.disconnect":
            pass


async def test_slow_reader_causes_backpressure_and_is_disconnected() -> None:
    flood = FloodApp()
    loop = asyncio.get_running_loop()
    async with serving(flood) as world:
        # Use a raw socket, because an asyncio stream would read ahead.
        with socket.socket() as client:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            client.connect(("127.0.0.1", world.server.port))
            client.setblocking(False)
            await loop.sock_sendall(client, GET)
            await wait_until_stalled(world)
            (conn,) = world.connections
            assert conn.transport.get_write_buffer_size() < 65536 + 100
            assert flood.sent < 10, "the kernel buffered megabytes for a client that reads nothing"
            world.advance_time(29)
            sent_before = flood.sent
            while flood.sent < sent_before + 10:
                await loop.sock_recv(client, 65536)
            await wait_until_stalled(world)
            world.advance_time(29)
            assert world.server.rejected == {}
            world.advance_time(1)
            await wait_until(lambda: not world.server.state.tasks)
            assert world.server.rejected == {"slow_reader": 1}


async def test_data_of_large_events_shortens_the_stall_timeout() -> None:
    loop = asyncio.get_running_loop()
    async with serving(FloodApp()) as world:
        state = world.server.state
        with socket.socket() as client, state._budget.hold_unencoded(state.limits.max_unsent_bytes // 2):
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            client.connect(("127.0.0.1", world.server.port))
            client.setblocking(False)
            await loop.sock_sendall(client, GET)
            await wait_until_stalled(world)
            world.advance_time(1)
            await wait_until(lambda: not state.tasks)
            assert world.server.rejected == {"slow_reader": 1}


async def wait_until_stalled(world: World) -> None:
    """Wait until writing stays paused. The kernel's buffers may still grow after the first pause."""
    paused_iterations = 0
    while paused_iterations < 100:
        await asyncio.sleep(0)
        paused_iterations = paused_iterations + 1 if any(conn.flow.write_paused for conn in world.connections) else 0


async def test_reports_disconnect_while_pipelined_request_is_queued() -> None:
    gate = GatedApp()
    async with serving(gate) as world:
        client = await world.connect()
        client.send(b"DELETE /first HTTP/1.1\r\nhost: a\r\n\r\nGET /second HTTP/1.1\r\nhost: a\r\n\r\n")
        await wait_until(lambda: gate.request_count == 1)
        client.writer.close()
        await wait_until(lambda: bool(gate.disconnected_paths))
        assert gate.disconnected_paths == ["/first"]
        assert gate.request_count == 1


# --- Connection count.


async def test_rejects_connection_over_limit_with_503() -> None:
    async with serving(echo) as world:
        clients = [await world.connect_and_wait() for _ in range(SMALL_LIMITS.max_connections)]
        late = await world.connect()
        status, headers, _ = await late.response()
        assert (status, headers["retry-after"], headers["access-control-allow-origin"]) == (503, "1", "*")
        assert await late.read_until_closed() == b""
        for client in clients:
            assert await client.get() == 200
        clients[0].writer.close()
        await wait_until(lambda: world.server.connections == SMALL_LIMITS.max_connections - 1)
        assert await (await world.connect()).get() == 200


async def test_lingering_close_times_out() -> None:
    async with serving(echo) as world:
        client = await world.connect()
        client.send(b"nonsense\r\n\r\n")
        assert await client.status() == 400
        await wait_until(lambda: len(world.server.state.lingering) == 1)
        client.send(bytes(100))
        world.advance_time(2)
        await wait_until(lambda: not world.server.state.lingering)


async def test_lingering_close_times_out_after_malformed_body() -> None:
    """Regression: it counted as busy with the malformed request, so the client could keep it open indefinitely."""
    async with serving(echo) as world:
        client = await world.connect()
        client.send(b"POST /v1/stream/x HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\nnonsense")
        assert await client.status() == 400
        await wait_until(lambda: len(world.server.state.lingering) == 1)
        world.advance_time(2)
        await wait_until(lambda: not world.server.state.lingering)


@pytest.mark.parametrize(
    "sent",
    [
        b"HEAD /v1/stream/x HTTP/1.1\r\n\r\n",
        b"HEAD /v1/stream/x HTTP/1.1\r\nhost: a\r\nx\r\n\r\n",
        b"HEAD /v1/stream/x HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\nnonsense\r\n",
    ],
    ids=["no host", "malformed header", "malformed body"],
)
async def test_rejection_of_head_request_has_no_body(sent: bytes) -> None:
    """The client would parse a body as the start of the next response."""
    async with serving(echo) as world:
        for before in (b"", GET):
            client = await world.connect()
            if before:
                client.send(before)
                assert await client.status() == 200
            client.send(sent)
            head, _, content = (await client.read_until_closed()).partition(b"\r\n\r\n")
            assert head.startswith(b"HTTP/1.1 400 ")
            assert content == b""


async def test_rejection_following_head_request_has_body() -> None:
    async with serving(echo) as world:
        client = await world.connect()
        client.send(GET.replace(b"GET", b"HEAD"))
        assert (await client.reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 200 ")
        client.send(b"nonsense\r\n\r\n")
        assert await client.status() == 400


# --- Requests that wait behind another one.

LARGE_POST = b"POST /large HTTP/1.1\r\nhost: a\r\ncontent-length: 30000\r\n\r\n" + bytes(30_000)


async def test_limits_bodies_of_pipelined_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    override_shares(monkeypatch, unread_body_bytes=40_000)
    gate = GatedApp()
    async with serving(gate) as world:
        first = await world.connect()
        second = await world.connect()
        first.send(GET + LARGE_POST)
        await wait_until(lambda: world.server.state.unread_bodies.used == 30_000)
        second.send(GET + LARGE_POST)
        assert await second.read_until_closed() == b""
        gate.open.set()
        assert [await first.status(), await first.status()] == [200, 200]
        assert world.server.state.unread_bodies.used == 0


async def test_pipelined_request_waits_until_the_previous_response_is_sent() -> None:
    paths = []

    async def app(scope: Any, _receive: Any, send: Any) -> None:
        paths.append(scope["path"])
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": bytes(8 << 20)})

    async with serving(app) as world:
        client = await world.connect()
        other = await world.connect()
        client.send(GET * 2)
        await wait_until(lambda: bool(paths))
        assert await other.get() == 200
        assert len(paths) == 2
        assert [await client.status(), await client.status()] == [200, 200]


async def test_sweep_notices_reset_while_reading_is_paused() -> None:
    gate = GatedApp()
    async with serving(gate) as world:
        client = await world.connect()
        client.send(GET)
        await wait_until(lambda: gate.request_count == 1)
        client.send(GET)
        await wait_until(lambda: world.connections[0].flow.read_paused)
        tcp = client.writer.get_extra_info("socket")
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.writer.transport.abort()
        while world.connections:
            world.advance_time(0)
            await asyncio.sleep(0)
