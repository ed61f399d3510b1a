"""Request tracing: one span per request on both the fast path and the ASGI path, in the caller's trace."""

import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import Any, cast

from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF
from opentelemetry.trace import SpanKind

from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.http_api.tracing import Traced
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.cluster.http_api.test_fast_path_append import Streams, post
from tests.cluster.http_server.harness import Client, Clock, World, run, serving, until
from tests.support.http_stack import http_app
from tests.support.spans import Kept, attributes

PARENT = f"traceparent: 00-{7:032x}-{9:016x}-01\r\n".encode()
ROUTE = "/v1/stream/{path}"


@contextlib.asynccontextmanager
async def served(kept: Kept) -> AsyncIterator[tuple[World, Streams, Client]]:
    streams = Streams()
    app = http_app(cast("Any", streams), Limits(), Clock(), Metrics())
    async with serving(Traced(app, kept.traces), Limits()) as world:
        yield world, streams, await world.connect()


async def append(streams: Streams, client: Client, more: bytes = b"") -> None:
    client.send(post(b"x", more))
    await until(lambda: bool(streams.waiting))
    streams.answer()
    assert await client.status() == 204


@run
async def test_both_ways_of_an_append_are_one_span_each() -> None:
    kept = Kept()
    async with served(kept) as (world, streams, client):
        await append(streams, client)
        assert world.server.state.total_requests == 1
        await append(streams, client, PARENT)  # The stream path is cached now, so this uses the fast path.
    assert kept.names == [f"POST {ROUTE}"] * 2
    first, second = kept.all
    assert first.parent is None
    assert second.parent is not None
    assert second.parent.span_id == 9
    for span in kept.all:
        assert span.kind is SpanKind.SERVER
        assert attributes(span) == {
            "http.request.method": "POST",
            "http.response.status_code": 204,
            "http.route": ROUTE,
            "url.path": "/v1/stream/s",
            "url.scheme": "http",
        }


@run
async def test_a_trace_that_is_not_kept_changes_nothing() -> None:
    kept = Kept(ALWAYS_OFF)
    async with served(kept) as (_, streams, client):
        await append(streams, client)
        await append(streams, client)
    assert not kept.all


@run
async def test_a_mistake_is_in_the_span_and_a_query_is_not() -> None:
    kept = Kept()
    async with served(kept) as (world, streams, client):
        await append(streams, client)
        streams.refuses = RuntimeError("a bug")
        for path in (b"/s?token=hidden HTTP", b"/new?token=hidden HTTP"):  # The fast path, then the ASGI path.
            other = await world.connect()
            other.send(post(b"x").replace(b"/s HTTP", path))
            assert await other.status() == 500
    failed = kept.all[1:]
    assert [attributes(span)["error.type"] for span in failed] == ["500", "500"]
    assert [event.name for span in failed for event in span.events] == ["exception", "exception"]
    assert "hidden" not in _text(kept.all)


def _text(spans: Sequence[ReadableSpan]) -> str:
    return "".join(span.to_json() for span in spans)
