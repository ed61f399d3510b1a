"""Tests that a rejected write is freed without a garbage collection, whichever API has received it.

No memory limit counts a write after its rejection. If its error were part of a reference cycle, the error's traceback
would keep the body in memory.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path

import grpc
import httpx
import pytest

from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.common.clock import SystemClock
from durable_streams_cluster.common.errors import ClusterError, Overloaded, StorageFull
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.config.gateway import GatewayConfig
from durable_streams_cluster.config.node import Addresses, Config
from durable_streams_cluster.server.gateway import Gateway
from durable_streams_cluster.server.node import open_node
from durable_streams_cluster.server.security import Security
from durable_streams_cluster.service.write_path import ForkStage
from durable_streams_cluster.streams.commands import WriteCommand
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_proto.v1 import streams_pb2 as pb
from durable_streams_proto.v1.streams_pb2_grpc import StreamsStub
from tests.support.garbage import count_instances
from tests.support.server_process import LOOPBACK

pytestmark = [pytest.mark.slow, pytest.mark.loop("uvloop", timeout_s=120)]

LISTENERS = dict.fromkeys(("http", "grpc", "ops"), f"{LOOPBACK}:0")
APPEND = pb.AppendRequest(path="s", content_type="text/plain", body=b"x")
ERRORS: dict[type, Callable[[], ClusterError]] = {
    StorageFull: lambda: StorageFull("the disk is full"),
    Overloaded: lambda: Overloaded(Limit.WRITES),  # The HTTP API holds such a write, and submits it again.
}


def create_security() -> Security:
    return Security(None, None, clock=SystemClock(), supervisor=Supervisor(Metrics()))


@contextlib.asynccontextmanager
async def running_servers(directory: Path) -> AsyncIterator[list[Addresses]]:
    """Run a node and a gateway in this process, and yield their addresses."""
    servers: list[Addresses] = []
    async with contextlib.AsyncExitStack() as stack:
        flags = {**LISTENERS, "peer": f"{LOOPBACK}:0", "data-dir": str(directory)}
        node = await open_node(Config.load(flags, {}, None), create_security(), Metrics())
        stack.push_async_callback(node.stop)
        await node.start(servers.append)
        target = str(servers[0].grpc)
        gateway = Gateway(
            config=GatewayConfig.load({**LISTENERS, "target": target}, {}, None),
            security=create_security(),
            transport=GrpcTransport([target], None),
            clock=SystemClock(),
            metrics=Metrics(),
        )
        stack.push_async_callback(gateway.stop)
        await gateway.start(servers.append)
        yield servers


async def send_http(method: str, size_bytes: int, server: Addresses) -> None:
    url = f"http://{server.http}/v1/stream/s"
    async with httpx.AsyncClient(timeout=60) as client:
        await client.request(method, url, headers={"Content-Type": "text/plain"}, content=b"x" * size_bytes)


async def call_append(server: Addresses) -> None:
    async with grpc.aio.insecure_channel(str(server.grpc)) as channel:
        await StreamsStub(channel).Append(APPEND).code()


async def call_write(server: Addresses) -> None:
    batch = pb.WriteRequestBatch(requests=[pb.WriteRequest(request_id=1, append=APPEND)])
    async with grpc.aio.insecure_channel(str(server.grpc)) as channel:
        async for _ in StreamsStub(channel).Write(iter([batch])):
            pass


REQUESTS: dict[str, Callable[[Addresses], Awaitable[None]]] = {
    "small POST": partial(send_http, "POST", 1),
    "large POST": partial(send_http, "POST", MIB),
    "PUT": partial(send_http, "PUT", 1),
    "Append": call_append,
    "Write": call_write,
}


def reject_at_once(kind: type) -> WriteFuture:
    raise ERRORS[kind]()


def reject_later(kind: type) -> WriteFuture:
    """Reject a write in the way of a stage that has deferred it."""
    future = WriteFuture()

    def resume() -> None:
        try:
            reject_at_once(kind)
        except ClusterError as error:
            future.set_result(error)

    asyncio.get_running_loop().call_soon(resume)
    return future


@pytest.mark.parametrize("reject", [reject_at_once, reject_later])
@pytest.mark.parametrize("kind", ERRORS)
async def test_rejected_write_is_freed_without_garbage_collection(
    kind: type, reject: Callable[[type], WriteFuture], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    submit = ForkStage.submit
    should_reject = False

    def reject_once(stage: ForkStage, command: WriteCommand, size: int) -> WriteFuture:
        nonlocal should_reject
        if not should_reject:
            return submit(stage, command, size)
        should_reject = False
        return reject(kind)

    monkeypatch.setattr(ForkStage, "submit", reject_once)
    leaks = []
    async with running_servers(tmp_path) as (node, gateway):
        await send_http("PUT", 0, node)
        for role, server in {"node": node, "gateway": gateway}.items():
            for name, send in REQUESTS.items():
                with count_instances(kind, where=lambda error: error.__traceback__ is not None) as count_errors:
                    should_reject = True
                    await send(server)
                    assert not should_reject
                    await send(server)  # The handler of the rejected write ends during this round trip.
                    if count_errors():
                        leaks.append(f"{name} at the {role}")
    assert leaks == []
