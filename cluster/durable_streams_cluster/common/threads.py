"""The ways to move work off the event loop. A lint rule keeps the server from using any other.

Work that only computes always ends, so it shares the loop's thread pool: use :func:`compute`. A call that waits for a
file, a name server or a socket may never end: use a :class:`BlockingRunner`.
"""

import asyncio
import threading
from collections import Counter
from collections.abc import Callable, Hashable, Iterable
from concurrent.futures import Future, wait
from functools import partial
from pathlib import Path
from typing import Any

FILE_READ_TIMEOUT_S = 5.0
"""The deadline for reading a small configuration file."""
MAX_READ_THREADS = 4
"""The threads for reloading one file or URL. With several, a reload can succeed while an earlier one still hangs."""
DISK_TIMEOUT_S = 60.0
"""The deadline for a file operation in the data directory, which may queue behind the store's writes."""


async def compute[**P, T](function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Run a function that does no I/O in the shared thread pool, and return its result."""
    return await asyncio.to_thread(function, *args, **kwargs)


class BlockingRunner:
    """The runner of one kind of blocking call, with a deadline and with threads of its own.

    A thread cannot be interrupted, so a call that misses its deadline continues and may still take effect. It keeps
    its thread, which delays only later calls of the same runner and key, and never the exit of the process. With one
    thread, calls take effect in order. An idle runner has no threads, and any event loop may use it.
    """

    def __init__(self, operation: str, timeout_s: float | None, max_threads: int = 1) -> None:
        """Create a runner.

        Args:
            operation: What the calls do, for errors and thread names, such as ``reading the auth file``.
            timeout_s: The deadline of each call, including its wait for a thread. None is only for work whose duration
                depends on the amount of stored data, such as opening the store.
            max_threads: The maximum number of concurrent calls for each key.
        """
        self._operation = operation
        self._timeout_s = timeout_s
        self._max_threads = max_threads
        self._lock = threading.Lock()
        self._waiting: dict[Future[Any], tuple[Hashable, Callable[[], object]]] = {}
        """The key and the function of each call that has not started, in order of arrival."""
        self._thread_counts = Counter[Hashable]()

    async def run[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function in a thread, and return its result. Raises TimeoutError, an OSError, at the deadline."""
        return await self.run_for(None, partial(function, *args, **kwargs))

    async def run_for[T](self, key: Hashable, function: Callable[[], T]) -> T:
        """Do the same as :meth:`run`, on the threads of ``key``, such as a host name."""
        future = Future[T]()
        deadline = asyncio.timeout(self._timeout_s)
        try:
            self._submit(future, key, function)
            async with deadline:
                return await asyncio.wrap_future(future)
        except TimeoutError:
            if deadline.expired():
                raise self._timeout_error() from None
            raise
        finally:
            with self._lock:
                self._waiting.pop(future, None)

    async def read_files[T](self, paths: Iterable[str | Path | None], function: Callable[[], T]) -> T:
        """Do the same as :meth:`run`, on the threads of the files that are now at ``paths``. None is ignored.

        Reads that hang forever would otherwise keep every thread, also after the operator has replaced the file.
        """
        files = tuple(Path(path) for path in paths if path is not None)
        inodes = await self.run_for(files, partial(_find_inodes, files))
        return await self.run_for(inodes, function)

    def run_at_startup[T](self, function: Callable[[], T]) -> T:
        """Do the same as :meth:`run`, but block the calling thread. Use this only before the process serves."""
        future = Future[T]()
        self._submit(future, future, function)
        if not wait([future], self._timeout_s).done:
            raise self._timeout_error()
        return future.result()

    def _timeout_error(self) -> TimeoutError:
        return TimeoutError(f"{self._operation} did not finish within {self._timeout_s:g} s")

    def _submit(self, future: Future[Any], key: Hashable, function: Callable[[], object]) -> None:
        with self._lock:
            self._waiting[future] = (key, function)
            if self._thread_counts[key] < self._max_threads:
                threading.Thread(target=self._work, args=(key,), name=self._operation, daemon=True).start()
                self._thread_counts[key] += 1

    def _work(self, key: Hashable) -> None:
        while (call := self._take(key)) is not None:
            future, function = call
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function())
                except BaseException as error:
                    future.set_exception(error)

    def _take(self, key: Hashable) -> tuple[Future[Any], Callable[[], object]] | None:
        """Remove and return the oldest waiting call of ``key``. If there is none, count the calling thread as ended."""
        with self._lock:
            for future, (call_key, function) in self._waiting.items():
                if call_key == key:
                    del self._waiting[future]
                    return future, function
            self._thread_counts[key] -= 1
            if not self._thread_counts[key]:
                del self._thread_counts[key]
            return None


def _find_inodes(paths: Iterable[Path]) -> tuple[tuple[int, int], ...]:
    return tuple((status.st_dev, status.st_ino) for status in map(Path.stat, paths))


async def run_store_call[**P, T](function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Open, repair or close the store in a thread of its own. There is no deadline, because recovery may be long."""
    return await BlockingRunner("opening or closing the store", timeout_s=None).run(function, *args, **kwargs)
