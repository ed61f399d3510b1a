"""Limits for slow clients: requests that never complete and responses that are never read."""

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import grpc
import pytest

from durable_streams_cluster.grpc_api import limits
from durable_streams_cluster.grpc_api.limits import Bounds
from durable_streams_proto.v1 import streams_pb2 as pb
from tests.cluster.http_server.harness import until
from tests.cluster.transport.harness import run

REQUEST = pb.HeadRequest(path="s")


class Ended(Exception):
    """Raised by the fake context's ``abort``."""


class Context:
    """A fake call context. The request arrives when the test resolves its future."""

    def __init__(self) -> None:
        self.request: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.sent: list[object] = []

    async def read(self) -> Any:
        return await self.request

    async def write(self, message: object) -> None:
        self.sent.append(message)

    async def abort(self, code: grpc.StatusCode, details: str) -> None:
        raise Ended(code)


async def reply_to(request: pb.HeadRequest, context: Context) -> pb.Page:
    return pb.Page(next_offset=request.path)


async def at_once(size: int, sending: Awaitable[None]) -> bool:
    await sending
    return True


async def handler_of(bounds: Bounds, method: str = "/x/Head") -> Any:
    handler = grpc.unary_unary_rpc_method_handler(reply_to)  # type: ignore[arg-type]

    async def continuation(details: object) -> Any:
        return handler

    return await bounds.intercept_service(continuation, SimpleNamespace(method=method))  # type: ignore[arg-type]


def test_requests_that_arrive_slowly_are_few(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise an unauthenticated client could exhaust the node's memory with many half-sent large requests."""
    monkeypatch.setattr(limits, "SLOW_REQUEST_THRESHOLD_S", 0)

    async def scenario() -> None:
        bounds = Bounds(2, (), at_once)
        call = (await handler_of(bounds)).stream_unary
        contexts = [Context() for _ in range(2)]
        slow = [asyncio.create_task(call(None, context)) for context in contexts]
        await until(lambda: bounds._arriving == 2)
        with pytest.raises(Ended, match="RESOURCE_EXHAUSTED"):
            await call(None, Context())
        for context in contexts:
            context.request.set_result(REQUEST)
        assert [page.next_offset for page in await asyncio.gather(*slow)] == ["s", "s"]
        assert bounds._arriving == 0
        monkeypatch.setattr(limits, "SLOW_REQUEST_TIMEOUT_S", 0)
        late = Context()
        with pytest.raises(Ended, match="DEADLINE_EXCEEDED"):
            await call(None, late)
        assert late.request.cancelled()

    run(scenario())


def test_a_call_without_a_request_ends() -> None:
    async def scenario() -> None:
        context = Context()
        context.request.set_result(grpc.aio.EOF)
        with pytest.raises(Ended, match="INTERNAL"):
            await (await handler_of(Bounds(1, (), at_once))).stream_unary(None, context)

    run(scenario())


def test_a_large_reply_counts_until_it_is_taken() -> None:
    async def scenario() -> None:
        counted = []

        def make_sender(taken: bool) -> Callable[[int, Awaitable[None]], Awaitable[bool]]:
            async def send(size: int, sending: Awaitable[None]) -> bool:
                counted.append(size)
                await sending
                return taken

            return send

        for taken in (True, False):
            context = Context()
            context.request.set_result(REQUEST)
            call = (await handler_of(Bounds(1, ("/x/Read",), make_sender(taken)), "/x/Read")).stream_stream
            if taken:
                await call(None, context)
            else:
                with pytest.raises(Ended, match="UNAVAILABLE"):
                    await call(None, context)
            assert context.sent == [pb.Page(next_offset="s")]
        assert counted == [pb.Page(next_offset="s").ByteSize()] * 2

    run(scenario())
