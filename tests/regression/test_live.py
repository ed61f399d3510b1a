"""Live reads: no wakeup is lost between reading and waiting, and the end of a stream ends its readers."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest

from durable_streams_cluster.common.limits import Limits
from tests.cluster.http_server.harness import run, serving, until
from tests.regression.http_helpers import (
    ask,
    begin,
    close,
    control,
    data,
    delete,
    events,
    get,
    long_poll,
    offset,
    post,
    put,
    said,
    sse,
    target,
)
from tests.support import asgi
from tests.support.asgi import Exchange
from tests.support.virtual_time_node import World, background_tasks, settle, simulate, started

Act = Callable[[], Awaitable[Any]]


class Between:
    """A proxy for the stream service that counts reads, and runs an action just before or after the first one."""

    def __init__(self, world: World, act: Act | None = None, *, before: bool = False) -> None:
        self._streams: Any = world.streams
        self._act, self._before = act, before
        self.reads = 0
        world.app.live._streams = self  # type: ignore[assignment]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._streams, name)

    async def read(self, path: str, at: Any, max_bytes: int | None = None, *, linearizable: bool = True) -> Any:
        self.reads += 1
        act, self._act = self._act, None
        if act is not None and self._before:
            await act()
        found = await self._streams.read(path, at, max_bytes, linearizable=linearizable)
        if act is not None and not self._before:
            await act()
        return found


async def recreated(world: World) -> None:
    await delete(world, "s")
    await put(world, "s", "other")


@pytest.mark.parametrize("live", ["long-poll", "sse"])
@pytest.mark.parametrize("before", [False, True], ids=["after the read", "before the read"])
@pytest.mark.parametrize("event", ["append", "append and close", "close", "delete", "recreate"])
def test_no_wake_is_lost_between_read_and_wait(event: str, before: bool, live: str) -> None:
    """A plugin registered the waiter after reading, so an append between the two was delivered 30 s late."""

    async def main() -> None:
        world = await started()
        tail = offset(await put(world, "s", "one"))
        acts: dict[str, Act] = {
            "append": lambda: post(world, "s", "two"),
            "append and close": lambda: post(world, "s", "two", "stream-closed: true"),
            "close": lambda: close(world, "s"),
            "delete": lambda: delete(world, "s"),
            "recreate": lambda: recreated(world),
        }
        Between(world, acts[event], before=before)
        now = world.clock.steady_ms()
        exchange = await begin(world, f"GET {target('s')}?offset={tail}&live={live}")
        assert world.clock.steady_ms() == now, "the read must not wait"
        if live == "long-poll":
            assert (
                said(exchange)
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
        assert data(exchange) == ("two" if "append" in event else "")
        assert exchange.done is (event != "append")
        assert control(exchange).get("streamClosed", False) is ("close" in event)
        exchange.leave()
        await exchange.finish()

    simulate(main)


@pytest.mark.parametrize("live", ["long-poll", "sse"])
@pytest.mark.parametrize("before", [False, True], ids=["after the read", "before the read"])
@pytest.mark.parametrize("event", ["drain", "leave"])
def test_no_end_is_lost_between_read_and_wait(event: str, before: bool, live: str) -> None:
    """The same race exists for events that do not change the stream: a drain, or a client disconnect."""

    async def main() -> None:
        world = await started()
        tail = offset(await put(world, "s", "one"))
        exchange = asgi.parse(f"GET {target('s')}?offset={tail}&live={live}")

        async def act() -> None:
            world.app.drain() if event == "drain" else exchange.leave()
            await settle()

        Between(world, act, before=before)
        now = world.clock.steady_ms()
        exchange.begin(world.app)
        await settle()
        await settle()
        assert exchange.done
        assert world.clock.steady_ms() == now
        if event == "drain":
            assert exchange.status == (204 if live == "long-poll" else 200)
            assert exchange.ended
        assert world.metrics.live_readers == {"long-poll": 0, "sse": 0}
        assert not world.driver.group.notifier._waiting

    simulate(main)


@pytest.mark.parametrize("path", ["s", "forked"], ids=["plain", "with forks"])
def test_sse_on_a_deleted_stream_ends(path: str, caplog: pytest.LogCaptureFixture) -> None:
    """The reference server kept the response open forever, and then sent a second response head on it."""

    async def main() -> None:
        world = await started()
        await put(world, path, "one")
        if path == "forked":
            await put(world, "f", "", f"stream-forked-from: {target(path)}")
        streams = [await sse(world, path), await sse(world, path, "now")]
        await delete(world, path)
        await settle()
        assert [stream.ended for stream in streams] == [True, True]
        assert data(streams[0]) == "one"
        assert (await get(world, path, "offset=-1&live=sse")).status == (410 if path == "forked" else 404)
        assert world.metrics.live_readers["sse"] == 0

    simulate(main)
    assert [record for record in caplog.records if record.levelno > logging.INFO] == []


def test_a_long_poll_on_a_deleted_stream_is_answered() -> None:
    """A plugin dereferenced a null pointer when a stream was deleted during a read, and never responded."""

    async def main() -> None:
        world = await started()
        await put(world, "s", "one")
        polls = [await long_poll(world, "s") for _ in range(3)]
        await delete(world, "s")
        await settle()
        assert [poll.status for poll in polls] == [404, 404, 404]

    simulate(main)


@pytest.mark.parametrize(
    "expiry_header", ["stream-ttl: 10", "stream-expires-at: 2025-06-15T15:06:50Z"], ids=["ttl", "date"]
)
def test_the_end_of_a_streams_time_reaches_who_waits(expiry_header: str) -> None:
    """If expiry is checked only on the next request, waiting readers do not notice it until they time out."""

    async def main() -> None:
        world = await started(limits=replace(Limits(), long_poll_timeout_s=3000, sse_lifetime_s=3000))
        await put(world, "s", "one", expiry_header)
        poll, stream = await long_poll(world, "s"), await sse(world, "s")
        jobs = background_tasks(world)
        await asyncio.sleep(9.5)
        await jobs.expire()
        assert not poll.done
        await asyncio.sleep(20)
        await jobs.expire()
        await settle()
        kept = "ttl" in expiry_header
        assert (poll.done, stream.done) == (not kept, not kept), "live readers renew a TTL, but not a fixed expiry time"
        for exchange in (poll, stream):
            exchange.leave()
            await exchange.finish()
        await asyncio.sleep(11)
        await jobs.expire()
        assert (await get(world, "s")).status == 404

    simulate(main)


def test_idle_readers_poll_nothing() -> None:
    """A plugin polled ten times per second for each SSE connection, so a thousand idle ones used a full CPU core."""

    async def main() -> None:
        world = await started()
        await put(world, "s", "one")
        between = Between(world)
        readers = [await sse(world, "s"), await long_poll(world, "s")]
        before, turns = between.reads, world.metrics.turns
        await asyncio.sleep(14)
        assert (between.reads, world.metrics.turns) == (before, turns)
        for reader in readers:
            reader.leave()
            await reader.finish()

    simulate(main)


@pytest.mark.parametrize("content_type", ["application/json", "text/plain"])
def test_each_page_of_an_sse_catch_up_has_its_own_control_event(content_type: str) -> None:
    """The reference server sent several arrays before one control event, and their concatenation is not valid JSON."""

    async def main() -> None:
        world = await started(limits=replace(Limits(), max_read_bytes=8))
        await ask(world, f"PUT {target('s')}\ncontent-type: {content_type}\n\n")
        offsets = []
        for number in range(10, 20):
            answer = await ask(world, f"POST {target('s')}\ncontent-type: {content_type}\n\n{number}")
            offsets.append(offset(answer))
        stream = await sse(world, "s")
        found = events(stream)
        assert [kind for kind, _ in found] == ["data", "control"] * (len(found) // 2)
        assert len(found) > 4
        assert all(piece.count(b"event: data") == piece.count(b"event: control") == 1 for piece in stream.pieces)
        ends = [fields["streamNextOffset"] for kind, fields in found if kind == "control"]
        assert ends == [end for end in offsets if end in ends]
        assert [fields.get("upToDate", False) for kind, fields in found if kind == "control"] == [
            end == offsets[-1] for end in ends
        ]
        stream.leave()
        await stream.finish()

    simulate(main)


def test_a_read_is_answered_with_the_offset_it_asked_for() -> None:
    """The reference server responded to an offset past the tail with the tail, which moved the client backward."""

    async def main() -> None:
        world = await started()
        generation = offset(await put(world, "s", "one")).partition("_")[0]
        beyond = f"{generation}_{4:016d}"
        for query in (f"offset={beyond}", f"offset={beyond}&live=long-poll"):
            answer = await get(world, "s", query)
            assert (offset(answer), answer.body) == (beyond, b"")
        stream = await sse(world, "s", beyond)
        assert control(stream)["streamNextOffset"] == beyond
        stream.leave()
        await stream.finish()

    simulate(main)


@pytest.mark.parametrize("position", [1, 2, 4, 5])
def test_an_offset_inside_an_append_is_no_place_to_read_from(position: int) -> None:
    """A plugin interpreted the bytes at a made-up offset as a frame length."""

    async def main() -> None:
        world = await started()
        generation = offset(await put(world, "s", "\x00\x00\x7f")).partition("_")[0]
        await post(world, "s", "two")
        for live in ("", "&live=long-poll", "&live=sse"):
            answer: Exchange = await get(world, "s", f"offset={generation}_{position:016d}{live}")
            assert answer.status == 400

    simulate(main)


@run
async def test_a_drain_ends_live_reads_with_their_offset() -> None:
    """Another server cut off its readers. After three short SSE connections in a row, clients stop using SSE."""
    world = await started()
    tail = offset(await put(world, "s", "one")).encode()
    async with serving(world.app, Limits()) as server:
        poll, stream = await server.connect(), await server.connect()
        for client, live in (poll, b"long-poll"), (stream, b"sse"):
            client.send(b"GET /v1/stream/s?offset=%s&live=%s HTTP/1.1\r\nhost: h\r\n\r\n" % (tail, live))
        await until(lambda: sum(world.metrics.live_readers.values()) == 2)
        world.app.drain()
        assert await server.server.drain(5), "the drain had to abort connections"
        status, headers, _ = await poll.response()
        assert (status, headers["stream-next-offset"], headers["connection"]) == (204, tail.decode(), "close")
        status, _, body = await stream.response()
        assert (status, body.count(tail)) == (200, 2), "the first and last events must both carry the offset"
