"""The background event loop of a blocking client, and its behavior on interrupts, forks and exit."""

import asyncio
import atexit
import contextlib
import os
import threading
from collections.abc import AsyncIterable, AsyncIterator, Callable, Coroutine, Iterator
from concurrent.futures import CancelledError, Future
from contextvars import Context
from typing import Any, TypeVar

from durable_streams_client.errors import ClientClosedError
from durable_streams_client.transport.session import ONE_CLIENT_PER_LOOP

T = TypeVar("T")


class _EventLoop(asyncio.SelectorEventLoop):
    """An event loop that discards the callbacks that arrive after it has closed.

    Closing a gRPC channel cancels its calls, but does not wait for their completions. All event loops of a process
    share one completion queue, so another loop may receive such a completion and forward it to this one. An exception
    would be logged as an error of that other loop.
    """

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        try:
            return super().call_soon_threadsafe(callback, *args, context=context)
        except RuntimeError:
            if not self.is_closed():
                raise
            return asyncio.Handle(callback, args, self, context)


class LoopThread:
    """An event loop in a background thread, which starts with the first call."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._running: tuple[asyncio.AbstractEventLoop, threading.Thread] | None = None
        self._thread: threading.Thread | None = None
        """The loop's thread. Unlike ``_running``, it stays set during ``close``, which runs callbacks on it."""
        self._closed = False
        self._tracked: set[Future[Any]] = set()

    def track(self, future: "Future[Any]") -> None:
        """Fail ``future`` if it is still pending when the loop closes. Must be called on the loop."""
        self._tracked.add(future)
        future.add_done_callback(self._tracked.discard)

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop and return its result. An interrupt of the caller cancels it."""
        future = self.submit(coroutine)
        try:
            return self.wait(future)
        except BaseException:
            future.cancel()
            raise

    def wait(self, future: "Future[T]") -> T:
        """Return the result of a submitted coroutine. An interrupt of the caller leaves it running."""
        try:
            return future.result()
        except CancelledError:
            raise ClientClosedError("this client was closed during the call") from None

    async def run_async(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop and await its result. The caller may be on any event loop, including this one."""
        if self._is_current_thread():
            return await coroutine
        return await asyncio.wrap_future(self.submit(coroutine))

    def call(self, function: Callable[[], T]) -> T:
        """Call a function on the loop's thread, directly if that is the current thread."""

        async def invoke() -> T:
            return function()

        return function() if self._is_current_thread() else self.run(invoke())

    def iterate(self, iterable: AsyncIterable[T]) -> Iterator[T]:
        """Yield the items of an async iterable, fetching each one on the loop."""
        iterator = aiter(iterable)

        async def fetch() -> T:
            return await anext(iterator)

        with contextlib.suppress(StopAsyncIteration):
            while True:
                yield self.run(fetch())

    def submit(self, coroutine: Coroutine[Any, Any, T]) -> "Future[T]":
        """Schedule a coroutine on the loop. The loop's own thread must not do this: waiting would deadlock it."""
        if self._is_current_thread():
            coroutine.close()
            raise RuntimeError("an acknowledgement callback must not call blocking methods; use another thread")
        if self._pid != os.getpid():
            coroutine.close()
            raise ClientClosedError(f"this client was created in another process; {ONE_CLIENT_PER_LOOP}")
        with self._lock:
            if self._closed:
                coroutine.close()
                raise ClientClosedError("this client was closed")
            if self._running is None:
                loop = _EventLoop()
                # A daemon thread, so that a program that forgets to close its client still exits.
                thread = threading.Thread(target=loop.run_forever, name="durable-streams", daemon=True)
                self._running, self._thread = (loop, thread), thread
                thread.start()
                atexit.register(self.close)
            return asyncio.run_coroutine_threadsafe(coroutine, self._running[0])

    def _is_current_thread(self) -> bool:
        return threading.current_thread() is self._thread

    def close(self) -> None:
        """Cancel all tasks, stop the thread and fail the tracked futures."""
        if self._pid != os.getpid():
            return  # The thread belongs to the parent process.
        with self._lock:
            self._closed = True
            running, self._running = self._running, None
        if running is None:
            return
        loop, thread = running
        atexit.unregister(self.close)
        with contextlib.suppress(CancelledError):
            asyncio.run_coroutine_threadsafe(_cancel_all_tasks(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
        for future in tuple(self._tracked):
            future.set_exception(
                ClientClosedError("this client was closed; the request may or may not have taken effect")
            )


async def _cancel_all_tasks() -> None:
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    if others:
        await asyncio.wait(others)
    await asyncio.get_running_loop().shutdown_asyncgens()


async def next_or_none(iterator: AsyncIterator[T]) -> T | None:
    """Return the next item of an async iterator, or None at its end."""
    return await anext(iterator, None)
