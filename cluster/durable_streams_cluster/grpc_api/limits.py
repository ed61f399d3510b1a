"""Per-call limits on memory and time, enforced before a request is read and while a response is sent.

gRPC buffers a unary request before any application code runs, and does not account for a response once the handler has
returned it. The interceptor therefore serves every call as a client-streaming call of raw bytes. It authenticates the
caller first, then reads and parses the messages itself (``fields``), and writes potentially large responses itself. The
wire format is unchanged.
"""

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import grpc
from google.protobuf.descriptor_pool import Default as default_descriptor_pool  # noqa: N813
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from durable_streams_cluster.api.validation import TOO_LARGE, BadRequest
from durable_streams_cluster.common.errors import ClusterError, Overloaded
from durable_streams_cluster.common.fairness import FairCapacity, current_principal
from durable_streams_cluster.common.limits import GRPC_CALLS, KIB, MIB, GrpcLimits
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry, Usage
from durable_streams_cluster.common.single_flight import retrieve_exception
from durable_streams_cluster.grpc_api.disconnect import DisconnectGuard
from durable_streams_cluster.grpc_api.fields import PARSED_REQUEST_BYTES, decode_request
from durable_streams_cluster.grpc_api.health import PUBLIC_SERVICES, STREAMS_SERVICE
from durable_streams_cluster.grpc_api.heartbeats import MAX_UNANNOUNCED_BYTES, RESPONSE_BYTES_KEY
from durable_streams_cluster.grpc_api.relay import GrpcRelay, RelayedConnection, current_connection
from durable_streams_cluster.grpc_api.runner import ERROR_TRAILER, Context, RpcRunner
from durable_streams_cluster.grpc_api.sender import ResponseSender
from durable_streams_proto.v1.streams_pb2 import Error, FollowRequestBatch, WriteRequestBatch, WriteResponseBatch

SLOW_REQUEST_THRESHOLD_S = 0.1
"""A request that takes longer than this to arrive is slow. Few slow requests may be arriving at once."""
SLOW_REQUEST_TIMEOUT_S = 30.0
"""Timeout for receiving a slow request, such as a large one or one on a high-latency network."""
UNAUTHENTICATED_UNSENT_BYTES = 4 * MIB
"""Total size of the large responses that may be on their way to callers without credentials. One may exceed it."""
SMALL_RESPONSE_BYTES = 4 * KIB
MAX_PUBLIC_REQUEST_BYTES = 4 * KIB
"""Maximum size of a health or reflection request, which holds one name."""
SMALL_REQUEST_BYTES = 4 * KIB
"""A request of up to this size does not count against ``open_call_bytes``. The limit on calls bounds their total."""
UNAUTHENTICATED_STALL_S = 0.5
"""The time after which a send to a caller without credentials counts as stalled.

If the call ends during a stalled send, the server closes the connection, because gRPC keeps an abandoned response until
then. ``ResponseSender`` does not see all of these sends.
"""

_Handler = Any
"""A ``grpc.RpcMethodHandler``, as created by the generated code."""


