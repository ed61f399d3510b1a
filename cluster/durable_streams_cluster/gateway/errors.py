"""Conversion of the errors of the gateway's own SDK calls to server errors. This module performs no I/O."""

import math

from durable_streams_client import errors
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import (
    ClusterError,
    OutcomeUnknown,
    Overloaded,
    OverQuota,
    StorageFull,
    Unavailable,
)


def to_exception(error: errors.DurableStreamError) -> BadRequest | ClusterError:
    """Return the exception to report to the gateway's client."""
    match error:
        case errors.BadRequestError():
            field = error.field or "request"
            return BadRequest(field, str(error).removeprefix(field).strip(), error.code)
        case errors.StorageFullError():
            return StorageFull(str(error), math.ceil(error.retry_after_s))
        case errors.OverloadedError(is_over_quota=True):
            return OverQuota(str(error), math.ceil(error.retry_after_s))
        case errors.OverloadedError():
            return Overloaded(str(error), math.ceil(error.retry_after_s))
        case errors.AuthenticationError() | errors.PermissionDeniedError():
            return Unavailable(f"{describe_connection_failure(error)}; nothing was stored")
        case _ if error.maybe_applied:
            return OutcomeUnknown(str(error))
        case _:
            return Unavailable(str(error))


def describe_connection_failure(error: errors.DurableStreamError, *, with_advice: bool = False) -> str:
    """Return why a call to a node failed. ``with_advice`` adds how to reach a node, for the operator."""
    if isinstance(error, errors.AuthenticationError | errors.PermissionDeniedError):
        return f"the cluster rejected this gateway's token (DURABLE_STREAMS_TOKEN, or the auth-file): {error}"
    advice = "start a node there (durable-streams serve), or set --target to a node's --grpc address"
    return f"{error}. Next step: {advice}" if with_advice else str(error)
