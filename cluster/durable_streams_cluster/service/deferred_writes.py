"""Writes that wait for a check before they are proposed."""

import asyncio
from collections.abc import Awaitable, Callable

from durable_streams_cluster.api.future import ABANDONED, WriteFuture, is_abandoned
from durable_streams_cluster.common.errors import StorageError, Unavailable
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.streams.commands import WriteCommand, ordered_paths


class DeferredWrites:
    """Queue of deferred writes, which passes on those to the same path in arrival order.

    A deferred write counts against the admission limits. While a path is in ``last_by_path``, the caller must defer
    every further write to it.
    """

    def __init__(self, group: GroupHandle) -> None:
        self._group = group
        self.last_by_path: dict[str, asyncio.Task[Unavailable | None]] = {}
        """For each path with deferred writes, the task of the most recent one."""

    def holds_back(self, command: WriteCommand) -> bool:
        """Return whether a deferred write must precede the command."""
        return any(path in self.last_by_path for path in ordered_paths(command))

    def defer(
        self,
        command: WriteCommand,
        size: int,
        prepare: Callable[[], Awaitable[WriteCommand]] | None,
        submit: Callable[[WriteCommand, int], WriteFuture],
    ) -> WriteFuture:
        """Call ``submit`` once ``prepare`` has returned and the earlier writes to the path have been passed on.

        ``prepare`` returns the command to submit. An exception from either function becomes the result of the write.
        ``Unavailable`` also fails the writes that wait for this one, which would otherwise wait for a leader again.

        Raises:
            ClusterError: Admission control rejects the write.
        """
        self._group.reserve(command, size)
        loop = asyncio.get_running_loop()
        since_s = loop.time()
        future = WriteFuture()
        paths = ordered_paths(command)
        earlier_tasks = [self.last_by_path[path] for path in paths if path in self.last_by_path]

        async def run() -> Unavailable | None:
            outage = None
            try:
                try:
                    prepared = await prepare() if prepare is not None else command
                finally:
                    for earlier in earlier_tasks:
                        outage = await earlier or outage
                    self._group.release(size)  # Submitting reserves this memory again.
                if is_abandoned(future.client, (loop.time() - since_s) * 1000):
                    future.set_result(Unavailable(ABANDONED))
                elif outage is None:
                    future.follow(submit(prepared, size))
                else:
                    future.set_result(outage)
            except StorageError as error:
                future.set_result(self._group.fail(error))
            except Unavailable as error:
                outage = error
                future.set_result(error)
            except Exception as error:
                future.set_result(error)
            for path in paths:
                if self.last_by_path[path] is asyncio.current_task():
                    del self.last_by_path[path]
            return outage

        self.last_by_path |= dict.fromkeys(paths, asyncio.ensure_future(run()))
        return future
