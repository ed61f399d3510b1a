"""The calls of the application's handler."""

import asyncio
import inspect
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from durable_streams_client._internal.tasks import discard_exception
from durable_streams_client.transport.clock import loop_time

MIN_LATE_WAIT_S = 60.0
"""After a timeout, the worker waits for the handler for another timeout, but at least this long."""
MIN_STOP_WAIT_S = 2.0
"""After an interruption, the worker waits for the handler until its timeout, but at least this long."""
CANCEL_MESSAGE = "the worker has cancelled the attempt"
_GENERATOR = "the handler must not be a generator, because nothing would run its body"


class Interruption(Exception):
    """An attempt has ended without a result. Its stream is returned, and the attempt is not counted."""


class InvalidHandlerError(TypeError):
    """The handler cannot process any message, so the worker stops."""


def check_handler(handler: Callable[..., object], argument_count: int = 1) -> None:
    """Raise TypeError if every call of a handler would fail, or would do nothing."""
    if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
        raise InvalidHandlerError(_GENERATOR)
    try:
        inspect.signature(handler, follow_wrapped=False).bind(*[None] * argument_count)
    except TypeError as error:
        raise InvalidHandlerError(f"cannot call the handler with {argument_count} argument(s): {error}") from None
    except ValueError:
        pass  # Some built-in functions have no signature.


def refuse_generator(result: object) -> None:
    """Raise TypeError if a handler has returned a generator."""
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise InvalidHandlerError(_GENERATOR)


async def invoke(handler: Callable[..., object], *arguments: object) -> None:
    """Call a function, and await its result if that is possible."""
    result = handler(*arguments)
    refuse_generator(result)
    if inspect.isawaitable(result):
        result = await result
    while inspect.iscoroutine(result):  # An async wrapper has omitted its `await`.
        result = await result


class HandlerCall:
    """One call of a handler. It has its own task, so that a cancellation within it affects nothing else."""

    def __init__(self, handler: Callable[[Any], object], work: object, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._deadline_s = loop_time() + timeout_s
        self._task = asyncio.create_task(invoke(handler, work))
        self._task.add_done_callback(discard_exception)  # The handler can outlive its attempt.
        self._has_timed_out = False
        self._is_interrupted = False

    async def wait(self) -> None:
        """Wait for the handler, and cancel it at its timeout. If the caller is cancelled, interrupt it."""
        try:
            await asyncio.wait([self._task], timeout=self._timeout_s)
            if not self._task.done():
                self._has_timed_out = True
                self._task.cancel(CANCEL_MESSAGE)
                await asyncio.wait([self._task], timeout=max(self._timeout_s, MIN_LATE_WAIT_S))
        except asyncio.CancelledError as cancellation:
            self._is_interrupted = not self._task.done() or not isinstance(self._get_error(), Exception)
            # The end of a program cancels all tasks at once. A second cancellation would abort the handler's cleanup.
            is_cancelled = cancellation.args != (CANCEL_MESSAGE,) and self._task.cancelling()
            if not (self._has_timed_out or is_cancelled):
                self._task.cancel(CANCEL_MESSAGE)
            deadline_s = max(self._deadline_s, loop_time() + MIN_STOP_WAIT_S)
            while not self._task.done() and loop_time() < deadline_s:
                with suppress(asyncio.CancelledError):
                    await asyncio.wait([self._task], timeout=deadline_s - loop_time())
            raise

    @property
    def failure(self) -> BaseException | None:
        """The reason why the attempt has not succeeded, if any. A late success counts."""
        error = self._get_error() if self._task.done() else Interruption()
        if error is None:
            return None
        if self._has_timed_out:
            hang = "" if self._task.done() else ", and the handler had not ended when its slot was freed"
            return TimeoutError(f"the attempt exceeded RetryPolicy.timeout_s ({self._timeout_s}){hang}")
        return Interruption() if self._is_interrupted else error

    def _get_error(self) -> BaseException | None:
        return asyncio.CancelledError("the handler was cancelled") if self._task.cancelled() else self._task.exception()
