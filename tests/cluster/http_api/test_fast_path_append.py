"""Appends on the fast path: the same responses as on the ASGI path, in request order."""

import contextlib
import logging
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest

from durable_streams_cluster.api.future import Answer
from durable_streams_cluster.common.errors import ClusterError, OutcomeUnknown, Overloaded
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.streams.commands import Append
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Appended, NotFound, Outcome
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.cluster.http_server.harness import Client, Clock, World, run, serving, until
from tests.support.http_stack import http_app


class Streams:
    """A stream service whose appends stay pending until the test completes them."""

    def __init__(self) -> None:
        self.waiting: list[tuple[Append, Answer]] = []
        self.refuses: Exception | None = None

    def append(self, command: Append) -> Answer:
        if self.refuses is not None:
            raise self.refuses
        self.waiting.append((command, Answer()))
        return self.waiting[-1][1]

    def read_now(self, path: str, at: Any, max_bytes: int | None = None) -> None:
        """Never serve a read synchronously."""

    async def head(self, path: str) -> NotFound:
        return NotFound()

    def answer(self, outcome: Outcome | None = None) -> None:
        """Complete the oldest pending append."""
        _, answer = self.waiting.pop(0)
        answer.tell(outcome or Appended(Offset(1, 5), closed=False))


class Served(World):
    streams: Streams
    metrics: Metrics


@contextlib.asynccontextmanager
async def served(origins: frozenset[bytes] | None = None) -> AsyncIterator[Served]:
    """Serve an application that has cached the stream path. The first request to a path always uses ASGI."""
    streams, metrics = Streams(), Metrics()
    app = http_app(cast("Any", streams), Limits(), Clock(), metrics)
    async with serving(app, Limits(), origins) as world:
        found = cast("Served", world)
        found.streams, found.metrics = streams, metrics
        client = await world.connect()
        client.send(post(b"first"))
        await until(lambda: bool(streams.waiting))
        assert world.server.state.tasks
        streams.answer()
        assert await client.status() == 204
        yield found


def post(body: bytes, more: bytes = b"") -> bytes:
    head = b"POST /v1/stream/s HTTP/1.1\r\nhost: a\r\ncontent-type: text/plain\r\n"
    return head + more + b"content-length: %d\r\n\r\n%s" % (len(body), body)


async def begun(world: Served, request: bytes) -> Client:
    """Send an append on a new connection and return the client once the append is pending."""
    client = await world.connect()
    client.send(request)
    await until(lambda: bool(world.streams.waiting))
    return client


@run
async def test_a_small_append_has_no_task_and_is_counted() -> None:
    async with served() as world:
        client = await begun(world, post(b"hello"))
        assert not world.server.state.tasks
        assert world.streams.waiting[0][0] == Append("s", "text/plain", b"hello", False, None, None)
        world.streams.answer(Appended(Offset(3, 7), closed=True))
        status, headers, body = await client.response()
        assert (status, body) == (204, b"")
        assert headers["stream-next-offset"] == f"{3:016d}_{7:016d}"
        assert headers["stream-closed"] == "true"
        assert headers["access-control-allow-origin"] == "*"
        assert (world.metrics.appends, world.metrics.append_bytes) == (2, len(b"firsthello"))
        assert world.metrics.http_requests["POST", 204] == 2


@run
async def test_the_answer_is_that_of_the_long_way() -> None:
    for more in (b"", b"connection: close\r\n", b"if-match: %016d_%016d\r\n" % (1, 4), b"origin: https://a\r\n"):
        for origins in (None, frozenset({b"https://a"})):
            await both_ways_agree(post(b"x", more), origins)


async def both_ways_agree(request: bytes, origins: frozenset[bytes] | None) -> None:
    async with served(origins) as world:
        whole, late = await world.connect(), await world.connect()
        late.send(request[:-1])
        await until(lambda: bool(world.server.state.tasks))
        answers = []
        for client, rest in ((whole, request), (late, b"x")):
            client.send(rest)
            await until(lambda: bool(world.streams.waiting))
            world.streams.answer()
            answers.append(await client.response())
        assert answers[0] == answers[1]


@run
async def test_pipelined_requests_are_answered_in_their_order() -> None:
    async with served() as world:
        client = await world.connect()
        missing = b"GET /v1/nothing HTTP/1.1\r\nhost: a\r\n\r\n"
        client.send(post(b"1") + post(b"2") + missing + post(b"3"))
        for _ in range(3):
            await until(lambda: bool(world.streams.waiting))
            assert len(world.streams.waiting) == 1
            world.streams.answer()
        assert [await client.status() for _ in range(4)] == [204, 204, 404, 204]


