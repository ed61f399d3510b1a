"""The gRPC writer under backpressure: retry delays and ordering."""

import asyncio

import pytest

from durable_streams_client import errors as e
from durable_streams_client.types import DeleteRequest
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.client.fake_transport import settle
from tests.client.fake_write_stream import fake_cluster

pytestmark = pytest.mark.loop("virtual")


async def test_resends_after_retry_delay() -> None:
    async with fake_cluster() as cluster:
        future = cluster.send(b"1")
        await settle()
        (call,) = cluster.calls
        call.reject(b"1", pb.Error.OVERLOADED, retryable=True, retry_after_ms=4000)
        await asyncio.sleep(3.9)
        assert call.bodies == [b"1"]
        await asyncio.sleep(0.2)
        assert call.bodies == [b"1", b"1"]
        call.commit(b"1")
        await future
        rejected = cluster.send(b"2")
        await settle()
        call.reject(b"2", pb.Error.STORAGE_FULL, retryable=True)
        with pytest.raises(e.StorageFullError):
            await rejected


async def test_long_retry_delay_does_not_block_delete() -> None:
    """Regression: a client that had to delay one write sent nothing else meanwhile, not even deletes."""
    async with fake_cluster() as cluster:
        rejected = cluster.send(b"1")
        await settle()
        (call,) = cluster.calls
        call.reject(b"1", pb.Error.OVERLOADED, retryable=True, retry_after_ms=20_000)
        await settle()
        deletion = cluster.writer.send(DeleteRequest("t"), 30)
        await settle()
        reply = pb.WriteResponse(request_id=call.requests[-1].request_id, delete=pb.DeleteResponse())
        call._responses.put_nowait(pb.WriteResponseBatch(responses=[reply]))
        assert await deletion is False
        await asyncio.sleep(20)
        call.commit(b"1")
        await rejected


async def test_short_retry_delay_preserves_order() -> None:
    async with fake_cluster() as cluster:
        futures = [cluster.send(b"%d" % number) for number in range(9)]
        await settle()
        (call,) = cluster.calls
        for number in (7, 3, 5):
            call.reject(b"%d" % number, pb.Error.OVERLOADED, retryable=True, retry_after_ms=1000)
        await settle()
        futures.append(cluster.send(b"9"))
        await asyncio.sleep(0.9)
        assert len(call.bodies) == 9
        await asyncio.sleep(0.2)
        assert call.bodies[9:] == [b"3", b"5", b"7", b"9"]
        for number in range(10):
            call.commit(b"%d" % number)
        await asyncio.gather(*futures)
