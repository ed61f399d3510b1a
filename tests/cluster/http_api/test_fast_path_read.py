"""Reads on the fast path: the same responses as on the ASGI path, whether or not the read has to wait."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest

from durable_streams_cluster.api.interface import BadOffset, OffsetGone, OffsetSentinel, Page, ReadRejected
from durable_streams_cluster.common.errors import Overloaded, Unavailable
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import NotFound, SoftDeleted
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.cluster.http_server.harness import ManualClock, RawClient, World, serving, wait_until
from tests.support.http_stack import http_app
from tests.support.records import separate_records

pytestmark = pytest.mark.loop("uvloop", timeout_s=10)

PATH = "GET /v1/stream/s"
ReadResult = Page | ReadRejected | Exception


def page(*bodies: bytes, json: bool = False, closed: bool = False) -> Page:
    content_type = "application/json" if json else "text/plain"
    end = Offset(1, sum(map(len, bodies)))
    return Page("1-1", content_type, json, Offset(1, 0), end, separate_records(*bodies), True, closed, None, None, {})


class FakeStreamService:
    """A stream service that returns a preset result, either synchronously or after the test releases it."""

    def __init__(self) -> None:
        self.result: ReadResult = page(b"one", b"two")
        self.is_synchronous = True
        self.read_offsets: list[Offset | OffsetSentinel] = []
        self.release: asyncio.Event | None = None

    def read_nowait(
        self, path: str, at: Offset | OffsetSentinel, max_bytes: int | None = None
    ) -> Page | ReadRejected | None:
        if not self.is_synchronous:
            return None
        self.read_offsets.append(at)
        return self._return_or_raise()

    async def read(
        self, path: str, at: Offset | OffsetSentinel, max_bytes: int | None = None, **_: object
    ) -> Page | ReadRejected:
        self.read_offsets.append(at)
        if self.release is not None:
            await self.release.wait()
        return self._return_or_raise()

    def _return_or_raise(self) -> Page | ReadRejected:
        if isinstance(self.result, Exception):
            raise self.result
        return self.result


class FastPathWorld(World):
    streams: FakeStreamService
    metrics: Metrics


@contextlib.asynccontextmanager
async def serve_fast_path(origins: frozenset[bytes] | None = None) -> AsyncIterator[FastPathWorld]:
    """Serve an application that has cached the stream path. The first request to a path always uses ASGI."""
    streams = FakeStreamService()
    metrics = Metrics()
    app = http_app(cast("Any", streams), Limits(), ManualClock(), metrics)
    async with serving(app, Limits(), origins) as world:
        fast_path_world = cast("FastPathWorld", world)
        fast_path_world.streams = streams
        fast_path_world.metrics = metrics
        client = await world.connect()
        client.send(get())
        assert await client.status() == 200
        streams.read_offsets.clear()
        yield fast_path_world


def get(query: str = "?offset=-1", extra_headers: str = "") -> bytes:
    return f"{PATH}{query} HTTP/1.1\r\nhost: a\r\n{extra_headers}\r\n".encode()


async def round_trip(client: RawClient, request: bytes) -> tuple[int, dict[str, str], bytes]:
    client.send(request)
    status, headers, body = await client.response()
    headers.pop("date")
    return status, headers, body


QUERIES = ["?offset=-1", "?offset=now", "", f"?offset={Offset(1, 3)}", "?offset=-1&other=1", "?offset=wrong"]
RESULTS: list[ReadResult] = [
    page(b"one", b"two"),
    page(),
    page(b"1", b"[2]", json=True, closed=True),
    NotFound(),
    SoftDeleted(),
    BadOffset(),
    OffsetGone(Offset(1, 7)),
    Unavailable("no leader yet"),
    Overloaded(Limit.WRITES, "later"),
]


async def test_response_matches_asgi_path() -> None:
    async with serve_fast_path() as world:
        clients = [await world.connect() for _ in range(3)]
        for result in RESULTS:
            world.streams.result = result
            for query in QUERIES:
                for extra_headers in ("", f'if-none-match: "1-1:{Offset(1, 0)}:{Offset(1, 6)}"\r\n'):
                    request = get(query, extra_headers)
                    world.streams.is_synchronous = True
                    responses = [await round_trip(clients[0], request), await round_trip(clients[0], request)]
                    world.streams.is_synchronous = False
                    responses += [await round_trip(clients[1], request), await round_trip(clients[1], request)]
                    # A request with a delayed body uses the ASGI path.
                    clients[2].send(request[:-2] + b"content-length: 1\r\n\r\n")
                    await wait_until(lambda: bool(world.server.state.tasks))
                    responses.append(await round_trip(clients[2], b"x"))
                    assert responses == [responses[0]] * 5


@pytest.mark.parametrize("origins", [None, frozenset(), frozenset({b"http://localhost"})])
async def test_serialized_response_matches_the_general_one(origins: frozenset[bytes] | None) -> None:
    async with serve_fast_path(origins) as world:
        for world.streams.result in (page(b"one"), page(bytes(100_000), closed=True)):
            for extra_headers in ("origin: http://localhost\r\n", "cookie: a=b\r\n", "connection: close\r\n"):
                responses = []
                for world.streams.is_synchronous in (True, False):
                    responses.append(await round_trip(await world.connect(), get(extra_headers=extra_headers)))
                assert responses[0] == responses[1]


async def test_synchronous_read_needs_no_task_and_is_counted() -> None:
    async with serve_fast_path() as world:
        client = await world.connect()
        client.send(get())
        await wait_until(lambda: bool(world.streams.read_offsets))
        assert not world.server.state.tasks
        assert (await client.response())[2] == b"onetwo"
        assert world.metrics.http_requests["GET", 200] == 2


async def test_waiting_read_keeps_order_and_does_not_block_other_clients() -> None:
    async with serve_fast_path() as world:
        world.streams.is_synchronous = False
        world.streams.release = asyncio.Event()
        blocked = await world.connect()
        other = await world.connect()
        blocked.send(get())
        await wait_until(lambda: bool(world.streams.read_offsets))
        blocked.send(get("?offset=now"))
        world.streams.is_synchronous = True
        assert (await round_trip(other, get()))[0] == 200
        world.streams.release.set()
        assert [(await blocked.response())[1].get("etag") is None for _ in range(2)] == [False, True]


async def test_drops_response_to_disconnected_client() -> None:
    async with serve_fast_path() as world:
        world.streams.is_synchronous = False
        world.streams.release = asyncio.Event()
        client = await world.connect()
        client.send(get())
        await wait_until(lambda: bool(world.streams.read_offsets))
        before = len(world.connections)
        client.writer.transport.abort()
        await wait_until(lambda: len(world.connections) < before)
        world.streams.release.set()
        assert (await round_trip(await world.connect(), get("?offset=now")))[0] == 200


@pytest.mark.parametrize("synchronous", [True, False])
@pytest.mark.parametrize("sent_id", ["from-proxy.7", "a b", "x" * 129, ""])
async def test_unexpected_error_returns_500_and_logs_request_id(
    synchronous: bool, sent_id: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.ERROR)
    async with serve_fast_path() as world:
        world.streams.is_synchronous = synchronous
        world.streams.result = RuntimeError("a bug")
        client = await world.connect()
        client.send(get(extra_headers=f"x-request-id: {sent_id}\r\n" if sent_id else ""))
        status, headers, _ = await client.response()
        assert status == 500
        request_id = headers["x-request-id"]
    (record,) = (record for record in caplog.records if record.getMessage() == "HTTP request failed")
    expected = {"request_id": request_id, "method": "GET", "path": "/v1/stream/s"}
    assert record.fields == expected  # type: ignore[attr-defined]
    assert request_id == sent_id if sent_id == "from-proxy.7" else len(request_id) == 16
