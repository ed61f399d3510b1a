"""What a call over gRPC may hold while the other side does nothing: a request that does not end, a reply not taken.

gRPC gathers a request before any code of ours runs, and once a reply is given to it, nobody counts that. So each call
with one request is served as one with any number: we read the request, and where it may be large write the reply, and
both have bounds. On the wire there is no difference.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Any

import grpc
from grpc.aio import ServicerContext

AT_ONCE_S = 0.1
"""A request that is here within this time is one of any number."""
ARRIVES_S = 30.0
"""Others, which are large or of somebody far away, have so long; ``most`` of them at a time."""

_Context = ServicerContext[Any, Any]
_Handler = Any
"""As the generated code makes it: with what answers one kind of call."""


class Bounds(grpc.aio.ServerInterceptor):
    """Sees to every call of one listener."""

    def __init__(
        self, most: int, large: Collection[str], taken: Callable[[int, Awaitable[None]], Awaitable[bool]]
    ) -> None:
        """Bounds for one listener.

        Args:
            most: requests that may arrive slowly at a time.
            large: methods whose replies may be large: each takes a packet more.
            taken: awaits the sending of so many bytes; whether they were taken while there was time for that.
        """
        self._most = most
        self._large = large
        self._taken = taken
        self._arriving = 0

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[_Handler]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> _Handler:
        """See ``grpc.aio``."""
        handler = await continuation(handler_call_details)
        if handler is None or handler.request_streaming:
            return handler
        codecs = handler.request_deserializer, handler.response_serializer

        async def many(_: object, context: _Context) -> None:
            await handler.unary_stream(await self._request(context), context)

        async def one(_: object, context: _Context) -> Any:
            return await handler.unary_unary(await self._request(context), context)

        async def large(_: object, context: _Context) -> None:
            reply = await one(_, context)
            if not await self._taken(reply.ByteSize(), context.write(reply)):
                await context.abort(grpc.StatusCode.UNAVAILABLE, "the reply was not taken")

        if handler.response_streaming:
            return grpc.stream_stream_rpc_method_handler(many, *codecs)
        if handler_call_details.method in self._large:
            return grpc.stream_stream_rpc_method_handler(large, *codecs)
        return grpc.stream_unary_rpc_method_handler(one, *codecs)

    async def _request(self, context: _Context) -> Any:
        reading = asyncio.ensure_future(context.read())
        try:
            await asyncio.wait({reading}, timeout=AT_ONCE_S)
            if not reading.done():
                if self._arriving >= self._most:
                    await context.abort(
                        grpc.StatusCode.RESOURCE_EXHAUSTED, "too many requests are arriving slowly; nothing was stored"
                    )
                self._arriving += 1
                try:
                    await asyncio.wait({reading}, timeout=ARRIVES_S)
                finally:
                    self._arriving -= 1
            if not reading.done():
                await context.abort(
                    grpc.StatusCode.DEADLINE_EXCEEDED, f"the request was not here within {ARRIVES_S:g} s"
                )
            request = reading.result()
        finally:
            reading.cancel()
        if request is grpc.aio.EOF:
            await context.abort(grpc.StatusCode.INTERNAL, "there is no request")
        return request
