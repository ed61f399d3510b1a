"""SDK workload: a write whose reply is lost must not take effect again after another client has undone it.

The SDK's ``Writer`` runs unchanged against the node's handler of the ``Write`` RPC.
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
from durable_streams_cluster.grpc_api.auth import allow_any_principal
from durable_streams_cluster.streams.commands import Create, Delete
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.simulation.access import CLIENT_TOKEN
from tests.simulation.clients import TEXT, Client
from tests.simulation.node import BrokenConnection, NodeProcess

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
        self._has_dropped_reply = False
        self._requests: asyncio.Queue[pb.WriteRequestBatch | None] = asyncio.Queue()
        self._responses: asyncio.Queue[pb.WriteResponseBatch | AioRpcError | None] = asyncio.Queue()
        """None is the clean end of the call."""

    async def initial_metadata(self) -> Metadata:
        process = self._process
        if process is None or (handlers := process.core.grpc_handlers).draining:
            raise _connection_error()
        process.request(partial(self._serve, process), 0.0, 2 * LATENCY_S).add_done_callback(self._on_end)
        return Metadata(
            (MAX_APPEND_BYTES_KEY, str(handlers.max_append_bytes)),
            (LAST_STREAM_ID_KEY, ",".join(map(str, handlers.last_stream_ids))),
        )

    async def _serve(self, process: NodeProcess) -> None:
        async def send(batch: pb.WriteResponseBatch) -> None:
            world = process.node.world
            world.loop.call_later(LATENCY_S, self._on_reply, batch, context=world.external_context)

        caller = process.connect(CLIENT_TOKEN).caller
        await caller.admit(allow_any_principal, requests=0)
        await process.core.grpc_handlers.write(caller, self._requests.get, send)

    async def write(self, batch: pb.WriteRequestBatch) -> None:
        asyncio.get_running_loop().call_later(LATENCY_S, self._requests.put_nowait, batch)

    def _on_reply(self, batch: pb.WriteResponseBatch) -> None:
        if self.drops_replies and any(not response.HasField("error") for response in batch.responses):
            self._has_dropped_reply = True
        else:
            self._responses.put_nowait(batch)

    def _on_end(self, served: asyncio.Future[None]) -> None:
        # A clean end tells the client that every unanswered request was not applied.
        is_broken = isinstance(served.exception(), BrokenConnection) or self._has_dropped_reply
        self._responses.put_nowait(_connection_error() if is_broken else served.result())

    async def read(self) -> pb.WriteResponseBatch | None:
        batch = await self._responses.get()
        if isinstance(batch, AioRpcError):
            raise batch
        return batch

    def cancel(self) -> None:
        self._responses.put_nowait(_connection_error())
        asyncio.get_running_loop().call_later(2 * LATENCY_S, self._requests.put_nowait, None)


def _connection_error() -> AioRpcError:
    return AioRpcError(grpc.StatusCode.UNAVAILABLE, Metadata(), Metadata(), "connection reset")


class SdkWorkload(Client):
    """An SDK writer that loses replies, and a second client that recreates or deletes its streams meanwhile."""

    def __init__(self, world: World, number: int, random: Random) -> None:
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