@run
async def test_pipelined_appends_have_no_tasks_either() -> None:
    async with served() as world:
        client = await world.connect()
        client.send(b"".join(post(b"%d" % number) for number in range(5)) + post(b"last")[:-1])
        for number in range(5):
            await until(lambda: bool(world.streams.waiting))
            assert not world.server.state.tasks
            assert world.streams.waiting[0][0].body == b"%d" % number
            world.streams.answer()
        assert [await client.status() for _ in range(5)] == [204] * 5
        await until(lambda: bool(world.server.state.tasks))  # The last body is incomplete, so it uses ASGI.
        client.send(b"t")
        await until(lambda: bool(world.streams.waiting))
        assert world.streams.waiting[0][0].body == b"last"
        world.streams.answer()
        assert await client.status() == 204


@run
async def test_what_is_refused_behind_an_append_comes_behind_its_answer() -> None:
    async with served() as world:
        client = await begun(world, post(b"1"))
        (connection,) = (each for each in world.connections if each.busy)
        world.streams.answer()
        assert not connection.busy
        connection.data_received(b"nonsense\r\n\r\n")  # In the same event loop iteration as the response.
        assert [await client.status() for _ in range(2)] == [204, 400]


@run
async def test_an_answer_leaves_before_its_connection_is_closed() -> None:
    async with served() as world:
        client = await begun(world, post(b"1"))
        (connection,) = (each for each in world.connections if each.busy)
        world.streams.answer()
        assert not connection.busy
        connection.shutdown()
        assert (await client.ended()).startswith(b"HTTP/1.1 204")


@run
async def test_who_takes_no_answers_waits_the_long_way_and_is_not_read_from() -> None:
    async with served() as world:
        client = await world.accepted()
        (connection,) = (each for each in world.connections if each.cycle is None)
        connection.pause_writing()  # As the transport does when the client stops reading.
        client.send(post(b"1"))
        await until(lambda: bool(world.streams.waiting))
        assert world.server.state.tasks
        world.streams.answer()
        client.send(post(b"2"))
        await until(lambda: connection.flow.read_paused)
        assert not world.streams.waiting, "the second append must wait for the first response"
        connection.resume_writing()
        await until(lambda: bool(world.streams.waiting))
        world.streams.answer()
        assert [await client.status() for _ in range(2)] == [204, 204]


@run
async def test_the_last_answer_of_a_connection_says_so() -> None:
    async with served() as world:
        client = await begun(world, post(b"1", b"connection: close\r\n"))
        world.streams.answer()
        assert (await client.response())[1]["connection"] == "close"
        assert await client.ended() == b""


@run
async def test_a_client_that_left_is_not_answered() -> None:
    async with served() as world:
        client = await world.accepted()
        client.send(post(b"1"))
        await until(lambda: bool(world.streams.waiting))
        before = world.server.connections
        client.writer.transport.abort()
        await until(lambda: world.server.connections < before)
        world.streams.answer()
        other = await begun(world, post(b"2"))
        world.streams.answer()
        assert await other.status() == 204


@pytest.mark.parametrize("synchronous", [True, False])
@pytest.mark.parametrize(
    ("error", "status"),
    [(Overloaded("overloaded"), 429), (OutcomeUnknown("leader lost"), 409), (RuntimeError("a bug"), 500)],
)
def test_maps_failure_to_status(
    error: Exception, status: int, synchronous: bool, caplog: pytest.LogCaptureFixture
) -> None:
    @run
    async def test() -> None:
        async with served() as world:
            client = await world.connect()
            if synchronous:
                world.streams.refuses = error
                client.send(post(b"1"))
            else:
                client.send(post(b"1"))
                await until(lambda: bool(world.streams.waiting))
                world.streams.waiting.pop()[1].tell(error)
            assert await client.status() == status

    with caplog.at_level(logging.ERROR):
        test()
    assert bool(caplog.records) == (not isinstance(error, ClusterError))


@pytest.mark.parametrize(
    ("extra_headers", "status"),
    [(b"producer-id: p\r\n", 400), (b"content-type: text/plain\r\n", 400), (b"stream-seq: \r\n", 400)],
)
def test_rejects_invalid_headers(extra_headers: bytes, status: int) -> None:
    @run
    async def test() -> None:
        async with served() as world:
            client = await world.connect()
            client.send(post(b"1", extra_headers))
            actual_status, _, body = await client.response()
            assert actual_status == status
            assert b'"code":"bad_request"' in body
            assert not world.streams.waiting

    test()
