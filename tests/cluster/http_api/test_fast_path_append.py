"""Appends on the fast path: the same responses as on the ASGI path, in request order."""

import contextlib
import logging
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.common.errors import ClusterError, OutcomeUnknown, Overloaded
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.common.path_cache import MAX_CACHED_PATH_LENGTH
from durable_streams_cluster.http_server.connection import MAX_AWAITED_BODY_BYTES
from durable_streams_cluster.streams.commands import Append
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Appended, NotFound, Outcome
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.cluster.http_server.harness import ManualClock, RawClient, World, serving, wait_until
from tests.support.http_stack import http_app

pytestmark = pytest.mark.loop("uvloop", timeout_s=10)


class FakeStreamService:
    """A stream service whose appends stay pending until the test completes them."""

    def __init__(self) -> None:
        self.pending: list[tuple[Append, WriteFuture]] = []
        self.error: Exception | None = None

    def submit(self, command: Append) -> WriteFuture:
        if self.error is not None:
            raise self.error
        self.pending.append((command, WriteFuture()))
        return self.pending[-1][1]

    def read_nowait(self, path: str, at: Any, max_bytes: int | None = None) -> None:
        """Never serve a read synchronously."""

    async def head(self, path: str) -> NotFound:
        return NotFound()

    def complete(self, outcome: Outcome | None = None) -> None:
        """Complete the oldest pending append."""
        _, future = self.pending.pop(0)
        future.set_result(outcome or Appended(Offset(1, 5), closed=False))


class FastPathWorld(World):
    streams: FakeStreamService
    metrics: Metrics


@contextlib.asynccontextmanager
async def serve_fast_path(origins: frozenset[bytes] | None = None) -> AsyncIterator[FastPathWorld]:
    """Serve an application that has answered one append, on a connection that stays open."""
    streams = FakeStreamService()
    metrics = Metrics()
    app = http_app(cast("Any", streams), Limits(), ManualClock(), metrics)
    async with serving(app, Limits(), origins) as world:
        fast_path_world = cast("FastPathWorld", world)
        fast_path_world.streams = streams
        fast_path_world.metrics = metrics
        client = await world.connect()
        client.send(post(b"first"))
        await wait_until(lambda: bool(streams.pending))
        streams.complete()
        assert await client.status() == 204
        yield fast_path_world


def post(body: bytes, extra_headers: bytes = b"") -> bytes:
    head = b"POST /v1/stream/s HTTP/1.1\r\nhost: a\r\ncontent-type: text/plain\r\n"
    return head + extra_headers + b"content-length: %d\r\n\r\n%s" % (len(body), body)


async def start_append(world: FastPathWorld, request: bytes) -> RawClient:
    """Send an append on a new connection and return the client once the append is pending."""
    client = await world.connect()
    client.send(request)
    await wait_until(lambda: bool(world.streams.pending))
    return client


async def test_small_append_needs_no_task_and_is_counted() -> None:
    async with serve_fast_path() as world:
        client = await start_append(world, post(b"hello"))
        assert not world.server.state.tasks
        assert world.streams.pending[0][0] == Append("s", "text/plain", b"hello", False, None, None)
        world.streams.complete(Appended(Offset(3, 7), closed=True))
        status, headers, body = await client.response()
        assert (status, body) == (204, b"")
        assert headers["stream-next-offset"] == f"{3:016d}_{7:016d}"
        assert headers["stream-closed"] == "true"
        assert headers["access-control-allow-origin"] == "*"
        assert (world.metrics.appends, world.metrics.append_bytes) == (2, len(b"firsthello"))
        assert world.metrics.http_requests["POST", 204] == 2


async def test_rejects_compressed_transfer_coding() -> None:
    async with serve_fast_path() as world:
        client = await world.connect()
        head = post(b"").replace(b"content-length: 0", b"transfer-encoding: gzip, chunked")
        client.send(head + b"1\r\nx\r\n0\r\n\r\n")
        assert (await client.status(), world.streams.pending) == (415, [])


