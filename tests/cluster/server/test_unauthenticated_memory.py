"""Large requests without credentials to every RPC and HTTP route, none of which may leave them in memory.

The garbage collector is off, because a server runs it rarely. The tests wait for the heap to shrink, so a slow machine
only delays them.
"""

import asyncio
import contextlib
import gc
import re
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from google.protobuf import descriptor_pool

from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.grpc_api import relay
from durable_streams_cluster.grpc_api import server as grpc_server
from durable_streams_cluster.http_server import connection
from durable_streams_proto.v1.streams_pb2 import WriteRequestBatch
from tests.cluster.server.access_harness import auth_file, running_deployment
from tests.cluster.server.test_access_table import served_rpcs
from tests.support.heap import heap_bytes, requires_mallinfo
from tests.support.raw_grpc import raw_grpc_connection

pytestmark = [pytest.mark.slow, requires_mallinfo]

REQUESTS = 4
REQUEST_BYTES = MIB
MAX_GROWTH_BYTES = REQUESTS * REQUEST_BYTES // 2
PUBLIC_RPCS = (
    "grpc.health.v1.Health.Check",
    "grpc.health.v1.Health.Watch",
    "grpc.reflection.v1alpha.ServerReflection.ServerReflectionInfo",
)
HOLDS_REQUEST = "durable_streams.v1.Streams.WatchTopology"
"""The relay's budget bounds the requests of this call; see ``tests/cluster/grpc_api/test_limits.py``."""
PADDING = b"\xfa\x7f\x80\x80\x40" + bytes(REQUEST_BYTES)
"""An unknown field, which is valid in every message."""
POLICIES = {"anonymous": auth_file(), "no-anonymous": re.sub(r"\[anonymous\]\s+allow = \[\]", "", auth_file())}


@pytest.fixture(autouse=True)
def _without_gc_and_throttling(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for listener in (relay, connection):
        monkeypatch.setattr(listener, "BYTES_PER_PERMIT", 256 * KIB)
    gc.disable()
    yield
    gc.enable()


@pytest.fixture(autouse=True)
def _with_small_read_buffers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Bound gRPC's read buffer. It grows with a connection's largest burst, which would look like a kept request."""
    channel_options = grpc_server.channel_options
    bound = ("grpc.experimental.tcp_max_read_buffer_size", 64 * KIB)
    monkeypatch.setattr(grpc_server, "channel_options", lambda limits: [*channel_options(limits), bound])


@contextlib.asynccontextmanager
async def bounded_heap(name: str) -> AsyncIterator[contextlib.AsyncExitStack]:
    """Require that the heap returns to about its size before the block, while the block's connections stay open."""
    before = heap_bytes()
    async with contextlib.AsyncExitStack() as connections:
        yield connections
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(20):
                while heap_bytes() - before >= MAX_GROWTH_BYTES:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
                return
        pytest.fail(f"{name} holds {heap_bytes() - before} bytes")


@pytest.mark.parametrize(("server", "policy"), [*(("node", policy) for policy in POLICIES), ("gateway", "anonymous")])
async def test_no_rpc_keeps_a_request(server: str, policy: str, tmp_path: Path) -> None:
    async with running_deployment(tmp_path) as deployment:
        names = {f"durable_streams.v1.{name}" for name in await served_rpcs(deployment, server)} - {HOLDS_REQUEST}
        deployment.set_policy(POLICIES[policy])
        for name in (*PUBLIC_RPCS, *sorted(names)):
            method = descriptor_pool.Default().FindMethodByName(name)
            async with bounded_heap(name) as connections:
                client = await connections.enter_async_context(raw_grpc_connection(deployment.grpc_targets[server]))
                for _ in range(REQUESTS):
                    call = client.open_call(f"/{method.containing_service.full_name}/{method.name}")
                    await client.send_large_message(call, PADDING)
                # Calls are served in order of arrival, so the requests have reached their handlers after this one.
                barrier = client.open_call("/grpc.health.v1.Health/Check")
                client.send_message(barrier, b"")
                assert await client.status(barrier) == 0, name


@pytest.mark.parametrize("server", ["node", "gateway"])
async def test_write_calls_keep_few_unread_responses(server: str, tmp_path: Path) -> None:
    batch = WriteRequestBatch(requests=[{"delete": {"path": "a"}}] * 1000).SerializeToString()
    async with running_deployment(tmp_path) as deployment, bounded_heap("Write") as connections:
        client = await connections.enter_async_context(raw_grpc_connection(deployment.grpc_targets[server]))
        for _ in range(REQUESTS):
            call = client.open_call("/durable_streams.v1.Streams/Write")
            for _ in range(5):
                await client.send_large_message(call, batch)
        # The first connection has no flow-control window left for a response.
        other = await connections.enter_async_context(raw_grpc_connection(deployment.grpc_targets[server]))
        for _ in range(30):  # The calls take a few requests in each iteration of the event loop.
            barrier = other.open_call("/grpc.health.v1.Health/Check")
            other.send_message(barrier, b"")
            assert await other.status(barrier) == 0


async def test_no_route_keeps_a_request(tmp_path: Path) -> None:
    async with running_deployment(tmp_path) as deployment:
        url = deployment.urls["node"]
        host, port = url.removeprefix("http://").split(":")
        paths = (await deployment.http.get(f"{url}/openapi.json")).json()["paths"]
        for path, operations in paths.items():
            for method in operations.keys() & {"get", "head", "put", "post", "patch", "delete"}:
                line = f"{method.upper()} {re.sub(r'{.*?}', 'a', path)} HTTP/1.1"
                head = f"{line}\r\nhost: {host}\r\ncontent-type: text/plain\r\ncontent-length: {REQUEST_BYTES}\r\n\r\n"
                async with bounded_heap(line) as connections:
                    for _ in range(REQUESTS):
                        reader, writer = await asyncio.open_connection(host, int(port))
                        connections.callback(writer.close)
                        connections.callback(writer.transport.abort)
                        writer.write(head.encode() + bytes(REQUEST_BYTES))
                        with contextlib.suppress(ConnectionError):  # The server may also close the connection.
                            await reader.readline()