class LimitsInterceptor(grpc.aio.ServerInterceptor):
    """Server interceptor that enforces the per-call limits.

    Args:
        limits: The limits.
        runner: Reads the credentials of a call, and reports the calls that are rejected here.
        disconnects: Wraps every call, including the sends of this interceptor.
        relay: None if authentication is disabled.
        large_methods: The methods whose responses may be large. The interceptor writes these responses itself, which
            costs one extra packet.
        sender: Charges the responses that the interceptor writes to the response budget.
        registry: Reports the use of the limits.
    """

    def __init__(
        self,
        limits: GrpcLimits,
        *,
        runner: RpcRunner,
        disconnects: DisconnectGuard,
        relay: GrpcRelay | None,
        large_methods: Collection[str],
        sender: ResponseSender,
        registry: LimitRegistry,
    ) -> None:
        self._limits = limits
        self._runner = runner
        self._disconnects = disconnects
        self._relay = relay
        self._large_methods = large_methods
        self._sender = sender
        self._calls = FairCapacity(Limit.GRPC_CALLS, GRPC_CALLS, registry)
        """The calls with credentials. gRPC itself limits the number of all calls."""
        max_slow_requests = limits.unfinished_bytes // limits.message_bytes + 1
        self._slow_requests = FairCapacity(Limit.SLOW_GRPC_REQUESTS, max_slow_requests, registry)
        self._held_requests = FairCapacity(Limit.OPEN_CALL_BYTES, limits.open_call_bytes, registry)
        """The request bytes of the calls that stay open for as long as their clients choose."""
        self._unauthenticated_calls = 0
        self._unauthenticated_unsent_bytes = 0
        self._handlers: dict[str, _Handler] = {}
        registry.register(Limit.UNAUTHENTICATED_CALLS, self._measure_unauthenticated_calls)
        registry.register(Limit.UNAUTHENTICATED_RESPONSE_BYTES, self._measure_unauthenticated_responses)

    def _measure_unauthenticated_calls(self) -> Usage:
        return Usage(self._unauthenticated_calls, self._limits.unauthenticated_calls)

    def _measure_unauthenticated_responses(self) -> Usage:
        return Usage(self._unauthenticated_unsent_bytes, UNAUTHENTICATED_UNSENT_BYTES)

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[_Handler]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> _Handler:
        """Return the method's handler, wrapped in the limits."""
        path = handler_call_details.method
        guard = self._disconnects.serve
        if path not in self._handlers:
            handler = await continuation(handler_call_details)
            if handler is None:
                return grpc.stream_unary_rpc_method_handler(partial(guard, self._reject_unknown_method))
            method = _Method(path, handler, is_large=path in self._large_methods)
            is_streaming = handler.response_streaming or method.is_large
            wrap = grpc.stream_stream_rpc_method_handler if is_streaming else grpc.stream_unary_rpc_method_handler
            self._handlers[path] = wrap(partial(guard, partial(self._serve, method)), None, handler.response_serializer)
        return self._handlers[path]

    async def _reject_unknown_method(self, context: Context) -> None:
        if self._relay is not None and (connection := self._relay.by_peer.get(context.peer())) is not None:
            _CallInput(context, connection).track()
            connection.count_rejected_call()
        # Without the trailer, a client would take the status for that of a proxy, and retry.
        error = Error(message="unknown method; the server may be an older version")
        await context.abort(grpc.StatusCode.UNIMPLEMENTED, error.message, ((ERROR_TRAILER, error.SerializeToString()),))

    async def _serve(self, method: _Method, context: Context) -> Any:
        connection = None
        if self._relay is not None and (connection := self._relay.by_peer.get(context.peer())) is None:
            # The client is gone, or a local process has connected to the internal port.
            await context.abort(grpc.StatusCode.UNAVAILABLE, "the connection is closed")
        try:
            if connection is None:
                return await self._call(method, _CallContext(context, method, None))
            current_connection.set(connection)
            call_input = _CallInput(context, connection)
            call_input.track()
            if not await self._authenticate(method, context):
                return await self._call_unauthenticated(method, context, call_input)
            connection.authenticate()
            with self._calls.hold():
                return await self._call(method, _CallContext(context, method, call_input))
        except (BadRequest, ClusterError) as error:
            if connection is not None:
                connection.count_rejected_call()
            await self._runner.reject(method.label, context, error)

    async def _authenticate(self, method: _Method, context: Context) -> bool:
        """Set the current principal, and return whether it has credentials. Only a public method may lack one."""
        try:
            principal = await self._runner.read_caller(context).authenticate()
        except BadRequest, ClusterError:
            if method.is_public:
                return False
            raise
        current_principal.set(principal.owner())
        return not principal.is_anonymous

    async def _call_unauthenticated(self, method: _Method, context: Context, call_input: _CallInput) -> Any:
        connection = call_input.connection
        # A connection's first call is always admitted, so that a flood cannot fail a load balancer's health check.
        if connection.unauthenticated_calls and self._unauthenticated_calls >= self._limits.unauthenticated_calls:
            raise Overloaded(Limit.UNAUTHENTICATED_CALLS)
        connection.unauthenticated_calls += 1
        self._unauthenticated_calls += 1
        write = partial(self._write_unauthenticated, context, connection)
        call_context = _UnauthenticatedCallContext(context, method, call_input, write)
        try:
            permit = asyncio.Event()
            connection.run_rate_limited(permit.set)
            await permit.wait()
            return await self._call(method, call_context, has_credentials=False)
        finally:
            call_context.release_request()
            connection.unauthenticated_calls -= 1
            self._unauthenticated_calls -= 1

    async def _write_unauthenticated(self, context: Context, connection: RelayedConnection, message: Message) -> None:
        size = message.ByteSize()
        unsent = self._unauthenticated_unsent_bytes
        is_droppable = size > SMALL_RESPONSE_BYTES and not isinstance(message, WriteResponseBatch)
        if is_droppable and unsent and unsent + size > UNAUTHENTICATED_UNSENT_BYTES:
            raise Overloaded(Limit.UNAUTHENTICATED_RESPONSE_BYTES)
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        self._unauthenticated_unsent_bytes += size
        try:
            await context.write(message)
        except asyncio.CancelledError:
            if loop.time() - started_s >= UNAUTHENTICATED_STALL_S:
                connection.abort_if_unauthenticated()
            raise
        finally:
            self._unauthenticated_unsent_bytes -= size

    async def _call(self, method: _Method, context: _CallContext, *, has_credentials: bool = True) -> Any:
        handler = method.handler
        if method.yields_responses:
            async for response in handler.stream_stream(context.requests(), context):
                await self._sender.send(response.ByteSize(), context.write(response))
            return None
        if handler.request_streaming:
            return await handler.stream_stream(context.requests(), context)
        request = await self._read_request(context, has_credentials=has_credentials)
        if not (handler.response_streaming or method.is_large):
            return await handler.unary_unary(request, context)
        size = request.ByteSize()
        with self._held_requests.hold(size) if size > SMALL_REQUEST_BYTES else nullcontext():
            if handler.response_streaming:
                return await handler.unary_stream(request, context)
            response = await handler.unary_unary(request, context)
            response_bytes = response.ByteSize()
            await self._sender.send(response_bytes, context.write_only_response(response, response_bytes))
        return None

    async def _read_request(self, context: _CallContext, *, has_credentials: bool) -> Any:
        read_task = asyncio.ensure_future(context.read())
        try:
            await asyncio.wait({read_task}, timeout=SLOW_REQUEST_THRESHOLD_S)
            if not read_task.done():
                # The relay bounds the requests of callers without credentials, so they take no permit from the others.
                with self._hold_slow_request() if has_credentials else nullcontext():
                    await asyncio.wait({read_task}, timeout=SLOW_REQUEST_TIMEOUT_S)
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

    @contextmanager
    def _hold_slow_request(self) -> Iterator[None]:
        """Hold a permit. The limit is too small for a reserve, so each principal's first request may exceed it."""
        principal = current_principal.get()
        if principal is None or self._slow_requests.is_used_by(principal):
            self._slow_requests.reserve(principal)
        else:
            self._slow_requests.charge(principal)  # There is a principal, so the relay bounds the bytes.
        try:
            yield
        finally:
            self._slow_requests.release(principal)