async def test_response_matches_asgi_path() -> None:
    for extra_headers in (
        b"",
        b"connection: close\r\n",
        b"if-match: %016d_%016d\r\n" % (1, 4),
        b"origin: http://localhost\r\n",
    ):
        for origins in (None, frozenset({b"http://localhost"})):
            for outcome in (Appended(Offset(1, 5), False), Appended(Offset(1, 5), False, 2, 3)):
                await assert_paths_agree(extra_headers, origins, outcome)


async def assert_paths_agree(extra_headers: bytes, origins: frozenset[bytes] | None, outcome: Appended) -> None:
    async with serve_fast_path(origins) as world:
        responses = []
        for repeated_headers in (b"", b"via: a\r\nvia: b\r\n"):
            client = await start_append(world, post(b"x", extra_headers + repeated_headers))
            assert bool(world.server.state.tasks) == bool(repeated_headers)
            world.streams.complete(outcome)
            responses.append(await client.response())
        assert responses[0] == responses[1]


async def test_pipelined_responses_keep_request_order() -> None:
    async with serve_fast_path() as world:
        client = await world.connect()
        missing = b"GET /v1/nothing HTTP/1.1\r\nhost: a\r\n\r\n"
        client.send(post(b"1") + post(b"2") + missing + post(b"3"))
        for _ in range(3):
            await wait_until(lambda: bool(world.streams.pending))
            assert len(world.streams.pending) == 1
            world.streams.complete()
        assert [await client.status() for _ in range(4)] == [204, 204, 404, 204]


async def test_pipelined_appends_need_no_tasks() -> None:
    async with serve_fast_path() as world:
        client = await world.connect()
        client.send(b"".join(post(b"%d" % number) for number in range(5)))
        for number in range(5):
            await wait_until(lambda: bool(world.streams.pending))
            assert not world.server.state.tasks
            assert world.streams.pending[0][0].body == b"%d" % number
            world.streams.complete()
        assert [await client.status() for _ in range(5)] == [204] * 5


async def test_uncached_path_needs_no_task() -> None:
    async with serve_fast_path() as world:
        for path in ("new", "p" * MAX_CACHED_PATH_LENGTH):
            await start_append(world, post(b"x").replace(b"/s ", b"/%s " % path.encode()))
            assert not world.server.state.tasks
            assert world.streams.pending.pop()[0].path == path


async def test_small_body_in_later_reads_needs_no_task() -> None:
    async with serve_fast_path() as world:
        (connection,) = world.connections
        for data in (post(b"abc")[:-3], b"a", b"b", b"c"):
            connection.data_received(data)
        assert not world.server.state.tasks
        assert world.streams.pending[0][0].body == b"abc"


async def test_late_body_moves_to_asgi_path_at_next_sweep() -> None:
    async with serve_fast_path() as world:
        (connection,) = world.connections
        (client,) = world.clients
        connection.data_received(post(b"abc")[:-1])
        world.advance_time(1)
        assert world.server.state.tasks
        client.send(b"c")
        await wait_until(lambda: bool(world.streams.pending))
        assert [command.body for command, _ in world.streams.pending] == [b"abc"]
        world.streams.complete()
        assert await client.status() == 204


async def test_large_or_unrequested_body_is_not_awaited() -> None:
    for request in (post(b"x" * (MAX_AWAITED_BODY_BYTES + 1)), post(b"x", b"expect: 100-continue\r\n")):
        async with serve_fast_path() as world:
            world.connections[0].data_received(request[:-1])
            assert world.server.state.tasks


async def test_trailers_are_not_headers_of_any_request() -> None:
    async with serve_fast_path() as world:
        head = post(b"").replace(b"content-length: 0", b"transfer-encoding: chunked")
        world.clients[0].send(head + b"1\r\nx\r\n0\r\nstream-closed: true\r\n\r\n" + post(b"x"))
        for _ in range(2):
            await wait_until(lambda: bool(world.streams.pending))
            assert world.streams.pending[0][0] == Append("s", "text/plain", b"x", False, None, None)
            world.streams.complete()


