"""Work that concurrent callers share, and that stops when the last of them leaves."""

import asyncio
from collections.abc import Callable, Coroutine, Hashable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any


@dataclass(eq=False, slots=True)
class _Flight[ResultT]:
    task: asyncio.Task[ResultT]
    waiters: int = 0


class SingleFlight[KeyT: Hashable, ResultT]:
    """A registry of tasks, each of which serves all concurrent callers with the same key."""

    def __init__(self) -> None:
        self._flights: dict[KeyT, _Flight[ResultT]] = {}

    def __len__(self) -> int:
        return len(self._flights)

    async def run(self, key: KeyT, start: Callable[[], Coroutine[Any, Any, ResultT]]) -> ResultT:
        """Return the result of the key's running task, or of a new one that runs ``start``.

        The task is cancelled when all of its callers have been cancelled, possibly before its first step. It runs as
        the principal of its first caller.
        """
        flight = self._flights.get(key)
        if flight is None or flight.task.done():
            flight = self._flights[key] = _Flight(asyncio.create_task(start()))
            flight.task.add_done_callback(retrieve_exception)
        del start  # A caller that joins a task must not hold a second copy of its input.
        flight.waiters += 1
        try:
            # Avoid ``asyncio.shield``: in Python 3.14 it logs a traceback if the task fails after a cancellation.
            await asyncio.wait({flight.task})
        finally:
            flight.waiters -= 1
            if not flight.waiters:
                flight.task.cancel()
                if self._flights.get(key) is flight:
                    del self._flights[key]
        try:
            return flight.task.result()
        finally:
            del flight  # Otherwise an exception and this frame would form a cycle that holds the task's input.

    def forget(self, key: KeyT) -> None:
        """Make later callers start a new task. The running one continues for the callers that it has."""
        self._flights.pop(key, None)


def retrieve_exception(task: asyncio.Future[Any]) -> None:
    """Retrieve the exception or the cancellation of a finished task that may have no caller left.

    A cancelled task keeps its traceback until then. That often forms a cycle, which would hold the task's pages until
    the next garbage collection.
    """
    with suppress(asyncio.CancelledError):
        task.exception()
