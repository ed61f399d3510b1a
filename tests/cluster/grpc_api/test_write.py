"""The ``Write`` RPC: ordering, backpressure and draining."""

import asyncio
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from durable_streams_client import Client
from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.limits import KIB, MIB, Limits
from durable_streams_cluster.common.named_limits import LimitRegistry
from durable_streams_cluster.grpc_api import write
from durable_streams_cluster.grpc_api.fields import MAX_ITEMS
from durable_streams_cluster.grpc_api.sender import ResponseSender
from durable_streams_cluster.grpc_api.write import MAX_BATCH_RESPONSES, MAX_UNANSWERED, WriteCall
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.streams.commands import Delete
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.gateway.fake_channel import ANONYMOUS
from tests.cluster.grpc_api.harness import GrpcNode, append_request, grpc_node, read_responses
from tests.cluster.http_server.harness import wait_until
from tests.support.raw_grpc import raw_grpc_connection

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)


@pytest.mark.slow
async def test_huge_batch_is_throttled_by_slow_reader() -> None:
    async with grpc_node() as node:
        call = node.stub.Write()
        await call.write(pb.WriteRequestBatch.FromString(b"\x0a\x00" * MAX_ITEMS))
        (write_call,) = await wait_for_write_call(node)
        max_queued = 0
        for _ in range(2000):
            max_queued = max(max_queued, len(write_call._responses))
            await asyncio.sleep(0)
        assert max_queued <= MAX_UNANSWERED + 1
        received = 0
        while received < MAX_ITEMS:
            message = await call.read()
            assert len(message.responses) <= MAX_BATCH_RESPONSES
            received += len(message.responses)


async def test_charges_paused_batch_and_unread_responses() -> None:
    batch = pb.WriteRequestBatch(requests=[pb.WriteRequest()] * 2 * MAX_UNANSWERED)
    batch.requests.append(append_request(1, bytes(4 * MIB)))
    async with grpc_node(Limits()) as node:
        budget = node.handlers.budget
        async with raw_grpc_connection(node.target) as client:
            call = client.open_call("/durable_streams.v1.Streams/Write")
            await client.send_large_message(call, batch.SerializeToString())
            await wait_until(lambda: budget.unsent_bytes > 7 * MIB)
        await wait_until(lambda: budget.unsent_bytes == 0)


async def test_client_resends_rest_of_batch_that_does_not_fit_the_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    bodies = [b"%d;" % number for number in range(10)]
    async with grpc_node() as node:
        await node.create()
        with monkeypatch.context() as patch:
            patch.setattr(write, "MAX_UNANSWERED", 5)
            patch.setattr(node.handlers.budget, "can_send", lambda _: False)
            async with Client(node.target) as writer:
                await asyncio.gather(*map(writer.stream("s", content_type="text/plain").append, bodies))
        assert node.world.metrics.grpc_calls["Write", "OK"] >= 1
        assert b"".join((await node.read()).bodies) == b"".join(bodies)


async def wait_for_write_call(node: GrpcNode) -> Any:
    await wait_until(lambda: len(node.handlers._calls) == 1)
    return node.handlers._calls


