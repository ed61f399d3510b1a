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
"""A request that takes longer than this to arrive is slow, and counts against ``max_slow_requests``."""
SLOW_REQUEST_TIMEOUT_S = 30.0
"""Timeout for receiving a slow request, such as a large one or one on a high-latency link."""

_Context = ServicerContext[Any, Any]
_Handler = Any
"""A ``grpc.RpcMethodHandler``, as created by the generated code."""


class SlowClientInterceptor(grpc.aio.ServerInterceptor):
    """Server interceptor that enforces the slow-client limits on every call."""

    def __init__(
        self,
        max_slow_requests: int,
        large_methods: Collection[str],
        send_with_timeout: Callable[[int, Awaitable[None]], Awaitable[bool]],
    ) -> None:
        """Initialize the interceptor.

        Args:
            max_slow_requests: The maximum number of slow requests that may be arriving at once.
            large_methods: The methods whose responses may be large. The interceptor writes these responses itself,
                which costs one extra packet.
            send_with_timeout: Awaits a send of the given number of bytes, and returns whether it completed in time.
        """
        self._max_slow_requests = max_slow_requests
        self._large_methods = large_methods
        self._send_with_timeout = send_with_timeout
        self._slow_requests = 0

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

        async def serve_streaming(_: object, context: _Context) -> None:
            await handler.unary_stream(await self._read_request(context), context)

        async def serve_unary(_: object, context: _Context) -> Any:
            return await handler.unary_unary(await self._read_request(context), context)

        async def serve_large_unary(_: object, context: _Context) -> None:
            response = await serve_unary(_, context)
            if not await self._send_with_timeout(response.ByteSize(), context.write(response)):
                await context.abort(grpc.StatusCode.UNAVAILABLE, "the client did not read the response in time")

        if handler.response_streaming:
            return grpc.stream_stream_rpc_method_handler(serve_streaming, *codecs)
        if handler_call_details.method in self._large_methods:
            return grpc.stream_stream_rpc_method_handler(serve_large_unary, *codecs)
        return grpc.stream_unary_rpc_method_handler(serve_unary, *codecs)

    async def _read_request(self, context: _Context) -> Any:
        read_task = asyncio.ensure_future(context.read())
        try:
            await asyncio.wait({read_task}, timeout=SLOW_REQUEST_THRESHOLD_S)
            if not read_task.done():
                if self._slow_requests >= self._max_slow_requests:
                    await context.abort(
                        grpc.StatusCode.RESOURCE_EXHAUSTED, "too many requests are arriving slowly; nothing was stored"
                    )
                self._slow_requests += 1
                try:
                    await asyncio.wait({read_task}, timeout=SLOW_REQUEST_TIMEOUT_S)
                finally:
                    self._slow_requests -= 1
            if not read_task.done():
                await context.abort(
                    grpc.StatusCode.DEADLINE_EXCEEDED, f"the request did not arrive within {SLOW_REQUEST_TIMEOUT_S:g} s"
                )
            request = read_task.result()
        finally:
            read_task.cancel()
        if request is grpc.aio.EOF:
            await context.abort(grpc.StatusCode.INTERNAL, "the call has no request message")
        return request
