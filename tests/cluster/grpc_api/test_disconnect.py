"""Calls whose client disconnects just before the server sends something."""

import asyncio
import contextlib
import gc
import logging
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import Mock

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from durable_streams_cluster.grpc_api import disconnect
from durable_streams_cluster.grpc_api.auth import Caller
from durable_streams_cluster.grpc_api.health import HealthService
from durable_streams_cluster.grpc_api.limits import _CallContext
from tests.cluster.grpc_api.harness import grpc_node

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)


async def failing_send(message: object) -> None:
    """Fail as ``context.write`` does if gRPC has not yet told the handler that the client is gone."""
    raise grpc.aio.InternalError('Failed "execute_batch"')


async def test_failed_drain_notice_ends_write_call_as_cancelled(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with grpc_node() as node:
        write = node.handlers.write
        handler_task = asyncio.Future[Any]()

        async def write_to_closed_call(caller: Caller, read: Callable[[], Awaitable[object]], _: object) -> None:
            handler_task.set_result(asyncio.current_task())
            await write(caller, read, failing_send)

        monkeypatch.setattr(node.handlers, "write", write_to_closed_call)
        call = node.stub.Write()
        task = await handler_task
        node.handlers.drain()
        await task
        call.cancel()
        assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []
        assert node.world.metrics.grpc_calls == {("Write", "CANCELLED"): 1}


@pytest.mark.parametrize("method", ["Check", "Watch"])
async def test_failed_send_ends_other_calls_quietly(
    method: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    handler_task = asyncio.Future[Any]()

    async def handler(self: object, request: object, context: object) -> None:
        handler_task.set_result(asyncio.current_task())
        await failing_send(request)

    monkeypatch.setattr(HealthService, method, handler)
    async with grpc_node() as node, grpc.aio.insecure_channel(node.target) as channel:
        call = getattr(HealthStub(channel), method)(HealthCheckRequest())
        task = await handler_task
        await task
        call.cancel()
        assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


@pytest.mark.parametrize("does_send", [False, True])
async def test_handler_that_outlives_the_server_ends_quietly(
    does_send: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    handler_task = asyncio.Future[Any]()
    has_stopped = asyncio.Event()

    async def handler(self: object, request: object, context: Any) -> None:
        handler_task.set_result(asyncio.current_task())
        with contextlib.suppress(asyncio.CancelledError):  # As if the cancellation had not arrived yet.
            await has_stopped.wait()
        await has_stopped.wait()
        if does_send:
            await context.write(HealthCheckResponse())

    monkeypatch.setattr(HealthService, "Watch", handler)
    monkeypatch.setattr(disconnect, "CALL_END_TIMEOUT_S", 0)
    async with grpc_node() as node, grpc.aio.insecure_channel(node.target) as channel:
        call = HealthStub(channel).Watch(HealthCheckRequest())
        task = await handler_task
        call.cancel()
    has_stopped.set()
    await task
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


async def test_send_that_fails_in_a_cancelled_task_group_ends_call_quietly(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    handler_task = asyncio.Future[Any]()

    async def send_until_cancelled() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await failing_send(None)

    async def handler(self: object, request: object, context: object) -> None:
        handler_task.set_result(asyncio.current_task())
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(send_until_cancelled())

    monkeypatch.setattr(HealthService, "Watch", handler)
    async with grpc_node() as node, grpc.aio.insecure_channel(node.target) as channel:
        call = HealthStub(channel).Watch(HealthCheckRequest())
        task = await handler_task
        call.cancel()
        await asyncio.wait([task])
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


async def test_stop_waits_for_cancelled_handlers_of_its_own_server_only(monkeypatch: pytest.MonkeyPatch) -> None:
    """gRPC prints a traceback if the event loop closes just after a handler has ended."""
    handler_tasks = asyncio.Queue[Any]()

    async def handler(self: object, request: object, context: object) -> None:
        handler_tasks.put_nowait(asyncio.current_task())
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.1)

    monkeypatch.setattr(HealthService, "Watch", handler)
    monkeypatch.setattr(disconnect, "CALL_END_TIMEOUT_S", 3600)
    async with grpc_node() as other, grpc.aio.insecure_channel(other.target) as other_channel:
        other_call = HealthStub(other_channel).Watch(HealthCheckRequest())
        other_task = await handler_tasks.get()
        async with grpc_node() as node, grpc.aio.insecure_channel(node.target) as channel:
            call = HealthStub(channel).Watch(HealthCheckRequest())
            task = await handler_tasks.get()
            call.cancel()
        assert task.done()
        assert not other_task.done()
        other_call.cancel()


async def test_logs_nothing_if_header_send_fails_after_handler_is_cancelled(caplog: pytest.LogCaptureFixture) -> None:
    is_sending = asyncio.Event()
    may_fail = asyncio.Event()
    has_failed = asyncio.Event()

    async def send_headers(metadata: object) -> None:
        is_sending.set()
        await may_fail.wait()
        asyncio.get_running_loop().call_soon(has_failed.set)
        await failing_send(metadata)

    context = _CallContext(Mock(send_initial_metadata=send_headers), Mock(), None)
    handler = asyncio.create_task(context.send_initial_metadata(()))
    await is_sending.wait()
    handler.cancel()
    await asyncio.wait([handler])
    may_fail.set()
    await has_failed.wait()
    del context, handler
    gc.collect()  # asyncio logs an unretrieved exception when its task is freed.
    assert [record for record in caplog.records if record.levelno >= logging.WARNING] == []


async def test_reports_bug_that_coincides_with_disconnect(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def write(*args: object) -> None:
        raise ExceptionGroup("tasks failed", [grpc.aio.InternalError(), KeyError("bug")])

    async with grpc_node() as node:
        monkeypatch.setattr(node.handlers, "write", write)
        assert await node.stub.Write().code() is grpc.StatusCode.UNKNOWN
        assert "KeyError: 'bug'" in caplog.text
