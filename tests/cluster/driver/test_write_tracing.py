"""Tracing of writes: the child spans, their lifetimes, and sampling."""

from typing import Any

import pytest
from opentelemetry.trace import SpanKind

from durable_streams_cluster.replica.replica import Replica
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.grpc_api.harness import append as request
from tests.cluster.grpc_api.harness import replies, served
from tests.cluster.transport.harness import run
from tests.support.spans import Kept, attributes
from tests.support.virtual_time_node import World, append, create, settle, simulate, started

PARENT = f"00-{7:032x}-{9:016x}-01"
NOT_KEPT = f"00-{7:032x}-{9:016x}-00"
STEPS = ["propose", "replicate", "sync", "apply"]


async def traced() -> tuple[World, Kept]:
    kept = Kept()
    world = await started(traces=kept.traces)
    await world.streams.create(create("s"))
    return world, kept


def test_an_append_has_its_four_steps_below_it() -> None:
    async def main() -> None:
        world, kept = await traced()
        with kept.traces.below(PARENT):
            await world.streams.append(append("s"))
        span = kept.one("append")
        assert span.parent is not None
        assert (span.parent.trace_id, span.parent.span_id) == (7, 9)
        assert kept.below(span) == STEPS
        assert attributes(span) == {
            "durable_streams.path": "s",
            "durable_streams.node": "n1",
            "durable_streams.outcome": "Appended",
        }

    simulate(main)


def test_each_step_lasts_as_long_as_what_it_is_named_for() -> None:
    async def main() -> None:
        world, kept = await traced()
        world.disk.hold = True
        with kept.traces.below(PARENT):
            first = world.streams.append(append("s"))
            await settle()
            second = world.streams.append(append("s"))  # Waits for the step after the fsync.
            await settle()
        assert kept.names == ["propose"]
        world.disk.release()
        await first
        await second
        assert sorted(kept.names) == sorted(2 * [*STEPS, "append"])

    simulate(main)


def test_what_nobody_keeps_makes_no_spans_and_what_fails_says_so() -> None:
    async def main() -> None:
        world, kept = await traced()
        await world.streams.append(append("s"))
        with kept.traces.below(NOT_KEPT):
            await world.streams.append(append("s"))
        assert kept.names == []
        world.disk.hold = True
        with kept.traces.below(PARENT):
            waiting = world.streams.append(append("s"))
        told: list[Any] = []
        waiting.then(told.append)
        await settle()
        world.clock._begun_ms += 60_000
        world.driver.give_up_overdue()
        assert isinstance(told[0], Exception)
        span = kept.one("append")
        assert attributes(span)["durable_streams.outcome"] == type(told[0]).__name__
        assert [event.name for event in span.events] == ["exception"]

    simulate(main)


def test_what_is_answered_is_let_go_while_others_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: under a constant load of large writes, some were always unsent, so no span was ever freed."""

    async def main() -> None:
        world, kept = await traced()
        monkeypatch.setattr(Replica, "has_unsent_writes", True)
        with kept.traces.below(PARENT):
            for _ in range(3):
                await world.streams.append(append("s"))
        tracer = world.driver.group._tracer
        assert tracer is not None
        tracer.after_step()
        assert not tracer._proposed

    simulate(main)


def test_a_trace_goes_on_over_grpc() -> None:
    async def play() -> None:
        kept = Kept()
        async with served(traces=kept.traces) as one:
            await one.create()
            call = one.stub.Write()
            asked = [request(1, b"a"), request(2, b"b")]
            asked[1].traceparent = PARENT
            await call.write(pb.WriteRequestBatch(requests=asked))
            assert set(await replies(call, 2)) == {1, 2}
            await call.done_writing()
            await one.stub.Append(asked[0].append, metadata=(("traceparent", PARENT),))
            appends = [span for span in kept.all if span.name == "append"]
            assert [span.parent and span.parent.span_id for span in appends] == [9, 9]
            assert {span.kind for span in appends} == {SpanKind.SERVER}

    run(play())
