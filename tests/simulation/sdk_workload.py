"""SDK workload: a write whose reply is lost must not take effect again after another client has undone it.

The SDK's ``Writer`` runs unchanged on a simulated ``Write`` RPC, which uses the server's codec.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple

import grpc
from grpc.aio import AioRpcError, Metadata

from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.grpc.codec import WriteRequest
from durable_streams_client.transport.grpc.routing import Routes
from durable_streams_client.transport.grpc.writer import LAST_STREAM_ID_KEY, MAX_APPEND_BYTES_KEY, Writer
from durable_streams_client.types import AppendRequest, CreateRequest, DeleteRequest, ProducerBatch
from durable_streams_cluster.api.interface import StreamInfo
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.grpc_api import codec
from durable_streams_cluster.grpc_api.errors import encode_cluster_error
from durable_streams_cluster.streams.commands import Create, Delete
from durable_streams_cluster.streams.outcomes import Outcome
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.simulation.clients import TEXT, Client
from tests.simulation.node import LIMITS, BrokenConnection, NodeProcess

if TYPE_CHECKING:
    from tests.simulation.world import World

WRITE_TIMEOUT_S = 5.0
LATENCY_S = 0.0005


class Scenario(NamedTuple):
    """A write to a path, and a predicate that detects its effect in the result of ``head``."""

    request: Callable[[str], WriteRequest]
    has_effect: Callable[[object], bool]


def _has_data(info: object) -> bool:
    return isinstance(info, StreamInfo) and info.next_offset.position > 0


SCENARIOS = {
    "delete": Scenario(DeleteRequest, lambda info: not isinstance(info, StreamInfo)),
    "create": Scenario(partial(CreateRequest, content_type=TEXT, body=b"x"), _has_data),
    "close": Scenario(partial(AppendRequest, close=True), lambda info: isinstance(info, StreamInfo) and info.closed),
    "first batch": Scenario(
        partial(AppendRequest, body=b"x", content_type=TEXT, producer=ProducerBatch("sdk", 0, 0)), _has_data
    ),
}


class SimWriteCall:
    """A ``Write`` RPC to one process. While ``drops_replies`` is set, only rejections reach the client."""

    def __init__(self, process: NodeProcess | None, *, drops_replies: bool) -> None:
        self._process = process
        self.drops_replies = drops_replies
        self._responses: asyncio.Queue[pb.WriteResponseBatch | None] = asyncio.Queue()

    async def initial_metadata(self) -> Metadata:
        if self._process is None:
            raise _connection_error()
        return Metadata(
            (MAX_APPEND_BYTES_KEY, str(LIMITS.max_append_bytes)),
            (LAST_STREAM_ID_KEY, str(self._process.streams.last_stream_id(""))),
        )

    async def write(self, batch: pb.WriteRequestBatch) -> None:
        assert self._process is not None
        for request in batch.requests:
            reply = self._process.request(partial(_serve, self._process, request), LATENCY_S, LATENCY_S)
            reply.add_done_callback(self._on_reply)

    def _on_reply(self, reply: "asyncio.Future[pb.WriteResponseBatch]") -> None:
        if isinstance(reply.exception(), BrokenConnection):
            self.cancel()
        elif not self.drops_replies or reply.result().responses[0].HasField("error"):
            self._responses.put_nowait(reply.result())

    async def read(self) -> pb.WriteResponseBatch:
        batch = await self._responses.get()
        if batch is None:
            raise _connection_error()
        return batch

    def cancel(self) -> None:
        self._responses.put_nowait(None)


async def _serve(process: NodeProcess, request: pb.WriteRequest) -> pb.WriteResponseBatch:
    streams, kind = process.streams, request.WhichOneof("operation")
    try:
        if kind == "append":
            future = streams.submit(codec.decode_append(request.append, LIMITS))
        elif kind == "create":
            future = streams.submit(codec.decode_create(request.create, None, None, None, LIMITS))
        else:
            future = streams.submit(Delete(request.delete.path))
        result: Outcome | pb.Error = await future
    except ClusterError as error:
        result = encode_cluster_error(error)
    batch = codec.encode_write_responses([(request.request_id, result)])
    batch.last_stream_id = streams.last_stream_id("")
    return batch


def _connection_error() -> AioRpcError:
    return AioRpcError(grpc.StatusCode.UNAVAILABLE, Metadata(), Metadata(), "connection reset")


class SdkWorkload(Client):
    """An SDK writer that loses replies, and a second client that recreates or deletes its streams meanwhile."""

    def __init__(self, world: "World", number: int, random: Random) -> None:
        super().__init__(world, number, random)
        self._call = SimWriteCall(None, drops_replies=False)
        self._drops_replies = False
        stub: Any = SimpleNamespace(Write=self._open_call)
        self._writer = Writer(Routes(["any node"]), lambda _: stub, tuple, random.random)

    def _open_call(self, metadata: object) -> SimWriteCall:
        self._call = SimWriteCall(self.pick_process(), drops_replies=self._drops_replies)
        return self._call

    async def run(self) -> None:
        names = list(SCENARIOS)
        while not self.world.clients_stopped:
            await self.world.clients_enabled.wait()
            await self._run_round(names[self.count % len(names)], f"sdk{self.count}")
            self.count += 1
            await asyncio.sleep(self.random.expovariate(2) * self.world.throttle_factor())
        await self._writer.aclose()

    async def _run_round(self, name: str, path: str) -> None:
        scenario = SCENARIOS[name]
        create = Create(path, TEXT, None, None, False, b"", None)

        async def has_effect() -> bool:
            return scenario.has_effect(await self.retry_until_response(lambda streams: streams.head(path)))

        if name != "create":
            await self.retry_until_response(lambda streams: streams.submit(create))
        self._call.drops_replies = self._drops_replies = True
        write = self._writer.send(scenario.request(path), WRITE_TIMEOUT_S)
        while not (took_effect := await has_effect()) and not write.done():  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        if took_effect and name != "delete":
            await self.retry_until_response(lambda streams: streams.submit(Delete(path)))
        if took_effect and name != "create":
            await self.retry_until_response(lambda streams: streams.submit(create))
        self._drops_replies = False
        self._call.cancel()
        await asyncio.wait([write])
        error = write.exception()
        if not took_effect:
            return
        self.world.coverage["SDK reply lost"] += 1
        if await has_effect():
            self.world.violations.append(f"{path}: the SDK's {name} took effect twice")
        elif error is not None and not (isinstance(error, DurableStreamError) and error.maybe_applied):
            self.world.violations.append(f"{path}: the SDK's {name} took effect, but it reported {error!r}")
