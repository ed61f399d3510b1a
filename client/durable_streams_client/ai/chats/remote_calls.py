"""The model calls of a response that run in the durable proxy, where cancelling the response's task cannot end them."""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import NamedTuple


class RemoteCall(NamedTuple):
    """A request that ``DurableTransport`` has sent.

    Attributes:
        abort: Aborts the request, and logs a failure to do so. It has no effect on a complete request.
        is_resumable: Whether the application named the request, so that it must outlive a shutdown.
    """

    abort: Callable[[], Awaitable[None]]
    is_resumable: bool


REMOTE_CALLS = ContextVar[list[RemoteCall] | None]("remote_calls", default=None)
"""The calls of the response that the current task generates, or None outside a response."""
