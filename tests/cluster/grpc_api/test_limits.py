"""What nobody waits for has bounds: requests that do not end, replies that are not taken."""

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
    """As of ``abort``."""


class Context:
    """One call: the request comes when it is told to."""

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

    async def found(details: object) -> Any:
        return handler

    return await bounds.intercept_service(found, SimpleNamespace(method=method))  # type: ignore[arg-type]


def test_requests_that_arrive_slowly_are_few(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever sent the first half of many large ones could fill the memory of a node, without a token."""
    monkeypatch.setattr(limits, "AT_ONCE_S", 0)

    async def play() -> None:
        bounds = Bounds(2, (), at_once)
        call = (await handler_of(bounds)).stream_unary
        contexts = [Context() for _ in range(2)]
        slow = [asyncio.create_task(call(None, each)) for each in contexts]
        await until(lambda: bounds._arriving == 2)
        with pytest.raises(Ended, match="RESOURCE_EXHAUSTED"):
            await call(None, Context())
        for each in contexts:
            each.request.set_result(REQUEST)
        assert [each.next_offset for each in await asyncio.gather(*slow)] == ["s", "s"]
        assert bounds._arriving == 0
        monkeypatch.setattr(limits, "ARRIVES_S", 0)
        late = Context()
        with pytest.raises(Ended, match="DEADLINE_EXCEEDED"):
            await call(None, late)
        assert late.request.cancelled()

    run(play())


def test_a_call_without_a_request_ends() -> None:
    async def play() -> None:
        context = Context()
        context.request.set_result(grpc.aio.EOF)
        with pytest.raises(Ended, match="INTERNAL"):
            await (await handler_of(Bounds(1, (), at_once))).stream_unary(None, context)

    run(play())


def test_a_large_reply_counts_until_it_is_taken() -> None:
    async def play() -> None:
        counted = []

        def taking(taken: bool) -> Callable[[int, Awaitable[None]], Awaitable[bool]]:
            async def sent(size: int, sending: Awaitable[None]) -> bool:
                counted.append(size)
                await sending
                return taken

            return sent

        for taken in (True, False):
            context = Context()
            context.request.set_result(REQUEST)
            call = (await handler_of(Bounds(1, ("/x/Read",), taking(taken)), "/x/Read")).stream_stream
            if taken:
                await call(None, context)
            else:
                with pytest.raises(Ended, match="UNAVAILABLE"):
                    await call(None, context)
            assert context.sent == [pb.Page(next_offset="s")]
        assert counted == [pb.Page(next_offset="s").ByteSize()] * 2

    run(play())
