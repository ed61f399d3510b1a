"""Live reads: no wakeup is lost between reading and waiting, and the end of a stream ends its readers."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest

from durable_streams_cluster.common.limits import Limits
from tests.cluster.http_server.harness import serving, wait_until
from tests.regression.http_helpers import (
    close,
    delete,
    get,
    last_control_event,
    long_poll,
    post,
    put,
    response_offset,
    send_request,
    sse,
    sse_data,
    sse_events,
    start_request,
    stream_url,
    summarize,
)
from tests.support import asgi
from tests.support.asgi import Exchange
from tests.support.virtual_time_node import World, settle, simulate, start_node

pytestmark = pytest.mark.loop("virtual")

Action = Callable[[], Awaitable[Any]]


class ReadInterceptor:
    """A proxy for the stream service that counts reads, and runs an action just before or after the first one."""

    def __init__(self, world: World, action: Action | None = None, *, before: bool = False) -> None:
        self._streams: Any = world.streams
        self._action = action
        self._before = before
        self.reads = 0
        world.app.live._streams = self  # type: ignore[assignment]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._streams, name)

    async def read(self, path: str, at: Any, max_bytes: int | None = None, **options: Any) -> Any:
        self.reads += 1
        action = self._action
        self._action = None
        if action is not None and self._before:
            await action()
        result = await self._streams.read(path, at, max_bytes, **options)
        if action is not None and not self._before:
            await action()
        return result


async def recreate_stream(world: World) -> None:
    await delete(world, "s")
    await put(world, "s", "other")


@pytest.mark.parametrize("live", ["long-poll", "sse"])
@pytest.mark.parametrize("before", [False, True], ids=["after the read", "before the read"])
@pytest.mark.parametrize("event", ["append", "append and close", "close", "delete", "recreate"])
async def test_wakeup_between_read_and_wait_is_not_lost(event: str, before: bool, live: str) -> None:
    """Another server registered the waiter after reading, so an append between the two was delivered 30 s late."""
    world = await start_node()
    tail = response_offset(await put(world, "s", "one"))
    actions: dict[str, Action] = {
        "append": lambda: post(world, "s", "two"),
        "append and close": lambda: post(world, "s", "two", "stream-closed: true"),
        "close": lambda: close(world, "s"),
        "delete": lambda: delete(world, "s"),
        "recreate": lambda: recreate_stream(world),
    }
    ReadInterceptor(world, actions[event], before=before)
    now = world.clock.monotonic_ms()
    exchange = await start_request(world, f"GET {stream_url('s')}?offset={tail}&live={live}")
    assert world.clock.monotonic_ms() == now, "the read must not wait"
    if live == "long-poll":
        assert (
            summarize(exchange)
            == {
                "append": (200, b"two", False),
                "append and close": (200, b"two", True),
                "close": (204, b"", True),
                "delete": (404, exchange.body, False),
                "recreate": (410, exchange.body, False),
            }[event]
        )
        return
    if before and event in ("delete", "recreate"):
        assert exchange.status == (404 if event == "delete" else 410)
        return
    assert sse_data(exchange) == ("two" if "append" in event else "")
    assert exchange.done is (event != "append")
    assert last_control_event(exchange).get("streamClosed", False) is ("close" in event)
    exchange.disconnect()
    await exchange.finish()


@pytest.mark.parametrize("live", ["long-poll", "sse"])
@pytest.mark.parametrize("before", [False, True], ids=["after the read", "before the read"])
@pytest.mark.parametrize("event", ["drain", "leave"])
async def test_drain_or_disconnect_between_read_and_wait_is_not_lost(event: str, before: bool, live: str) -> None:
    """The same race exists for events that do not change the stream: a drain, or a client disconnect."""
    world = await start_node()
    tail = response_offset(await put(world, "s", "one"))
    exchange = asgi.parse(f"GET {stream_url('s')}?offset={tail}&live={live}")

    async def action() -> None:
        world.app.drain() if event == "drain" else exchange.disconnect()
        await settle()

    ReadInterceptor(world, action, before=before)
    now = world.clock.monotonic_ms()
    exchange.start(world.app)
    await settle()
    await settle()
    assert exchange.done
    assert world.clock.monotonic_ms() == now
    if event == "drain":
        assert exchange.status == (204 if live == "long-poll" else 200)
        assert exchange.ended
    assert not any(world.metrics.live_readers.values())
    assert not world.streams.watches.paths


@pytest.mark.parametrize("path", ["s", "forked"], ids=["plain", "with forks"])
def test_sse_ends_when_stream_is_deleted(path: str, caplog: pytest.LogCaptureFixture) -> None:
    """The reference server kept the response open forever, and then sent a second response head on it."""

    async def main() -> None:
        world = await start_node()
        await put(world, path, "one")
        if path == "forked":
            await put(world, "f", "", f"stream-forked-from: {stream_url(path)}")
        streams = [await sse(world, path), await sse(world, path, "now")]
        await delete(world, path)
        await settle()
        assert [stream.ended for stream in streams] == [True, True]
        assert sse_data(streams[0]) == "one"
        assert (await get(world, path, "offset=-1&live=sse")).status == (410 if path == "forked" else 404)
        assert world.metrics.live_readers["sse"] == 0

    simulate(main)
    assert [record for record in caplog.records if record.levelno > logging.INFO] == []


async def test_long_poll_returns_404_when_stream_is_deleted() -> None:
    """Another server dereferenced a null pointer when a stream was deleted during a read, and never responded."""
    world = await start_node()
    await put(world, "s", "one")
    polls = [await long_poll(world, "s") for _ in range(3)]
    await delete(world, "s")
    await settle()
    assert [poll.status for poll in polls] == [404, 404, 404]


@pytest.mark.parametrize(
    "expiry_header", ["stream-ttl: 10", "stream-expires-at: 2025-06-15T15:06:50Z"], ids=["ttl", "date"]
)
async def test_expiry_wakes_waiting_readers(expiry_header: str) -> None:
    """If expiry is checked only on the next request, waiting readers do not notice it until they time out."""
    world = await start_node(limits=replace(Limits(), long_poll_timeout_s=3000, sse_lifetime_s=3000))
    await put(world, "s", "one", expiry_header)
    poll = await long_poll(world, "s")
    stream = await sse(world, "s")
    tasks = world.services.background
    await asyncio.sleep(9.5)
    await tasks.expire_streams()
    assert not poll.done
    await asyncio.sleep(20)
    await tasks.expire_streams()
    await settle()
    is_renewed = "ttl" in expiry_header
    assert (poll.done, stream.done) == (not is_renewed, not is_renewed), (
        "live readers renew a TTL, but not a fixed expiry time"
    )
    for exchange in (poll, stream):
        exchange.disconnect()
        await exchange.finish()
    await asyncio.sleep(11)
    await tasks.expire_streams()
    assert (await get(world, "s")).status == 404


async def test_idle_readers_do_not_poll() -> None:
    """Another server polled ten times per second per SSE connection, so 1,000 idle ones used a full CPU core."""
    world = await start_node()
    await put(world, "s", "one")
    interceptor = ReadInterceptor(world)
    readers = [await sse(world, "s"), await long_poll(world, "s")]
    reads = interceptor.reads
    steps = world.metrics.replica_steps
    await asyncio.sleep(14)
    assert (interceptor.reads, world.metrics.replica_steps) == (reads, steps)
    for reader in readers:
        reader.disconnect()
        await reader.finish()


@pytest.mark.parametrize("content_type", ["application/json", "text/plain"])
async def test_each_sse_catch_up_page_has_control_event(content_type: str) -> None:
    """The reference server sent several arrays before one control event, and their concatenation is not valid JSON."""
    world = await start_node(limits=replace(Limits(), max_read_bytes=8))
    await send_request(world, f"PUT {stream_url('s')}\ncontent-type: {content_type}\n\n")
    offsets = []
    for number in range(10, 20):
        response = await send_request(world, f"POST {stream_url('s')}\ncontent-type: {content_type}\n\n{number}")
        offsets.append(response_offset(response))
    stream = await sse(world, "s")
    received = sse_events(stream)
    assert [kind for kind, _ in received] == ["data", "control"] * (len(received) // 2)
    assert len(received) > 4
    assert all(piece.count(b"event: data") == piece.count(b"event: control") == 1 for piece in stream.response_chunks)
    ends = [fields["streamNextOffset"] for kind, fields in received if kind == "control"]
    assert ends == [end for end in offsets if end in ends]
    assert [fields.get("upToDate", False) for kind, fields in received if kind == "control"] == [
        end == offsets[-1] for end in ends
    ]
    stream.disconnect()
    await stream.finish()


async def test_read_past_tail_returns_requested_offset() -> None:
    """The reference server responded to an offset past the tail with the tail, which moved the client backward."""
    world = await start_node()
    generation = response_offset(await put(world, "s", "one")).partition("_")[0]
    past_tail = f"{generation}_{4:016d}"
    for query in (f"offset={past_tail}", f"offset={past_tail}&live=long-poll"):
        response = await get(world, "s", query)
        assert (response_offset(response), response.body) == (past_tail, b"")
    stream = await sse(world, "s", past_tail)
    assert last_control_event(stream)["streamNextOffset"] == past_tail
    stream.disconnect()
    await stream.finish()


@pytest.mark.parametrize("position", [1, 2, 4, 5])
async def test_rejects_offset_inside_append(position: int) -> None:
    """Another server interpreted the bytes at a made-up offset as a frame length."""
    world = await start_node()
    generation = response_offset(await put(world, "s", "\x00\x00\x7f")).partition("_")[0]
    await post(world, "s", "two")
    for live in ("", "&live=long-poll", "&live=sse"):
        response: Exchange = await get(world, "s", f"offset={generation}_{position:016d}{live}")
        assert response.status == 400


@pytest.mark.loop("uvloop", timeout_s=10)
async def test_drain_ends_live_reads_with_resume_offset() -> None:
    """Another server dropped its readers on restart. Clients stop using SSE after three short connections in a row."""
    world = await start_node()
    tail = response_offset(await put(world, "s", "one")).encode()
    async with serving(world.app, Limits()) as server:
        poll = await server.connect()
        stream = await server.connect()
        for client, live in (poll, b"long-poll"), (stream, b"sse"):
            client.send(b"GET /v1/stream/s?offset=%s&live=%s HTTP/1.1\r\nhost: h\r\n\r\n" % (tail, live))
        await wait_until(lambda: sum(world.metrics.live_readers.values()) == 2)
        world.app.drain()
        assert await server.server.drain(5), "the drain had to abort connections"
        status, headers, _ = await poll.response()
        assert (status, headers["stream-next-offset"], headers["connection"]) == (204, tail.decode(), "close")
        status, _, body = await stream.response()
        assert (status, body.count(b'"%b"' % tail)) == (200, 2), "the first and last events must both carry the offset"
