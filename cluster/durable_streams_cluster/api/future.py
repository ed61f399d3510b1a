"""A lightweight future for the outcome of a write."""

import asyncio
import logging
from collections.abc import Callable, Generator
from typing import Any, Protocol

import msgspec

from durable_streams_cluster.common.limits import ABANDONED_AFTER_MS
from durable_streams_cluster.streams.outcomes import Outcome

_log = logging.getLogger(__name__)

WriteResult = Outcome | Exception
"""The outcome of a write, or the exception that prevented one (usually a ``ClusterError``)."""
ABANDONED = "the client disconnected before the write was proposed; nothing was stored"


class Client(Protocol):
    """The sender of a write."""

    @property
    def disconnected(self) -> bool:
        """Whether the sender can no longer receive the result."""
        ...


def is_abandoned(client: Client | None, waited_ms: float) -> bool:
    """Return whether a queue should drop a write of ``client`` that has waited in it for ``waited_ms``."""
    return waited_ms >= ABANDONED_AFTER_MS and client is not None and client.disconnected


class WriteFuture(msgspec.Struct, eq=False):
    """The pending result of a write. Await it, or register a callback.

    Unlike ``asyncio.Future``, it runs its callbacks synchronously. A small HTTP append has no waiting task: the
    callback sends the response. Scheduling that callback on the event loop would account for a fifth of the append's
    cost. Callbacks must be fast, because all writes that are applied in one batch are resolved consecutively.

    Attributes:
        client: The sender, which the caller of ``submit`` may set.
    """

    client: Client | None = None
    _result: WriteResult | None = None
    _callbacks: tuple[Callable[[WriteResult], None], ...] = ()

    def add_done_callback(self, callback: Callable[[WriteResult], None]) -> None:
        """Call ``callback`` with the result, immediately if it is already set. Its exceptions are logged."""
        if self._result is None:
            self._callbacks += (callback,)
        else:
            WriteFuture(_callbacks=(callback,)).set_result(self._result)  # Runs it and logs its exception.

    def set_result(self, result: WriteResult) -> None:
        """Set the result and run the callbacks. Do nothing if the result is already set."""
        if self._result is None:
            self._result = result
            for callback in self._callbacks:
                try:
                    callback(result)
                except Exception:  # The remaining callbacks must still run.
                    _log.exception("write result callback failed")
            self._callbacks = ()  # A callback may refer to this future, and a subclass holds the command.

    def follow(self, next_stage: WriteFuture) -> None:
        """Pass the client on to the next stage of the write path, and take the result from it."""
        next_stage.client = self.client
        next_stage.add_done_callback(self.set_result)

    def __await__(self) -> Generator[Any, None, Outcome]:
        if self._result is None:
            future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self.add_done_callback(lambda _: resolve_if_pending(future))
            yield from future
        assert self._result is not None
        try:
            return unwrap_result(self._result)
        finally:
            del self  # See ``unwrap_result``.


class ClientOf:
    """The client of another future, for a stage that wraps a write before the caller has set its client."""

    def __init__(self, future: WriteFuture) -> None:
        self._future = future

    @property
    def disconnected(self) -> bool:
        """Whether the client of that future has disconnected."""
        client = self._future.client
        return client is not None and client.disconnected


class _Caller:
    disconnected = False


async def wait_as_client(future: WriteFuture) -> Outcome:
    """Return the outcome of a write. If the calling task is cancelled first, it counts as disconnected."""
    caller = _Caller()
    future.client = caller
    try:
        return await future
    finally:
        caller.disconnected = True
        del future  # See ``unwrap_result``.


def unwrap_result(result: WriteResult) -> Outcome:
    """Return the outcome, or raise the result if it is an exception."""
    if isinstance(result, Exception):
        try:
            raise result
        finally:
            del result  # Otherwise the exception and this frame would form a cycle that holds the caller's request.
    return result


def resolve_if_pending(future: asyncio.Future[None]) -> None:
    """Resolve ``future`` unless it is already done or cancelled."""
    if not future.done():
        future.set_result(None)