class _Method:
    """A registered method and the properties that select its limits."""

    def __init__(self, path: str, handler: _Handler, *, is_large: bool) -> None:
        service, name = path[1:].split("/")
        self.handler = handler
        self.is_large = is_large
        self.yields_responses = inspect.isasyncgenfunction(handler.stream_stream)
        self.is_public = service in PUBLIC_SERVICES
        self.label = name if service == STREAMS_SERVICE else f"{service.rpartition('.')[2]}.{name}"
        """The metric label."""
        descriptor = default_descriptor_pool().FindServiceByName(service).methods_by_name[name]
        self.request_type = GetMessageClass(descriptor.input_type)


class _CallInput:
    """The relay's view of one call; see ``RelayedCall``.

    Attributes:
        connection: The connection of the call.
        expects_end: Whether the call's only request has been read, and nothing after it.
    """

    def __init__(self, context: Context, connection: RelayedConnection) -> None:
        self._context = context
        self.connection = connection
        self.expects_end = False

    def track(self) -> None:
        """Report the call to the relay until gRPC has sent its status, which can be long after the handler returns."""
        task = asyncio.current_task()
        assert task is not None
        self.connection.begin_call(self)
        task.add_done_callback(lambda _: self.connection.end_call(self))

    def check_end_of_input(self) -> None:
        """Read past the only request. This is too slow to do for every call."""
        if self.expects_end:
            self.expects_end = False
            asyncio.ensure_future(self._context.read()).add_done_callback(self._on_read)

    def _on_read(self, read: asyncio.Future[Any]) -> None:
        if read.cancelled() or read.exception() is not None:
            return
        if read.result() is grpc.aio.EOF:
            self.connection.end_input(self)
        else:
            self.connection.abort()  # No gRPC client sends a second request.


