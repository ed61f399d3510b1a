"""Limits for slow clients: requests that never complete and responses that are never read."""

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from durable_streams_cluster.grpc_api import limits
from durable_streams_cluster.grpc_api.limits import SlowClientInterceptor
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.http_server.harness import wait_until
from tests.cluster.transport.harness import run

REQUEST = pb.HeadRequest(path="s")


class Aborted(Exception):
    """Raised by the fake context's ``abort``."""


class FakeContext:
    """A fake call context. The request arrives when the test resolves its future."""

    def __init__(self) -> None:
        self.request: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.sent: list[object] = []

    async def read(self) -> Any:
        return await self.request

    async def write(self, message: object) -> None:
        self.sent.append(message)

    async def abort(self, code: grpc.StatusCode, details: str) -> None:
        raise Aborted(code)


async def echo_path(request: pb.HeadRequest, context: FakeContext) -> pb.Page:
    return pb.Page(next_offset=request.path)


async def send_immediately(size: int, sending: Awaitable[None]) -> bool:
    await sending
    return True


async def intercept(interceptor: SlowClientInterceptor, method: str = "/x/Head") -> Any:
    handler = grpc.unary_unary_rpc_method_handler(echo_path)  # type: ignore[arg-type]

    async def continuation(details: object) -> Any:
        return handler

    return await interceptor.intercept_service(continuation, SimpleNamespace(method=method))  # type: ignore[arg-type]


def test_limits_number_and_duration_of_slow_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without these limits, an unauthenticated client could exhaust the node's memory with half-sent requests."""
    monkeypatch.setattr(limits, "SLOW_REQUEST_THRESHOLD_S", 0)

    async def scenario() -> None:
        interceptor = SlowClientInterceptor(2, (), send_immediately)
        call = (await intercept(interceptor)).stream_unary
        contexts = [FakeContext() for _ in range(2)]
        slow = [asyncio.create_task(call(None, context)) for context in contexts]
        await wait_until(lambda: interceptor._slow_requests == 2)
        with pytest.raises(Aborted, match="RESOURCE_EXHAUSTED"):
            await call(None, FakeContext())
        for context in contexts:
            context.request.set_result(REQUEST)
        assert [page.next_offset for page in await asyncio.gather(*slow)] == ["s", "s"]
        assert interceptor._slow_requests == 0
        monkeypatch.setattr(limits, "SLOW_REQUEST_TIMEOUT_S", 0)
        late = FakeContext()
        with pytest.raises(Aborted, match="DEADLINE_EXCEEDED"):
            await call(None, late)
        assert late.request.cancelled()

    run(scenario())


def test_aborts_call_without_request() -> None:
    async def scenario() -> None:
        context = FakeContext()
        context.request.set_result(grpc.aio.EOF)
        with pytest.raises(Aborted, match="INTERNAL"):
            await (await intercept(SlowClientInterceptor(1, (), send_immediately))).stream_unary(None, context)

    run(scenario())


def test_large_response_is_charged_until_sent() -> None:
    async def scenario() -> None:
        sizes = []

        def make_sender(succeeds: bool) -> Callable[[int, Awaitable[None]], Awaitable[bool]]:
            async def send(size: int, sending: Awaitable[None]) -> bool:
                sizes.append(size)
                await sending
                return succeeds

            return send

        for succeeds in (True, False):
            context = FakeContext()
            context.request.set_result(REQUEST)
            call = (
                await intercept(SlowClientInterceptor(1, ("/x/Read",), make_sender(succeeds)), "/x/Read")
            ).stream_stream
            if succeeds:
                await call(None, context)
            else:
                with pytest.raises(Aborted, match="UNAVAILABLE"):
                    await call(None, context)
            assert context.sent == [pb.Page(next_offset="s")]
        assert sizes == [pb.Page(next_offset="s").ByteSize()] * 2

    run(scenario())
