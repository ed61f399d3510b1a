"""A lightweight future for the outcome of a write."""

import asyncio
import logging
from collections.abc import Callable, Generator
from typing import Any

from durable_streams_cluster.streams.outcomes import Outcome

_log = logging.getLogger(__name__)

Told = Outcome | Exception
"""The outcome of a write, or the exception that prevented one (usually a ``ClusterError``)."""


class Answer:
    """The pending result of a write. Await it, or register a callback.

    Unlike ``asyncio.Future``, it runs its callbacks synchronously. Scheduling a handle for each callback would account
    for a fifth of the cost of a small HTTP append, where no task waits and the callback sends the response. Callbacks
    must be fast, because all writes of one step are resolved consecutively.
    """

    __slots__ = ("_listeners", "_told")

    def __init__(self) -> None:
        self._told: Told | None = None
        self._listeners: list[Callable[[Told], None]] = []

    def then(self, listener: Callable[[Told], None]) -> None:
        """Call ``callback`` with the result, immediately if it is already set. Its exceptions are logged."""
        if self._told is None:
            self._listeners.append(listener)
        else:
            _tell(listener, self._told)

    def tell(self, told: Told) -> None:
        """Set the result and run the callbacks. Do nothing if the result is already set."""
        if self._told is None:
            self._told = told
            for listener in self._listeners:
                _tell(listener, told)

    def __await__(self) -> Generator[Any, None, Outcome]:
        if self._told is None:
            future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self.then(lambda _: finish(future))
            yield from future
        assert self._told is not None
        return outcome(self._told)


def outcome(told: Told) -> Outcome:
    """Return the outcome, or raise the result if it is an exception."""
    if isinstance(told, Exception):
        raise told
    return told


def finish(future: asyncio.Future[None]) -> None:
    """Resolve ``future`` unless it is already done or cancelled."""
    if not future.done():
        future.set_result(None)


def _tell(listener: Callable[[Told], None], told: Told) -> None:
    try:
        listener(told)
    except Exception:  # The remaining callbacks must still run.
        _log.exception("write result callback failed")
