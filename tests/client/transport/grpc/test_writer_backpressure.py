"""The gRPC writer under backpressure: retry delays and ordering."""

import asyncio

import pytest

from durable_streams_client import errors as e
from durable_streams_client.types import DeleteRequest
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.client.fake_transport import settle
from tests.client.fake_write_stream import Nodes, play


def test_what_was_refused_for_a_moment_is_sent_again_after_that() -> None:
    async def script(nodes: Nodes) -> None:
        wait = nodes.send(b"1")
        await settle()
        (call,) = nodes.calls
        call.refuse(b"1", pb.Error.OVERLOADED, retryable=True, retry_after_ms=4000)
        await asyncio.sleep(3.9)
        assert call.bodies == [b"1"]
        await asyncio.sleep(0.2)
        assert call.bodies == [b"1", b"1"]
        call.store(b"1")
        await wait
        full = nodes.send(b"2")
        await settle()
        call.refuse(b"2", pb.Error.STORAGE_FULL, retryable=True)
        with pytest.raises(e.StorageFullError):
            await full

    play(script)


def test_what_makes_room_does_not_wait_for_what_wants_some() -> None:
    """Regression: once an owner exceeded its quota, its client sent nothing for a minute, not even deletes."""

    async def script(nodes: Nodes) -> None:
        full = nodes.send(b"1")
        await settle()
        (call,) = nodes.calls
        call.refuse(b"1", pb.Error.OVERLOADED, retryable=True, retry_after_ms=20_000)
        await settle()
        gone = nodes.writer.send(DeleteRequest("t"), 30)
        await settle()
        reply = pb.WriteResponse(request_id=call.got[-1].request_id, delete=pb.DeleteResponse())
        call._replies.put_nowait(pb.WriteResponseBatch(responses=[reply]))
        assert await gone is False
        await asyncio.sleep(20)
        call.store(b"1")
        await full

    play(script)


def test_nothing_overtakes_what_was_refused_for_a_moment() -> None:
    async def script(nodes: Nodes) -> None:
        waits = [nodes.send(b"%d" % number) for number in range(9)]
        await settle()
        (call,) = nodes.calls
        for number in (7, 3, 5):
            call.refuse(b"%d" % number, pb.Error.OVERLOADED, retryable=True, retry_after_ms=1000)
        await settle()
        waits.append(nodes.send(b"9"))
        await asyncio.sleep(0.9)
        assert len(call.bodies) == 9
        await asyncio.sleep(0.2)
        assert call.bodies[9:] == [b"3", b"5", b"7", b"9"]
        for number in range(10):
            call.store(b"%d" % number)
        await asyncio.gather(*waits)

    play(script)
