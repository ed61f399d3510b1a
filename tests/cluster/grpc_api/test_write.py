"""The ``Write`` RPC: ordering, backpressure and draining."""

import asyncio
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from durable_streams_cluster.api.future import Answer
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.grpc_api.write import MAX_REPLIES, MAX_UNANSWERED, WriteCall
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.grpc_api.harness import Served, append, replies, served
from tests.cluster.http_server.harness import until
from tests.cluster.transport.harness import run


@pytest.mark.slow
def test_one_message_of_very_many_requests_waits_for_its_reader() -> None:
    async def scenario() -> None:
        async with served() as it:
            call = it.stub.Write()
            await call.write(pb.WriteRequestBatch.FromString(b"\x0a\x00" * 200_000))
            (writing,) = await one(it)
            most = 0
            for _ in range(2000):
                most = max(most, len(writing._replies))
                await asyncio.sleep(0)
            assert most <= MAX_UNANSWERED + 1
            found = 0
            while found < 200_000:
                message = await call.read()
                assert len(message.responses) <= MAX_REPLIES
                found += len(message.responses)

    run(scenario())


async def one(it: Served) -> Any:
    await until(lambda: len(it.calls._writing) == 1)
    return it.calls._writing


def test_writes_of_one_call_happen_in_their_order() -> None:
    async def scenario() -> None:
        async with served() as it:
            call = it.stub.Write()
            create = pb.WriteRequest(request_id=1, create=pb.CreateRequest(path="s", content_type="text/plain"))
            await call.write(
                pb.WriteRequestBatch(requests=[create, *(append(2 + index, b"%d;" % index) for index in range(250))])
            )
            await call.write(pb.WriteRequestBatch(requests=[append(300, b"x", "no"), pb.WriteRequest(request_id=301)]))
            await call.write(
                pb.WriteRequestBatch(
                    requests=[append(302, b"y" * 290 * KIB), append(303, b"z"), append(304, b"", close=True)]
                )
            )
            await call.done_writing()
            got = await replies(call, 256)
            assert await call.read() is grpc.aio.EOF
            assert got[1].create.content_type == "text/plain"
            assert (got[300].error.code, got[301].error.code) == (pb.Error.NOT_FOUND, pb.Error.BAD_REQUEST)
            assert got[304].append.closed
            ends = [got[number].append.next_offset for number in [*range(2, 252), 302, 303]]
            assert ends == sorted(ends)
            page = await it.read()
            assert b"".join(page.bodies) == b"".join(b"%d;" % index for index in range(250)) + b"y" * 290 * KIB + b"z"
            delete = pb.WriteRequest(request_id=1, delete=pb.DeleteRequest(path="s"))
            again = it.stub.Write(iter([pb.WriteRequestBatch(requests=[delete, append(2, b"x")])]))
            last = await replies(again, 2)
            assert last[1].WhichOneof("result") == "delete"
            assert last[2].error.code == pb.Error.NOT_FOUND

    run(scenario())


def test_more_than_may_be_under_way_waits_and_what_is_refused_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("durable_streams_cluster.grpc_api.write.MAX_UNANSWERED", 4)

    async def scenario() -> None:
        async with served() as it:
            await it.create()
            it.world.disk.hold = True
            call = it.stub.Write()
            for number in range(1, 4):
                await call.write(
                    pb.WriteRequestBatch(requests=[append(10 * number + index, b".") for index in range(5)])
                )
            await until(lambda: it.world.driver.admission.waiting == 5)
            it.world.disk.release()
            got = await replies(call, 15)
            assert all(response.WhichOneof("result") == "append" for response in got.values())
            assert it.world.driver.admission.waiting == 0

    run(scenario())


def test_what_a_call_that_ends_has_not_answered_was_not_begun(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: with commits stalled, unanswered requests were submitted, so the client's resend duplicated them."""
    monkeypatch.setattr("durable_streams_cluster.grpc_api.write.MAX_UNANSWERED", 4)
    monkeypatch.setattr("durable_streams_cluster.grpc_api.write.DRAIN_TIMEOUT_S", 0)

    async def scenario() -> None:
        async with served() as it:
            await it.create()
            it.world.disk.hold = True
            call = it.stub.Write()
            await call.write(pb.WriteRequestBatch(requests=[append(1 + index, b".") for index in range(10)]))
            await until(lambda: it.world.driver.admission.waiting == 5)
            (writing,) = await one(it)
            writing.end()
            await until(lambda: writing._leaves)
            it.world.disk.release()
            it.world.disk.hold = False
            answered = []
            while isinstance(message := await call.read(), pb.WriteResponseBatch):
                answered += [response.request_id for response in message.responses]
            assert answered == [1, 2, 3, 4, 5]
            assert len((await it.read()).bodies) == len(answered)

    run(scenario())


def test_what_breaks_a_rule_is_told_so_also_when_that_is_found_later() -> None:
    """An append that waits for its stream to be created is validated only afterwards."""

    async def scenario() -> None:
        late = Answer()
        door = SimpleNamespace(decode=lambda caller, request: asyncio.sleep(0), submit=lambda command, trace: late)
        sent: list[pb.WriteResponseBatch] = []

        async def send(replies: pb.WriteResponseBatch) -> None:
            sent.append(replies)

        coming = iter([pb.WriteRequestBatch(requests=[append(1, b"x")]), grpc.aio.EOF])

        async def read() -> object:
            return next(coming)

        writing = WriteCall(door, None, send)  # type: ignore[arg-type]
        running = asyncio.ensure_future(writing.run(read))
        await until(lambda: writing._open == 1)
        late.tell(BadRequest("body", "is not an event"))
        await running
        assert [response.error.code for batch in sent for response in batch.responses] == [pb.Error.BAD_REQUEST]

    run(scenario())
