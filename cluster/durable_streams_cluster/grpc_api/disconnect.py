"""Handling of sends that fail because the client has cancelled the call or disconnected.

gRPC cancels the handler of such a call, but a send can fail first. This is common at shutdown, when the node sends to
every open call. gRPC ignores the resulting ``ExecuteBatchError`` only if it has already processed the cancellation, and
never if a task group has wrapped the error. Otherwise it prints a traceback.

The server also stops as soon as its last client has disconnected, without waiting for the handler to notice. gRPC logs
a warning for a handler that ends after that, unless it ends as cancelled. It prints a traceback if the event loop
closes just after a handler has ended.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

import grpc

from durable_streams_cluster.common.tracebacks import drop_tracebacks

CALL_END_TIMEOUT_S = 1.0
"""The time that the cancelled handlers of a stopped server may take to end."""
_CALL_TASK_NAME = "rpc_task"
"""The name of the task in which gRPC supervises a handler."""
_current_guard = ContextVar["DisconnectGuard"]("current_guard")


def is_disconnect(error: Exception) -> bool:
    """Return whether ``error`` is a failed gRPC operation, or a group that contains nothing else."""
    if isinstance(error, ExceptionGroup):
        return all(is_disconnect(member) for member in error.exceptions)
    # InternalError is the public base class of ExecuteBatchError. The error of a stopped server has no public name.
    return isinstance(error, grpc.aio.InternalError) or type(error).__name__ == "_ServerStoppedError"


class DisconnectGuard:
    """The outermost layer of every call. It ends a call as cancelled if a send fails or the server has stopped."""

    def __init__(self) -> None:
        self._is_server_stopped = False

    async def start(self, server: grpc.aio.Server) -> None:
        """Start a server. Its tasks inherit a mark that distinguishes them from those of other servers."""
        with _current_guard.set(self):
            await server.start()

    async def wait_for_calls(self) -> None:
        """Wait for the tasks of the remaining calls, after the servers have stopped."""
        self._is_server_stopped = True
        calls = [task for task in asyncio.all_tasks() if task.get_name() == _CALL_TASK_NAME]
        own_calls = [task for task in calls if task.get_context().get(_current_guard) is self]
        if own_calls:
            await asyncio.wait(own_calls, timeout=CALL_END_TIMEOUT_S)

    async def serve(self, behavior: Callable[[Any], Awaitable[Any]], _requests: object, context: object) -> Any:
        """Serve a client-streaming call with ``behavior``, which reads the requests from the context."""
        try:
            response = await behavior(context)
        except asyncio.CancelledError as error:
            drop_tracebacks(error)
            raise
        except Exception as error:
            if is_disconnect(error):
                drop_tracebacks(error)
                # A task group that fails while it is cancelled leaves that cancellation pending. It must be raised
                # here, because it would otherwise cancel gRPC's task after that has returned.
                await asyncio.sleep(0)
                # After a normal return, gRPC would try to send a status, which would fail too.
                raise asyncio.CancelledError from error
            if isinstance(error, grpc.aio.AbortError):
                drop_tracebacks(error)
            raise
        if self._is_server_stopped:
            raise asyncio.CancelledError
        return response
