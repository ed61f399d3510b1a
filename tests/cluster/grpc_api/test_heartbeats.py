"""The server's heartbeats and its announcements of large responses."""

import asyncio
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from durable_streams_client.transport.grpc.codec import decode_status
from durable_streams_cluster.grpc_api import heartbeats
from durable_streams_cluster.grpc_api.heartbeats import (
    HEARTBEAT_INTERVAL_S,
    HEARTBEATS_KEY,
    MAX_UNANNOUNCED_BYTES,
    MIN_RECEIVE_INTERVAL_S,
    RESPONSE_BYTES_KEY,
    HeartbeatCall,
)
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.grpc_api.harness import append_request, grpc_node, start_request

ASK = ((HEARTBEATS_KEY, "1"),)
LARGE_BODY = b"x" * (MAX_UNANNOUNCED_BYTES + 1)


class FakeContext:
    """A call whose writes block until ``is_writable`` is set."""

    def __init__(self, metadata: tuple[tuple[str, str], ...]) -> None:
        self._metadata = metadata
        self.written: list[object] = []
        self.is_writable = asyncio.Event()

    def invocation_metadata(self) -> object:
        return self._metadata

    async def send_initial_metadata(self, _: object) -> None:
        pass

    async def write(self, message: object) -> None:
        self.written.append(message)
        await self.is_writable.wait()


@pytest.mark.parametrize(
    ("method", "requests"),
    [
        ("Follow", ()),
        ("Write", ()),
        ("WatchPrefix", (pb.WatchPrefixRequest(prefix="p/"),)),
        ("WatchTopology", (pb.TopologyRequest(),)),
    ],
)
async def test_idle_call_gets_heartbeats(
    method: str, requests: tuple[object, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heartbeats, "HEARTBEAT_INTERVAL_S", 0.001)
    async with grpc_node() as node, asyncio.timeout(20):
        call = getattr(node.stub, method)(*requests, metadata=ASK)
        assert HEARTBEATS_KEY in dict(await call.initial_metadata())
        sizes = [(await call.read()).ByteSize() for _ in range(4)]
        assert sizes.count(0) >= 3
        call.cancel()


@pytest.mark.loop("virtual")
@pytest.mark.parametrize(("metadata", "expected"), [(ASK, 3), ((), 0)])
async def test_sends_heartbeats_only_on_request_and_until_call_ends(metadata: Any, expected: int) -> None:
    context: Any = FakeContext(metadata)
    context.is_writable.set()
    with HeartbeatCall(context, pb.TopologyResponse) as call:
        await call.accept()
        await asyncio.sleep(3.5 * HEARTBEAT_INTERVAL_S)
    await asyncio.sleep(3 * HEARTBEAT_INTERVAL_S)
    assert context.written == [pb.TopologyResponse()] * expected


@pytest.mark.loop("virtual")
async def test_heartbeat_waits_for_blocked_write() -> None:
    context: Any = FakeContext(ASK)
    with HeartbeatCall(context, pb.TopologyResponse) as call:
        await call.accept()
        write = asyncio.create_task(call.write(pb.TopologyResponse(node="n1")))
        await asyncio.sleep(3 * HEARTBEAT_INTERVAL_S)
        assert context.written == [pb.TopologyResponse(node="n1")]
        context.is_writable.set()
        await write


@pytest.mark.loop("virtual")
async def test_flood_of_heartbeats_is_read_slowly() -> None:
    reads = 0

    async def read() -> pb.WriteRequestBatch:
        nonlocal reads
        reads += 1
        return pb.WriteRequestBatch(requests=[append_request(1, b"x")] if reads > 1000 else [])

    context: Any = SimpleNamespace(read=read)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(HeartbeatCall(context, pb.WriteResponseBatch).read(), 10.5 * MIN_RECEIVE_INTERVAL_S)
    assert reads == 12


@pytest.mark.parametrize("metadata", [ASK, ()])
async def test_follow_announces_large_message_only_with_heartbeats(metadata: Any) -> None:
    async with grpc_node() as node:
        await node.create(body=LARGE_BODY)
        batches = [pb.FollowRequestBatch(), pb.FollowRequestBatch(requests=[start_request()])]
        call = node.stub.Follow(iter(batches), metadata=metadata)
        announcement = await call.read() if metadata else None
        batch = await call.read()
        assert batch.responses[0].page.bodies == [LARGE_BODY]
        if metadata:
            assert announcement == pb.FollowResponseBatch(next_message_bytes=batch.ByteSize())
        call.cancel()


async def test_read_announces_large_page() -> None:
    async with grpc_node() as node:
        await node.create(body=LARGE_BODY)
        call = node.stub.Read(pb.ReadRequest(path="s"))
        assert int(dict(await call.initial_metadata())[RESPONSE_BYTES_KEY]) == (await call).ByteSize()


async def test_unknown_method_is_final_even_after_an_answer() -> None:
    async with grpc_node() as node, grpc.aio.insecure_channel(node.target) as channel:
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await channel.unary_unary("/durable_streams.v1.Streams/Missing")(b"")
    error = decode_status(node.target, raised.value, is_write=True, has_answered=True)
    assert not error.retryable
    assert not error.maybe_applied
