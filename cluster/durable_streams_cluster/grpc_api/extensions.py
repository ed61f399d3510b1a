"""Extension point for gRPC services contributed by features.

A feature declares its protobuf service descriptors up front, because gRPC needs them before the listener starts. It
supplies the handlers once the node has joined a cluster. Only unary RPCs are supported.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any

import grpc
from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.write_once import WriteOnce
from durable_streams_cluster.grpc_api.auth import Caller, allow_any_principal
from durable_streams_cluster.grpc_api.errors import NOT_JOINED
from durable_streams_cluster.grpc_api.runner import Context, RpcRunner

RpcHandler = Callable[[Principal, Any], Awaitable[Message]]
"""Handler of one unary RPC. It receives the principal and the request message.

The call is already authenticated and charged to the rate limit. The handler checks the scopes, because they can depend
on the feature's state. It may raise ``BadRequest``, ``ClusterError`` or ``RpcFailure``.
"""

RpcHandlers = Mapping[str, RpcHandler]
"""Handlers by full method name, such as ``durable_streams.v1.Subscriptions.Claim``."""


def add_feature_service(
    server: grpc.aio.Server, service: ServiceDescriptor, handlers: WriteOnce[RpcHandlers], runner: RpcRunner
) -> None:
    """Route every method of ``service`` to its handler."""

    async def dispatch(method: MethodDescriptor, request: Message, caller: Caller) -> Message:
        if handlers.value is None:
            raise Unavailable(NOT_JOINED)
        return await handlers.value[method.full_name](caller.principal, request)

    async def serve(method: MethodDescriptor, request: Message, context: Context) -> Message:
        label = f"{service.name}.{method.name}"
        handler = partial(dispatch, method, request)
        return await runner.run(label, context, allow_any_principal, handler, append_bytes=request.ByteSize())

    add_methods(server, service, {method.name: partial(serve, method) for method in service.methods})


def add_methods(
    server: grpc.aio.Server, service: ServiceDescriptor, methods: Mapping[str, Callable[[Any, Context], Awaitable[Any]]]
) -> None:
    """Register the named methods of ``service``, which are unary or bidirectional. Its other methods are unknown."""
    handlers: dict[str, Any] = {}
    for name, serve in methods.items():
        method = service.methods_by_name[name]
        create = (
            grpc.stream_stream_rpc_method_handler if method.client_streaming else grpc.unary_unary_rpc_method_handler
        )
        request_type = GetMessageClass(method.input_type)
        response_type = GetMessageClass(method.output_type)
        handlers[name] = create(serve, request_type.FromString, response_type.SerializeToString)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service.full_name, handlers),))
