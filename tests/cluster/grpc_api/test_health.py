"""The standard health and reflection services, over a real gRPC channel."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest
from grpc_reflection.v1alpha.reflection_pb2_grpc import ServerReflectionStub

from tests.cluster.grpc_api.harness import grpc_server
from tests.cluster.http_server.harness import wait_until

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)

STREAMS = "durable_streams.v1.Streams"
ADMIN = "durable_streams.v1.Admin"
SERVING = HealthCheckResponse.SERVING
NOT_SERVING = HealthCheckResponse.NOT_SERVING


class HealthFixture:
    """A gRPC listener whose readiness and poll timing the test controls."""

    def __init__(self) -> None:
        self.ready = False
        self.polls = asyncio.Semaphore(0)
        self.listener = grpc_server(is_ready=lambda: self.ready, sleep=self._wait_for_poll)
        self.channel: Any = None
        self.stub: Any = None

    async def _wait_for_poll(self, _: float) -> None:
        await self.polls.acquire()

    async def check(self, service: str = "") -> int:
        return int((await self.stub.Check(HealthCheckRequest(service=service))).status)

    def watch(self, service: str = "") -> Any:
        return self.stub.Watch(HealthCheckRequest(service=service))


@asynccontextmanager
async def health_fixture() -> AsyncIterator[HealthFixture]:
    node = HealthFixture()
    await node.listener.start()
    try:
        async with grpc.aio.insecure_channel(f"127.0.0.1:{node.listener.port}") as node.channel:
            node.stub = HealthStub(node.channel)
            yield node
    finally:
        await node.listener.stop()


@pytest.mark.parametrize("service", ["", STREAMS])
async def test_check_returns_current_readiness(service: str) -> None:
    async with health_fixture() as node:
        for node.ready in (False, True, False):
            assert await node.check(service) == (SERVING if node.ready else NOT_SERVING)


async def test_unknown_service_fails_check_but_can_be_watched() -> None:
    async with health_fixture() as node:
        with pytest.raises(grpc.aio.AioRpcError) as unknown:
            await node.check(ADMIN)
        assert unknown.value.code() is grpc.StatusCode.NOT_FOUND
        watch = node.watch("unknown")
        assert (await watch.read()).status == HealthCheckResponse.SERVICE_UNKNOWN
        await node.listener.stop(1.0)
        assert await watch.read() is grpc.aio.EOF


async def test_watch_reports_each_change_at_next_poll() -> None:
    async with health_fixture() as node:
        watches = [node.watch(), node.watch(STREAMS)]
        for node.ready in (False, True, False):
            node.polls.release()
            assert [(await watch.read()).status for watch in watches] == [SERVING if node.ready else NOT_SERVING] * 2


async def test_cancelled_watch_does_not_affect_other_watchers() -> None:
    """In grpcio-health-checking 1.76, the remaining watchers stop receiving updates."""
    async with health_fixture() as node:
        remaining = node.watch()
        cancelled = node.watch()
        for watch in (remaining, cancelled):
            assert (await watch.read()).status == NOT_SERVING
        cancelled.cancel()
        await wait_until(lambda: len(node.listener.health._watchers) == 1)
        node.ready = True
        node.polls.release()
        assert (await remaining.read()).status == SERVING


async def test_watch_reports_change_first_seen_by_check() -> None:
    """The next poll sees no change, so ``Check`` itself must notify the watchers."""
    async with health_fixture() as node:
        watch = node.watch()
        assert (await watch.read()).status == NOT_SERVING
        node.ready = True
        assert await node.check() == SERVING
        assert (await watch.read()).status == SERVING


async def test_watch_reports_shutdown_without_delaying_it() -> None:
    async with health_fixture() as node:
        node.ready = True
        watch = node.watch()
        assert (await watch.read()).status == SERVING
        await node.listener.stop(3600)
        assert (await watch.read()).status == NOT_SERVING
        assert await watch.read() is grpc.aio.EOF
        assert await watch.code() is grpc.StatusCode.OK


async def test_reflection_lists_services() -> None:
    async with health_fixture() as node:
        stub: Any = ServerReflectionStub(node.channel)
        call = stub.ServerReflectionInfo(iter([ServerReflectionRequest(list_services="")]))
        listed = (await call.read()).list_services_response.service
        health = "grpc.health.v1.Health"
        reflection = "grpc.reflection.v1alpha.ServerReflection"
        assert sorted(service.name for service in listed) == [ADMIN, STREAMS, health, reflection]


async def test_reflection_describes_methods() -> None:
    async with health_fixture() as node:
        target = f"127.0.0.1:{node.listener.port}"

        def list_methods() -> set[str]:
            with grpc.insecure_channel(target) as channel:
                database = ProtoReflectionDescriptorDatabase(channel)
                file = database.FindFileContainingSymbol(STREAMS)
                return {method.name for method in file.service[0].method}

        assert {"Create", "Append", "Follow", "Write"} <= await asyncio.to_thread(list_methods)
