"""Fake nodes that record a writer's requests and send scripted responses."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
from grpc.aio import AioRpcError, Metadata

from durable_streams_client.transport.grpc.routing import Routes
from durable_streams_client.transport.grpc.writer import MAX_BATCH_BYTES, Writer
from durable_streams_client.types import AppendRequest, AppendResult, ProducerBatch
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.client.fake_transport import settle


class FakeWriteStream:
    """One ``Write`` stream to a fake node."""

    def __init__(self, node: str, shard_count: int = 1) -> None:
        self.node = node
        self.requests: list[pb.WriteRequest] = []
        self.messages = 0
        self.connected = asyncio.Event()
        self.cancelled = False
        self.last_stream_id = 0
        self.last_stream_ids = [0] * shard_count if shard_count > 1 else []
        self._responses: asyncio.Queue[Any] = asyncio.Queue()

    async def initial_metadata(self) -> Metadata:
        await self.connected.wait()
        stream_ids = ",".join(map(str, self.last_stream_ids or [self.last_stream_id]))
        return Metadata(("ds-max-append-bytes", str(MAX_BATCH_BYTES + 1)), ("ds-last-stream-id", stream_ids))

    async def write(self, requests: pb.WriteRequestBatch) -> None:
        self.messages += 1
        self.requests += pb.WriteRequestBatch.FromString(requests.SerializeToString()).requests

    async def read(self) -> Any:
        response = await self._responses.get()
        if isinstance(response, Exception):
            raise response
        return response

    def cancel(self) -> None:
        self.cancelled = True

    @property
    def bodies(self) -> list[bytes]:
        return [request.append.body for request in self.requests]

    def respond(self, body: bytes, **result: Any) -> None:
        """Respond to the latest request with this body."""
        request_id = next(request.request_id for request in reversed(self.requests) if request.append.body == body)
        response = pb.WriteResponse(request_id=request_id, **result)
        self._responses.put_nowait(
            pb.WriteResponseBatch(
                responses=[response], last_stream_id=self.last_stream_id, last_stream_ids=self.last_stream_ids
            )
        )

    def commit(self, body: bytes, *, duplicate: bool = False) -> None:
        self.respond(body, append=pb.AppendResponse(next_offset=body.decode(), duplicate=duplicate))

    def reject(self, body: bytes, code: pb.Error.Code.ValueType, **fields: Any) -> None:
        self.respond(body, error=pb.Error(code=code, message=pb.Error.Code.Name(code).lower(), **fields))

    def drain(self) -> None:
        self._responses.put_nowait(pb.WriteResponseBatch(draining=True))

    def end(self) -> None:
        self._responses.put_nowait(grpc.aio.EOF)

    def reset(self) -> None:
        self._responses.put_nowait(AioRpcError(grpc.StatusCode.UNAVAILABLE, Metadata(), Metadata(), "reset"))


class FakeCluster:
    """A writer and its fake nodes. Streams connect immediately unless ``connects`` is False."""

    def __init__(self, *names: str) -> None:
        self.calls: list[FakeWriteStream] = []
        self.connects = True
        self.shard_count = 1
        self._call_opened: asyncio.Future[None] | None = None
        self.routes = Routes(names)
        self.writer = Writer(self.routes, self._stub, tuple, lambda: 0.5)  # type: ignore[arg-type]

    def _stub(self, node: str) -> Any:
        class Stub:
            @staticmethod
            def Write(metadata: object) -> FakeWriteStream:  # noqa: N802
                call = FakeWriteStream(node, self.shard_count)
                if self.connects:
                    call.connected.set()
                self.calls.append(call)
                if self._call_opened is not None and not self._call_opened.done():
                    self._call_opened.set_result(None)
                return call

        return Stub

    def send(self, body: bytes, seq: int | None = None, timeout_s: float = 30.0) -> asyncio.Future[AppendResult]:
        batch = ProducerBatch("me", 0, seq) if seq is not None else None
        return self.writer.send(AppendRequest("s", body, "text/plain", producer=batch), timeout_s)

    async def next_call(self) -> FakeWriteStream:
        """Wait for the writer to open its next stream, and return it."""
        self._call_opened = asyncio.get_running_loop().create_future()
        async with asyncio.timeout(20):
            await self._call_opened
        await settle()
        return self.calls[-1]


@asynccontextmanager
async def fake_cluster(*names: str) -> AsyncIterator[FakeCluster]:
    cluster = FakeCluster(*(names or ("a", "b", "c")))
    yield cluster
    await cluster.writer.aclose()