async def test_rejection_is_sent_after_coalesced_response() -> None:
    async with serve_fast_path() as world:
        client = await start_append(world, post(b"1"))
        (connection,) = (candidate for candidate in world.connections if candidate.is_busy)
        world.streams.complete()
        assert not connection.is_busy
        connection.data_received(b"nonsense\r\n\r\n")  # In the same event loop iteration as the response.
        assert [await client.status() for _ in range(2)] == [204, 400]


async def test_coalesced_response_is_flushed_before_close() -> None:
    async with serve_fast_path() as world:
        client = await start_append(world, post(b"1"))
        (connection,) = (candidate for candidate in world.connections if candidate.is_busy)
        world.streams.complete()
        assert not connection.is_busy
        connection.shutdown()
        assert (await client.read_until_closed()).startswith(b"HTTP/1.1 204")


async def test_stalled_client_uses_asgi_path_and_gets_backpressure() -> None:
    async with serve_fast_path() as world:
        client = await world.connect_and_wait()
        (connection,) = (candidate for candidate in world.connections if candidate.active_exchange is None)
        connection.pause_writing()  # As the transport does when the client stops reading.
        client.send(post(b"1"))
        await wait_until(lambda: bool(world.server.state.tasks))
        client.send(post(b"2"))
        await wait_until(lambda: connection.flow.read_paused)
        assert not world.streams.pending, "no append may start until the client reads again"
        connection.resume_writing()
        for _ in range(2):
            await wait_until(lambda: bool(world.streams.pending))
            world.streams.complete()
        assert [await client.status() for _ in range(2)] == [204, 204]


async def test_last_response_has_connection_close() -> None:
    async with serve_fast_path() as world:
        client = await start_append(world, post(b"1", b"connection: close\r\n"))
        world.streams.complete()
        assert (await client.response())[1]["connection"] == "close"
        assert await client.read_until_closed() == b""


async def test_drops_response_to_disconnected_client() -> None:
    async with serve_fast_path() as world:
        client = await world.connect_and_wait()
        client.send(post(b"1"))
        await wait_until(lambda: bool(world.streams.pending))
        before = world.server.connections
        client.writer.transport.abort()
        await wait_until(lambda: world.server.connections < before)
        world.streams.complete()
        other = await start_append(world, post(b"2"))
        world.streams.complete()
        assert await other.status() == 204


@pytest.mark.parametrize("synchronous", [True, False])
@pytest.mark.parametrize(
    ("error", "status"),
    [(Overloaded(Limit.WRITE_QUEUE), 429), (OutcomeUnknown("leader lost"), 409), (RuntimeError("a bug"), 500)],
)
async def test_maps_failure_to_status(
    error: Exception, status: int, synchronous: bool, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.ERROR)
    async with serve_fast_path() as world:
        client = await world.connect()
        if synchronous:
            world.streams.error = error
            client.send(post(b"1"))
        else:
            client.send(post(b"1"))
            await wait_until(lambda: bool(world.streams.pending))
            world.streams.pending.pop()[1].set_result(error)
        assert await client.status() == status
    assert bool(caplog.records) == (not isinstance(error, ClusterError))


@pytest.mark.parametrize(
    ("extra_headers", "status"),
    [(b"producer-id: p\r\n", 400), (b"content-type: text/plain\r\n", 400), (b"stream-seq: \r\n", 400)],
)
async def test_rejects_invalid_headers(extra_headers: bytes, status: int) -> None:
    async with serve_fast_path() as world:
        client = await world.connect()
        client.send(post(b"1", extra_headers))
        actual_status, _, body = await client.response()
        assert actual_status == status
        assert b'"code":"bad_request"' in body
        assert not world.streams.pending
