"""Admission, error mapping and metrics of every RPC except health checks and reflection."""

from collections.abc import Awaitable, Callable
from typing import Any, NoReturn

import grpc
from grpc.aio import ServicerContext

from durable_streams_cluster.api.deployment import check_deployment
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.authenticator import Authenticator, Credentials
from durable_streams_cluster.auth.principal import Authorize
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.grpc_api.auth import Caller, read_credentials, read_metadata
from durable_streams_cluster.grpc_api.disconnect import is_disconnect
from durable_streams_cluster.grpc_api.errors import GRPC_STATUS_NAMES, RpcFailure, encode_error
from durable_streams_cluster.grpc_api.link import DEPLOYMENT_KEY
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_proto.v1 import streams_pb2 as pb

ERROR_TRAILER = "ds-error-bin"
"""Name of the trailer that carries the serialized ``Error``."""
MAX_ERROR_MESSAGE_BYTES = 1536
"""Longer messages are truncated. Clients discard oversized trailers and then report RESOURCE_EXHAUSTED instead."""

Context = ServicerContext[Any, Any]


class RpcRunner:
    """Runner of RPC handlers. It admits each call, converts errors to gRPC statuses and counts the results."""

    def __init__(
        self, authenticator: Authenticator | None, clock: Clock, metrics: Metrics, deployment: Callable[[], str]
    ) -> None:
        """Pass None as ``authenticator`` only if authentication is disabled. ``deployment`` returns this server's."""
        self._deployment = deployment
        self._authenticator = authenticator
        self._clock = clock
        self._metrics = metrics

    def read_caller(self, context: Context) -> Caller:
        """Return the caller of an RPC, not yet authenticated. Raises BadRequest if its credentials are malformed."""
        if self._authenticator is None:
            return Caller(None, self._clock, Credentials())
        return Caller(self._authenticator, self._clock, read_credentials(context), context.peer())

    async def run[T](
        self,
        method: str,
        context: Context,
        authorize: Authorize,
        handler: Callable[[Caller], Awaitable[T]],
        *,
        requests: int = 1,
        append_bytes: int = 0,
        is_heartbeat: bool = False,
        is_streaming: bool = False,
    ) -> T:
        """Authenticate, charge and authorize a call, and then run its handler.

        Args:
            method: The metric label.
            context: The call.
            authorize: The permission check.
            handler: Returns the response. It may raise ``BadRequest``, ``ClusterError`` or ``RpcFailure``.
            requests: The requests to charge to the caller's rate limit.
            append_bytes: The bytes to charge to the caller's append rate limit.
            is_heartbeat: Whether the call is a heartbeat of a writer lease, which has a separate allowance.
            is_streaming: Whether the client decides how long the call lasts. Such a call has no latency.
        """
        metrics = self._metrics
        code = grpc.StatusCode.CANCELLED
        started_ns = metrics.monotonic_ns()
        try:
            caller = self.read_caller(context)
            await caller.admit(authorize, requests=requests, append_bytes=append_bytes, is_heartbeat=is_heartbeat)
            if (expected := read_metadata(context, DEPLOYMENT_KEY)) is not None:
                check_deployment(DEPLOYMENT_KEY, expected, self._deployment())
            response = await handler(caller)
        except (RpcFailure, BadRequest, ClusterError) as reason:
            error = encode_error(reason, self._metrics.limit_registry)
            code = getattr(grpc.StatusCode, GRPC_STATUS_NAMES[error.code])
            await abort(context, error)
        except Exception as reason:
            if not is_disconnect(reason):
                code = grpc.StatusCode.UNKNOWN
            raise
        else:
            code = grpc.StatusCode.OK
            return response
        finally:
            metrics.grpc_calls[method, code.name] += 1
            if not is_streaming:
                metrics.grpc_call_seconds[method].observe((metrics.monotonic_ns() - started_ns) / 1e9)

    async def run_streaming(
        self,
        method: str,
        context: Context,
        authorize: Authorize,
        handler: Callable[[Caller], Awaitable[None]],
        *,
        requests: int = 1,
    ) -> None:
        """Run a streaming call like :meth:`run`, and fail it if it loses its authorization.

        A unary call is left to finish within its timeout, because an error would claim that its write was not applied.
        """
        await self.run(
            method,
            context,
            authorize,
            lambda caller: caller.cancel_on_revocation(authorize, handler(caller)),
            requests=requests,
            is_streaming=True,
        )

    async def reject(self, method: str, context: Context, reason: BadRequest | ClusterError) -> NoReturn:
        """End and count a call that failed outside :meth:`run`."""
        error = encode_error(reason, self._metrics.limit_registry)
        self._metrics.grpc_calls[method, GRPC_STATUS_NAMES[error.code]] += 1
        await abort(context, error)


async def abort(context: Context, error: pb.Error) -> NoReturn:
    """End the call with the status of ``error`` and attach the error as a trailer."""
    if len(message := error.message.encode()) > MAX_ERROR_MESSAGE_BYTES:
        error.message = message[:MAX_ERROR_MESSAGE_BYTES].decode(errors="ignore") + "..."
    status = getattr(grpc.StatusCode, GRPC_STATUS_NAMES[error.code])
    await context.abort(status, error.message, ((ERROR_TRAILER, error.SerializeToString()),))
