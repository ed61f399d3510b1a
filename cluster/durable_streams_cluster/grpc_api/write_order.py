"""The order of the writes of one ``Write`` call while some of them wait for a stream's metadata."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from durable_streams_cluster.common.errors import Unavailable

_Task = asyncio.Task[Unavailable | None]
_Submit = Callable[[Unavailable | None], Coroutine[Any, Any, Unavailable | None]]
"""Takes the outage that has failed the previous write to the path, and returns the one that has failed this write."""


class WriteOrder:
    """The writes of one call that have been received but not submitted yet.

    A write waits only for the earlier ones that it depends on: those to its stream, those to its fork source, and the
    forks of its stream. A shard that is down therefore delays no unrelated write.

    Attributes:
        last_by_path: For each path with deferred writes, the task of the most recent one.
    """

    def __init__(self, tasks: asyncio.TaskGroup) -> None:
        self._tasks = tasks
        self.last_by_path: dict[str, _Task] = {}
        self._forks_by_source: dict[str, set[_Task]] = {}

    def must_wait(self, path: str, source: str | None) -> bool:
        """Return whether a write to ``path``, which forks ``source`` if that is set, depends on a deferred write."""
        return path in self.last_by_path or path in self._forks_by_source or source in self.last_by_path

    def defer(self, path: str, source: str | None, submit: _Submit) -> None:
        """Run ``submit`` in a task after the deferred writes that this write depends on."""
        previous = self.last_by_path.get(path)
        predecessors = {self.last_by_path[other] for other in (path, source) if other in self.last_by_path}
        # Later writes to the path wait for this one, so they need not wait for these forks as well.
        predecessors |= self._forks_by_source.pop(path, set())

        async def run() -> Unavailable | None:
            if predecessors:
                await asyncio.wait(predecessors)
            outage = await submit(previous.result() if previous is not None else None)
            if self.last_by_path[path] is task:
                del self.last_by_path[path]
            if source in self._forks_by_source:
                self._forks_by_source[source].discard(task)
                if not self._forks_by_source[source]:
                    del self._forks_by_source[source]
            return outage

        task = self.last_by_path[path] = self._tasks.create_task(run())
        if source is not None:
            self._forks_by_source.setdefault(source, set()).add(task)