async def test_applies_requests_in_order() -> None:
    async with grpc_node() as node:
        call = node.stub.Write()
        create = pb.WriteRequest(request_id=1, create=pb.CreateRequest(path="s", content_type="text/plain"))
        await call.write(
            pb.WriteRequestBatch(
                requests=[create, *(append_request(2 + index, b"%d;" % index) for index in range(250))]
            )
        )
        await call.write(
            pb.WriteRequestBatch(requests=[append_request(300, b"x", "no"), pb.WriteRequest(request_id=301)])
        )
        await call.write(
            pb.WriteRequestBatch(
                requests=[
                    append_request(302, b"y" * 290 * KIB),
                    append_request(303, b"z"),
                    append_request(304, b"", close=True),
                ]
            )
        )
        await call.done_writing()
        responses = await read_responses(call, 256)
        assert await call.read() is grpc.aio.EOF
        assert responses[1].create.content_type == "text/plain"
        assert (responses[300].error.code, responses[301].error.code) == (pb.Error.NOT_FOUND, pb.Error.BAD_REQUEST)
        assert responses[304].append.closed
        offsets = [responses[number].append.next_offset for number in [*range(2, 252), 302, 303]]
        assert offsets == sorted(offsets)
        page = await node.read()
        assert b"".join(page.bodies) == b"".join(b"%d;" % index for index in range(250)) + b"y" * 290 * KIB + b"z"
        delete = pb.WriteRequest(request_id=1, delete=pb.DeleteRequest(path="s"))
        second_call = node.stub.Write(iter([pb.WriteRequestBatch(requests=[delete, append_request(2, b"x")])]))
        last = await read_responses(second_call, 2)
        assert last[1].WhichOneof("result") == "delete"
        assert last[2].error.code == pb.Error.NOT_FOUND


async def test_requests_above_in_flight_limit_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("durable_streams_cluster.grpc_api.write.MAX_UNANSWERED", 4)
    async with grpc_node() as node:
        await node.create()
        node.world.disk.hold = True
        call = node.stub.Write()
        for number in range(1, 4):
            await call.write(
                pb.WriteRequestBatch(requests=[append_request(10 * number + index, b".") for index in range(5)])
            )
        await wait_until(lambda: node.world.driver.admission.pending_writes == 5)
        node.world.disk.release()
        responses = await read_responses(call, 15)
        assert all(response.WhichOneof("result") == "append" for response in responses.values())
        assert node.world.driver.admission.pending_writes == 0


async def test_draining_call_does_not_submit_unanswered_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: with commits stalled, unanswered requests were submitted, so the client's resend duplicated them."""
    monkeypatch.setattr("durable_streams_cluster.grpc_api.write.MAX_UNANSWERED", 4)
    monkeypatch.setattr("durable_streams_cluster.grpc_api.write.DRAIN_TIMEOUT_S", 0)
    async with grpc_node() as node:
        await node.create()
        node.world.disk.hold = True
        call = node.stub.Write()
        await call.write(pb.WriteRequestBatch(requests=[append_request(1 + index, b".") for index in range(10)]))
        await wait_until(lambda: node.world.driver.admission.pending_writes == 5)
        (write_call,) = await wait_for_write_call(node)
        write_call.end()
        await wait_until(lambda: write_call._is_stopped)
        node.world.disk.release()
        node.world.disk.hold = False
        answered = []
        while isinstance(message := await call.read(), pb.WriteResponseBatch):
            answered += [response.request_id for response in message.responses]
        assert answered == [1, 2, 3, 4, 5]
        assert len((await node.read()).bodies) == len(answered)


async def test_reports_deferred_validation_error() -> None:
    """An append that waits for its stream to be created is validated only afterwards."""
    future = WriteFuture()
    handler = SimpleNamespace(
        authorize=lambda *_: None,
        decode_nowait=lambda *_: Delete("s"),
        submit=lambda *_: future,
        last_stream_ids=[0],
    )
    sent: list[pb.WriteResponseBatch] = []

    async def send(batch: pb.WriteResponseBatch) -> None:
        sent.append(batch)

    incoming = iter([pb.WriteRequestBatch(requests=[append_request(1, b"x")]), grpc.aio.EOF])

    async def read() -> object:
        return next(incoming)

    write_call = WriteCall(
        handler,
        ANONYMOUS,
        send,
        Metrics().commit_sampler,
        ResponseSender(ResponseBudget(Limits()), 30),
        LimitRegistry(),
    )
    run_task = asyncio.ensure_future(write_call.run(read))
    await wait_until(lambda: write_call._in_flight == 1)
    future.set_result(BadRequest("body", "is not an event"))
    await run_task
    assert [response.error.code for batch in sent for response in batch.responses] == [pb.Error.BAD_REQUEST]
