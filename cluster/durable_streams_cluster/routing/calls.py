"""Calls between shards, carried by links."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Any, NoReturn

import msgspec

from durable_streams_cluster.api.shards import Method
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import OutcomeUnknown, Unavailable
from durable_streams_cluster.common.formats import decode_msgpack
from durable_streams_cluster.common.text import quote_value
from durable_streams_cluster.routing.messages import encode
from durable_streams_cluster.routing.shard_client import ShardClient
from durable_streams_proto.slots import SlotMap


class CallTable:
    """The handlers of a link's calls, by method. It decodes their requests. Any other method raises ``BadRequest``."""

    def __init__(self) -> None:
        self._handlers: dict[str, tuple[type, Callable[[Any], Awaitable[Any]]]] = {}
        self._stream_handlers: dict[str, tuple[type, Callable[[Any], AsyncGenerator[Any]]]] = {}

    def serve[Request, Response](
        self, method: Method[Request, Response], handler: Callable[[Request], Awaitable[Response]]
    ) -> None:
        """Register this node's handler for ``call``."""
        self._handlers[method.name] = method.request_type, handler

    def serve_stream[Request, Response](
        self, method: Method[Request, Response], handler: Callable[[Request], AsyncGenerator[Response]]
    ) -> None:
        """Register this node's handler for ``stream``."""
        self._stream_handlers[method.name] = method.request_type, handler

    def restricted_to(self, *methods: Method[Any, Any]) -> CallTable:
        """Return a table that has only the current handlers of ``methods``."""
        table = CallTable()
        names = {method.name for method in methods}
        table._handlers = {name: entry for name, entry in self._handlers.items() if name in names}
        table._stream_handlers = {name: entry for name, entry in self._stream_handlers.items() if name in names}
        return table

    async def handle_call(self, method: str, request: bytes) -> bytes:
        """Execute a call from a link and return its response."""
        if method not in self._handlers:
            raise self._unknown_method(method)
        request_type, handler = self._handlers[method]
        return encode(await handler(_decode(request, request_type)))

    async def handle_stream(self, method: str, request: bytes) -> AsyncGenerator[bytes]:
        """Execute a streaming call from a link and yield its responses."""
        if method not in self._stream_handlers:
            raise self._unknown_method(method)
        request_type, handler = self._stream_handlers[method]
        async with aclosing(handler(_decode(request, request_type))) as responses:
            async for response in responses:
                yield encode(response)

    def _unknown_method(self, method: str) -> Exception:
        return BadRequest("method", f"{quote_value(method)} is not allowed on this link")


class RoutedShardCalls(CallTable):
    """The ``ShardCalls`` of a node of a sharded deployment, and the ``CallTable`` for the links that it accepts."""

    def __init__(self, shard: int, slots: SlotMap, client_of: Callable[[int], ShardClient]) -> None:
        """Create the calls of a node of ``shard``. ``client_of`` is only asked for the other shards."""
        super().__init__()
        self.shard = shard
        self.slots = slots
        self._client_of = client_of

    async def call[Request, Response](
        self, shard: int, method: Method[Request, Response], request: Request, *, timeout_s: float
    ) -> Response:
        """Call the shard's leader if it is known, otherwise any member. A call that was sent is never retried."""
        if shard != self.shard:
            return await self._client_of(shard).call(method, request, timeout_s=timeout_s)
        try:
            async with asyncio.timeout(timeout_s):
                response: Response = await self._handlers[method.name][1](request)
        except TimeoutError:
            raise OutcomeUnknown(f"call {method.name} did not finish within {timeout_s:g} s") from None
        return response

    def stream[Request, Response](
        self, shard: int, method: Method[Request, Response], request: Request
    ) -> AsyncGenerator[Response]:
        """Call a streaming method. The handler is paused while the caller does not consume its responses."""
        if shard != self.shard:
            return self._client_of(shard).stream(method, request)
        return self._stream_handlers[method.name][1](request)

    def _unknown_method(self, method: str) -> Exception:
        return Unavailable(f"shard {self.shard} has no handler for {method}; it is starting or runs an older version")


class SingleShardCalls(RoutedShardCalls):
    """The ``ShardCalls`` of a cluster with one shard. Every call runs on this node."""

    def __init__(self) -> None:
        super().__init__(0, SlotMap.even(1), dict[int, ShardClient]().__getitem__)


class NoStreams:
    """The stand-in for the ``StreamService`` of a link that carries only calls. Every use raises ``BadRequest``."""

    def __getattr__(self, name: str) -> NoReturn:
        raise BadRequest(name, "is not allowed on a link that carries only calls")


def _decode(request: bytes, request_type: type) -> Any:
    try:
        return decode_msgpack(request, request_type, "the request")
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadRequest("request", f"cannot be decoded: {error}") from None
