"""Tracing of writes: the child spans, their lifetimes, and sampling."""

from typing import Any

import pytest
from opentelemetry.trace import SpanKind

from durable_streams_cluster.replica.replica import Replica
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.grpc_api.harness import append_request as request
from tests.cluster.grpc_api.harness import grpc_node, read_responses
from tests.support.spans import SpanRecorder, attributes
from tests.support.virtual_time_node import World, append, create, settle, start_node

pytestmark = pytest.mark.loop("virtual")

PARENT = f"00-{7:032x}-{9:016x}-01"
UNSAMPLED_PARENT = f"00-{7:032x}-{9:016x}-00"
STAGES = ["propose", "replicate", "sync", "apply"]


async def start_traced_node() -> tuple[World, SpanRecorder]:
    recorder = SpanRecorder()
    world = await start_node(span_factory=recorder.span_factory)
    await world.streams.submit(create("s"))
    return world, recorder


async def test_append_span_has_four_child_spans() -> None:
    world, recorder = await start_traced_node()
    with recorder.span_factory.use_parent(PARENT):
        await world.streams.submit(append("s"))
    span = recorder.one("append")
    assert span.parent is not None
    assert (span.parent.trace_id, span.parent.span_id) == (7, 9)
    assert recorder.child_names(span) == STAGES
    assert attributes(span) == {
        "durable_streams.path": "s",
        "durable_streams.node": "n1",
        "durable_streams.outcome": "Appended",
    }


async def test_child_spans_end_with_their_stage() -> None:
    world, recorder = await start_traced_node()
    world.disk.hold = True
    with recorder.span_factory.use_parent(PARENT):
        first = world.streams.submit(append("s"))
        await settle()
        second = world.streams.submit(append("s"))  # Waits for the step after the fsync.
        await settle()
    assert recorder.names == ["propose"]
    world.disk.release()
    await first
    await second
    assert sorted(recorder.names) == sorted(2 * [*STAGES, "append"])


async def test_skips_unsampled_writes_and_records_failures() -> None:
    world, recorder = await start_traced_node()
    await world.streams.submit(append("s"))
    with recorder.span_factory.use_parent(UNSAMPLED_PARENT):
        await world.streams.submit(append("s"))
    assert recorder.names == []
    world.disk.hold = True
    with recorder.span_factory.use_parent(PARENT):
        waiting = world.streams.submit(append("s"))
    results: list[Any] = []
    waiting.add_done_callback(results.append)
    await settle()
    world.clock._origin_ms += 60_000
    world.driver.fail_overdue_requests()
    assert isinstance(results[0], Exception)
    span = recorder.one("append")
    assert attributes(span)["durable_streams.outcome"] == type(results[0]).__name__
    assert [event.name for event in span.events] == ["exception"]
    world.disk.release()


async def test_releases_completed_writes_while_others_are_unsent(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: under a constant load of large writes, some were always unsent, so no span was ever freed."""
    world, recorder = await start_traced_node()
    monkeypatch.setattr(Replica, "has_unsent_writes", True)
    with recorder.span_factory.use_parent(PARENT):
        for _ in range(3):
            await world.streams.submit(append("s"))
    tracer = world.driver.group._tracer
    assert tracer is not None
    tracer.after_step()
    assert not tracer._proposed


@pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)
async def test_trace_context_propagates_over_grpc() -> None:
    recorder = SpanRecorder()
    async with grpc_node(span_factory=recorder.span_factory) as server:
        await server.create()
        call = server.stub.Write()
        requests = [request(1, b"a"), request(2, b"b")]
        requests[1].traceparent = PARENT
        await call.write(pb.WriteRequestBatch(requests=requests))
        assert set(await read_responses(call, 2)) == {1, 2}
        await call.done_writing()
        await server.stub.Append(requests[0].append, metadata=(("traceparent", PARENT),))
        appends = [span for span in recorder.all if span.name == "append"]
        assert [span.parent and span.parent.span_id for span in appends] == [9, 9]
        assert {span.kind for span in appends} == {SpanKind.SERVER}
