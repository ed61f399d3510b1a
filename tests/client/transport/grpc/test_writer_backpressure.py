"""The gRPC writer under backpressure: retry delays and ordering."""

import asyncio

import pytest

from durable_streams_client import errors as e
from durable_streams_client.transport.grpc import writer
from durable_streams_client.types import AppendRequest, DeleteRequest
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.client.fake_transport import settle
from tests.client.fake_write_stream import FakeCluster, fake_cluster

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


def send_to(cluster: FakeCluster, path: str, body: bytes) -> None:
    future = cluster.writer.send(AppendRequest(path, body, "text/plain"), 30)
    future.add_done_callback(lambda done: done.exception())


async def test_overloaded_stream_does_not_delay_other_streams() -> None:
    async with fake_cluster() as cluster:
        send_to(cluster, "eve", b"1")
        await settle()
        (call,) = cluster.calls
        call.reject(b"1", pb.Error.OVERLOADED, retryable=True, retry_after_ms=1000)
        await settle()
        send_to(cluster, "eve", b"2")
        send_to(cluster, "bob", b"3")
        await settle()
        assert call.bodies == [b"1", b"3"]
        await asyncio.sleep(1.1)
        assert call.bodies == [b"1", b"3", b"1", b"2"]


@pytest.mark.parametrize("is_reconnected", [False, True])
async def test_large_appends_of_one_tenant_do_not_delay_another(
    monkeypatch: pytest.MonkeyPatch, is_reconnected: bool
) -> None:
    monkeypatch.setattr(writer, "MAX_BATCH_BYTES", 200)
    monkeypatch.setattr(writer, "MAX_TENANT_BYTES", 200)
    first, second, other = (digit * 100 for digit in (b"1", b"2", b"3"))
    async with fake_cluster() as cluster:
        send_to(cluster, "tenants/eve/a", first)
        send_to(cluster, "tenants/eve/b", second)
        send_to(cluster, "tenants/eve/b", b"after")
        send_to(cluster, "tenants/bob/a", other)
        await settle()
        (call,) = cluster.calls
        assert call.bodies == [first, other]
        if is_reconnected:
            call.reset()
            call = await cluster.next_call()
        else:
            call.commit(first)
            await settle()
        assert call.bodies[-2:] == [second, b"after"]
