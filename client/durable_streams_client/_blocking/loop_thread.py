"""The background event loop of a blocking client, and its behavior on interrupts, forks and exit."""

import asyncio
import atexit
import contextlib
import os
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Callable, Coroutine, Iterator
from concurrent.futures import CancelledError, Executor, Future
from contextvars import Context
from functools import partial
from typing import Any

from durable_streams_client._blocking.exit_flush import flush_at_exit, running_loops
from durable_streams_client._internal.dns import start_lookup
from durable_streams_client._internal.processes import INHERITED_OBJECT, ProcessLocal, is_gevent_patched
from durable_streams_client._internal.threads import (
    NativeLock,
    ThreadFuture,
    call_in_thread,
    create_hub,
    start_thread,
)
from durable_streams_client.errors import ClientClosedError, DurableStreamError
from durable_streams_client.streams.iterators import ShieldedIterator


class _EventLoop(asyncio.SelectorEventLoop):
    """An event loop that discards the callbacks that arrive after it has closed.

    Closing a gRPC channel cancels its calls, but does not wait for their completions. All event loops of a process
    share one completion queue, so another loop may receive such a completion and forward it to this one. An exception
    would be logged as an error of that other loop.
    """

    _is_wakeup_pending = False

    def call_soon_threadsafe(  # type: ignore[override]
        self, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        try:
            return super().call_soon_threadsafe(callback, *args, context=context)
        except RuntimeError:
            if not self.is_closed():
                raise
            return asyncio.Handle(callback, args, self, context)

    def _write_to_self(self) -> None:
        """Wake the loop, unless a wakeup is pending. Each write releases the GIL, which slows many threads down."""
        if self._is_wakeup_pending:
            return
        try:
            self._is_wakeup_pending = True
            super()._write_to_self()  # type: ignore[misc]
        except BaseException:  # An interrupt. Other threads may rely on this write.
            self._is_wakeup_pending = False
            super()._write_to_self()  # type: ignore[misc]
            raise

    def _read_from_self(self) -> None:
        super()._read_from_self()  # type: ignore[misc]
        self._is_wakeup_pending = False

    def abort_connections(self) -> None:
        """Close the connections that are still open. Under gevent, that is impossible after this thread has ended."""
        for transport in list(self._transports.values()):  # type: ignore[attr-defined]
            transport.abort()

    def run_in_executor[T](  # type: ignore[override]
        self, executor: Executor | None, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        if executor is None and is_gevent_patched():
            # The workers of the default executor would be greenlets in this thread, which can block the loop.
            return asyncio.wrap_future(call_in_thread(func, *args), loop=self)
        return super().run_in_executor(executor, func, *args)

    async def getaddrinfo(
        self,
        host: bytes | str | None,
        port: bytes | str | int | None,
        *,
        family: int = 0,
        type: int = 0,  # noqa: A002
        proto: int = 0,
        flags: int = 0,
    ) -> Any:
        return await asyncio.wrap_future(start_lookup(host, port, family, type, proto, flags))


class LoopThread:
    """An event loop in a background thread, which starts with the first call. It belongs to one process."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._per_process = ProcessLocal(self, LoopThread._create_replacement)
        self._lock = NativeLock()
        self._started: ThreadFuture[asyncio.AbstractEventLoop] = ThreadFuture()
        self._loop: _EventLoop | None = None
        self._join_thread: Callable[[], None] | None = None
        self._thread_lock = NativeLock()
        """Held by the loop's thread. After an interrupted start, the next call starts a second thread."""
        self._is_prepared_for_gevent = False
        self._closed = False
        self._tracked: set[Future[Any]] = set()

    def for_this_process(self) -> LoopThread:
        """Return this object, or the one that replaces it in a forked child."""
        return self._per_process.get()

    def _create_replacement(self) -> LoopThread:
        replacement = LoopThread()
        replacement._per_process = self._per_process
        replacement._closed = self._closed
        return replacement

    def track(self, future: Future[Any]) -> None:
        """Fail ``future`` if it is still pending when the loop closes. Must be called on the loop."""
        self._tracked.add(future)
        future.add_done_callback(self._tracked.discard)

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop and return its result. An interrupt of the caller cancels it."""
        future: ThreadFuture[T] = ThreadFuture()
        try:
            self._schedule(coroutine, future)
            return future.result()
        except CancelledError:
            raise ClientClosedError("this client was closed during the call") from None
        finally:
            future.cancel()

    def enter(self, manager: contextlib.AbstractAsyncContextManager[Any]) -> None:
        """Enter an async context manager on the loop.

        An interrupt can reach the caller after the loop has succeeded. No ``with`` statement would then exit the
        manager, which would renew its lease forever. This method exits it instead.
        """
        tasks: list[asyncio.Task[Any]] = []

        async def enter() -> None:
            tasks.append(asyncio.create_task(manager.__aenter__()))
            await tasks[0]

        async def exit_if_entered(error: BaseException) -> None:
            for task in tasks:
                await asyncio.wait([task])
                if not task.cancelled() and task.exception() is None:
                    await manager.__aexit__(type(error), error, error.__traceback__)

        try:
            self.run(enter())
        except BaseException as error:
            with contextlib.suppress(DurableStreamError):
                self.run(exit_if_entered(error))
            raise

    def run_cleanup(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine that closes an object. Do nothing in a forked child, because the parent still uses it."""
        if self._pid == os.getpid():
            self.run(coroutine)
        else:
            coroutine.close()

    async def run_async[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop and await its result. The caller may be on any event loop, including this one."""
        if self.is_current_thread():
            return await coroutine
        return await asyncio.wrap_future(self.submit(coroutine))

    def call[T](self, function: Callable[[], T]) -> T:
        """Call a function on the loop's thread, directly if that is the current thread."""

        async def invoke() -> T:
            return function()

        return function() if self.is_current_thread() else self.run(invoke())

    def iterate[T](self, iterable: AsyncIterable[T]) -> Iterator[T]:
        """Yield the items of an async iterable, fetching them on the loop without reading ahead.

        The items that a ``ShieldedIterator`` has fetched together cost one thread switch.
        """
        iterator = aiter(iterable)

        async def fetch() -> list[T]:
            try:
                if isinstance(iterator, ShieldedIterator):
                    return await iterator.next_batch()
                return [await anext(iterator)]
            except asyncio.CancelledError:
                if isinstance(iterator, AsyncGenerator):  # A shielded one would continue after the interrupt.
                    await iterator.aclose()
                raise

        with contextlib.suppress(StopAsyncIteration):
            while True:
                for item in self.run(fetch()):
                    yield item
                    self.check_usable()

    def check_usable(self) -> None:
        """Raise the error that ``run`` would raise in a forked child, on the loop's thread, or after ``close``."""
        self._check_caller()
        self._check_open()
        if self._loop is not None:
            self._prepare_for_late_patch(self._loop)

    def post(self, callback: Callable[[], None]) -> None:
        """Schedule a callback without waiting. It runs before any later call, and before the loop closes."""
        loop = self._start()
        with self._lock:
            self._check_open()
            loop.call_soon_threadsafe(callback)

    def submit[T](self, coroutine: Coroutine[Any, Any, T]) -> Future[T]:
        """Schedule a coroutine on the loop. The loop's own thread must not do this: waiting would deadlock it."""
        future: ThreadFuture[T] = ThreadFuture()
        self._schedule(coroutine, future)
        return future

    def submit_if_running(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Schedule a coroutine, or discard it. This takes no lock, which a signal handler's own thread may hold."""
        if self._loop is None or self._closed or self._pid != os.getpid():
            coroutine.close()
        else:
            self._loop.call_soon_threadsafe(_start_task, coroutine, ThreadFuture[None]())

    def _schedule[T](self, coroutine: Coroutine[Any, Any, T], future: Future[T]) -> None:
        may_be_running = False
        try:
            self._check_caller()
            loop = self._start()
            self._prepare_for_late_patch(loop)
            with self._lock:
                self._check_open()
                may_be_running = True
                loop.call_soon_threadsafe(_start_task, coroutine, future)
        except BaseException:
            if not may_be_running:
                coroutine.close()
            raise

    def _check_caller(self) -> None:
        if self._pid != os.getpid():
            raise ClientClosedError(INHERITED_OBJECT)
        if self.is_current_thread():
            raise RuntimeError("an acknowledgement callback must not call blocking methods; use another thread")

    def is_current_thread(self) -> bool:
        """Return whether the caller runs on this loop."""
        try:
            return asyncio.get_running_loop() is self._loop and self._pid == os.getpid()
        except RuntimeError:
            return False

    def _check_open(self) -> None:
        if self._closed:
            raise ClientClosedError("this client was closed")

    def _start(self) -> asyncio.AbstractEventLoop:
        """Return the loop. Start its thread if necessary."""
        with self._lock:
            self._check_open()
            if self._join_thread is None:
                self._is_prepared_for_gevent = is_gevent_patched()
                self._join_thread = start_thread(self._run_loop)
                running_loops.add(self.submit)
                atexit.register(self._close_at_exit)
        return self._started.result()

    def _prepare_for_late_patch(self, loop: asyncio.AbstractEventLoop) -> None:
        """Handle monkey patching that happened after the thread had started. That is safe only if the loop is idle."""
        if self._is_prepared_for_gevent or not is_gevent_patched():
            return
        if asyncio.all_tasks(loop):
            raise DurableStreamError(
                "gevent patched this process while the client was working in the background, which can deadlock. "
                "Next step: apply the monkey patch before the client's first call, and use an HTTP URL"
            )
        create_hub()
        self._is_prepared_for_gevent = True

    def _run_loop(self) -> None:
        if not self._thread_lock.acquire(blocking=False):
            return
        # Under gevent, the loop's sockets belong to the thread that creates them.
        try:
            self._loop = _EventLoop()
        except Exception as error:
            self._started.set_exception(error)
            return
        self._started.set_result(self._loop)
        with contextlib.closing(self._loop):
            self._loop.run_forever()
            # This thread cleans up, because the caller of `close` may be interrupted.
            self._loop.run_until_complete(_cancel_all_tasks())
            self._loop.abort_connections()
            self._loop.run_until_complete(asyncio.sleep(0))
        for future in tuple(self._tracked):
            future.set_exception(
                ClientClosedError("this client was closed; the request may or may not have taken effect")
            )

    def _close_at_exit(self) -> None:
        try:
            flush_at_exit()  # Threads and exit handlers may have appended since the main thread ended.
        finally:
            self.close()

    def close(self) -> None:
        """Cancel all tasks, stop the thread and fail the tracked futures."""
        if self._pid != os.getpid():
            return  # The thread belongs to the parent process.
        with self._lock:
            self._closed = True
            join_thread = self._join_thread
            self._join_thread = None
        if join_thread is None:
            return
        running_loops.discard(self.submit)
        atexit.unregister(self._close_at_exit)
        loop = self._started.result()
        loop.call_soon_threadsafe(loop.stop)
        join_thread()


class Handoff[T]:
    """The transfer of an async iterator's items to a blocking caller. An interrupt loses no item.

    Attributes:
        item: The item that ``fetch`` returns until the caller resets it to None.
    """

    def __init__(self, iterator: AsyncIterator[T]) -> None:
        self._iterator = iterator
        self._lock = asyncio.Lock()
        """Makes a fetch wait until a cancelled one has ended."""
        self.item: T | None = None

    async def fetch(self) -> T | None:
        """Return the next item, or None at the end of the iteration."""
        async with self._lock:
            if self.item is None:
                self.item = await anext(self._iterator, None)
            return self.item


def _start_task[T](coroutine: Coroutine[Any, Any, T], future: Future[T]) -> None:
    """Run a coroutine in a task that completes ``future``. Cancelling either one cancels the other."""
    task = asyncio.create_task(coroutine)

    def cancel_task(_: Future[T]) -> None:
        if future.cancelled():
            task.get_loop().call_soon_threadsafe(task.cancel)

    future.add_done_callback(cancel_task)
    task.add_done_callback(partial(_copy_outcome, future))


def _copy_outcome[T](future: Future[T], task: asyncio.Task[T]) -> None:
    if task.cancelled():
        future.cancel()
    if not future.set_running_or_notify_cancel():
        return
    if (error := task.exception()) is not None:
        future.set_exception(error)
    else:
        future.set_result(task.result())


async def _cancel_all_tasks() -> None:
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    if others:
        await asyncio.wait(others)
    await asyncio.get_running_loop().shutdown_asyncgens()


async def next_or_none[T](iterator: AsyncIterator[T]) -> T | None:
    """Return the next item of an async iterator, or None at its end."""
    return await anext(iterator, None)