class _CallContext:
    """The context that a handler sees: gRPC's own, with reads and writes that are subject to the limits."""

    def __init__(self, context: Context, method: _Method, call_input: _CallInput | None) -> None:
        self._context = context
        self._method = method
        self._input = call_input
        self.write: Callable[[Message], Awaitable[None]] = context.write
        self._headers_sent: asyncio.Future[None] | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    async def send_initial_metadata(self, metadata: Any) -> None:
        """Send the response headers, even if the caller is cancelled meanwhile.

        If the operation that carries the headers is cancelled, gRPC sends them again with the status. That fails, and
        the call never ends. A handler of a call without a deadline must therefore call this before its first write.
        """
        self._headers_sent = asyncio.ensure_future(self._context.send_initial_metadata(metadata))
        # If the client disconnects, the send can fail after the caller was cancelled. asyncio would log that error
        # unless it is retrieved, and ``asyncio.shield`` always logs it in Python 3.14.
        self._headers_sent.add_done_callback(retrieve_exception)
        await asyncio.wait([self._headers_sent])
        self._headers_sent.result()

    async def write_only_response(self, response: Message, size: int) -> None:
        """Send the response of a unary call, and announce its size first if it is large."""
        if size > MAX_UNANNOUNCED_BYTES:
            await self.send_initial_metadata(((RESPONSE_BYTES_KEY, str(size)),))
        await self.write(response)

    async def abort(self, *status: Any) -> None:
        """End the call with an error status, after any headers that are being sent."""
        if self._headers_sent is not None:
            await self._headers_sent
        await self._context.abort(*status)

    async def read(self) -> Any:
        """Return the next request, or ``grpc.aio.EOF``. Raises BadRequest."""
        data = await self._context.read()
        if data is grpc.aio.EOF:
            return data
        self._on_request(len(data))
        if self._input is not None:
            self._input.expects_end = not self._method.handler.request_streaming
        if self._method.is_public and len(data) > MAX_PUBLIC_REQUEST_BYTES:
            raise BadRequest("request", f"is larger than {MAX_PUBLIC_REQUEST_BYTES} bytes", TOO_LARGE)
        return decode_request(self._method.request_type, data)

    async def requests(self) -> AsyncIterator[Any]:
        """Yield the remaining requests."""
        while (request := await self.read()) is not grpc.aio.EOF:
            yield request

    def _on_request(self, size: int) -> None:
        self._release(size)

    def _release(self, size: int) -> None:
        if self._input is not None:
            self._input.connection.add_unfinished_bytes(-size)


class _UnauthenticatedCallContext(_CallContext):
    """The context of a call without credentials.

    A request counts against the relay's budget until the handler reads the next one or returns. The caller could
    otherwise hold one request in each call, for example by not reading the responses.
    """

    def __init__(
        self,
        context: Context,
        method: _Method,
        call_input: _CallInput,
        write: Callable[[Message], Awaitable[None]],
    ) -> None:
        super().__init__(context, method, call_input)
        self.write = write
        self._relayed = call_input.connection
        self._held_bytes = 0

    async def read(self) -> Any:
        """Release the previous request, and return the next one."""
        self.release_request()
        request = await super().read()
        if isinstance(request, WriteRequestBatch | FollowRequestBatch):
            parsed_bytes = len(request.requests) * PARSED_REQUEST_BYTES
            self._held_bytes += parsed_bytes
            self._relayed.add_unfinished_bytes(parsed_bytes)
        return request

    def release_request(self) -> None:
        """Stop counting the last request against the budget."""
        self._release(self._held_bytes)
        self._held_bytes = 0

    def _on_request(self, size: int) -> None:
        self._held_bytes = size
