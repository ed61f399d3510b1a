"""Memory and time limits for slow clients: requests that never complete and responses that are never read.

gRPC buffers a unary request before any application code runs, and does not account for a response once the handler has
returned it. The interceptor therefore serves every single-request call as a client-streaming call. It reads the request
itself and writes potentially large responses itself, so it can limit both. The wire format is unchanged.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Any

import grpc
from grpc.aio import ServicerContext

SLOW_REQUEST_THRESHOLD_S = 0.1
"""Requests that arrive within this time are not limited in number."""
SLOW_REQUEST_TIMEOUT_S = 30.0
"""Timeout for slow requests, which are large or come from far away. Their number is limited."""

_Context = ServicerContext[Any, Any]
_Handler = Any
"""A ``grpc.RpcMethodHandler``, as created by the generated code."""


class Bounds(grpc.aio.ServerInterceptor):
    """Server interceptor that enforces the slow-client limits on every call."""

    def __init__(
        self, most: int, large: Collection[str], taken: Callable[[int, Awaitable[None]], Awaitable[bool]]
    ) -> None:
        """Initialize the interceptor.

        Args:
            most: The maximum number of slow requests that may be arriving at once.
            large: The methods whose responses may be large. Writing a response explicitly costs one extra packet.
            taken: Awaits the sending of the given number of bytes, and returns whether it completed in time.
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
        """Wrap the handler of a single-request method. Client-streaming methods pass through unchanged."""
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
                await context.abort(grpc.StatusCode.UNAVAILABLE, "the client did not read the response in time")

        if handler.response_streaming:
            return grpc.stream_stream_rpc_method_handler(many, *codecs)
        if handler_call_details.method in self._large:
            return grpc.stream_stream_rpc_method_handler(large, *codecs)
        return grpc.stream_unary_rpc_method_handler(one, *codecs)

    async def _request(self, context: _Context) -> Any:
        reading = asyncio.ensure_future(context.read())
        try:
            await asyncio.wait({reading}, timeout=SLOW_REQUEST_THRESHOLD_S)
            if not reading.done():
                if self._arriving >= self._most:
                    await context.abort(
                        grpc.StatusCode.RESOURCE_EXHAUSTED, "too many requests are arriving slowly; nothing was stored"
                    )
                self._arriving += 1
                try:
                    await asyncio.wait({reading}, timeout=SLOW_REQUEST_TIMEOUT_S)
                finally:
                    self._arriving -= 1
            if not reading.done():
                await context.abort(
                    grpc.StatusCode.DEADLINE_EXCEEDED, f"the request did not arrive within {SLOW_REQUEST_TIMEOUT_S:g} s"
                )
            request = reading.result()
        finally:
            reading.cancel()
        if request is grpc.aio.EOF:
            await context.abort(grpc.StatusCode.INTERNAL, "the call has no request message")
        return request
