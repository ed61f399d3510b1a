"""Request tracing: one span per request on both the fast path and the ASGI path, in the caller's trace."""

import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import Any, cast

import pytest
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF
from opentelemetry.trace import SpanKind

from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.http_api.tracing import TracedApp
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.cluster.http_api.test_fast_path_append import FakeStreamService, post
from tests.cluster.http_server.harness import ManualClock, RawClient, World, serving, wait_until
from tests.support.http_stack import http_app
from tests.support.spans import SpanRecorder, attributes

pytestmark = pytest.mark.loop("uvloop", timeout_s=10)

PARENT = f"traceparent: 00-{7:032x}-{9:016x}-01\r\n".encode()
ROUTE = "/v1/stream/{path}"


@contextlib.asynccontextmanager
async def serve_traced(recorder: SpanRecorder) -> AsyncIterator[tuple[World, FakeStreamService, RawClient]]:
    streams = FakeStreamService()
    app = http_app(cast("Any", streams), Limits(), ManualClock(), Metrics())
    async with serving(TracedApp(app, recorder.span_factory), Limits()) as world:
        yield world, streams, await world.connect()


async def append(streams: FakeStreamService, client: RawClient, extra_headers: bytes = b"") -> None:
    client.send(post(b"x", extra_headers))
    await wait_until(lambda: bool(streams.pending))
    streams.complete()
    assert await client.status() == 204


async def test_append_has_one_span_on_both_paths() -> None:
    recorder = SpanRecorder()
    async with serve_traced(recorder) as (world, streams, client):
        await append(streams, client)
        assert world.server.state.total_requests == 1
        await append(streams, client, PARENT)  # The stream path is cached now, so this uses the fast path.
    assert recorder.names == [f"POST {ROUTE}"] * 2
    first, second = recorder.all
    assert first.parent is None
    assert second.parent is not None
    assert second.parent.span_id == 9
    for span in recorder.all:
        assert span.kind is SpanKind.SERVER
        assert attributes(span) == {
            "http.request.method": "POST",
            "http.response.status_code": 204,
            "http.route": ROUTE,
            "url.path": "/v1/stream/s",
            "url.scheme": "http",
        }


async def test_unsampled_requests_succeed_without_spans() -> None:
    recorder = SpanRecorder(ALWAYS_OFF)
    async with serve_traced(recorder) as (_, streams, client):
        await append(streams, client)
        await append(streams, client)
    assert not recorder.all


async def test_span_records_exception_but_not_query() -> None:
    recorder = SpanRecorder()
    async with serve_traced(recorder) as (world, streams, client):
        await append(streams, client)
        streams.error = RuntimeError("a bug")
        for path in (b"/s?token=hidden HTTP", b"/new?token=hidden HTTP"):  # The fast path, then the ASGI path.
            other = await world.connect()
            other.send(post(b"x").replace(b"/s HTTP", path))
            assert await other.status() == 500
    failed = recorder.all[1:]
    assert [attributes(span)["error.type"] for span in failed] == ["500", "500"]
    assert [event.name for span in failed for event in span.events] == ["exception", "exception"]
    assert "hidden" not in _to_json(recorder.all)


def _to_json(spans: Sequence[ReadableSpan]) -> str:
    return "".join(span.to_json() for span in spans)
