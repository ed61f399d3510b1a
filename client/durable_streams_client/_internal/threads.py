"""Operating-system threads, and futures for their results, that also work under gevent.

gevent turns threads into greenlets, but an event loop needs a real thread. asyncio records the running loop per
thread, so a loop in a greenlet would prevent a second one, and make Django reject database queries in all greenlets. A
greenlet would also survive a fork, and send the parent's requests a second time.

Every wait of the blocking API is a wait for a ``ThreadFuture``, so that every call can be interrupted.
"""

import _thread
import math
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from importlib import import_module
from typing import Any

from durable_streams_client._internal.processes import INHERITED_OBJECT, is_gevent_patched
from durable_streams_client.errors import ClientClosedError

INTERRUPT_CHECK_INTERVAL_S = 0.5
"""The interval at which a waiting thread runs Python code. Only then does it receive an asynchronous exception."""


class NativeLock(_thread.RLock):  # type: ignore[misc]
    """A reentrant lock that monkey patching does not replace, and that an interrupt cannot leave held.

    Its holder must not yield to another greenlet.

    CPython 3.14 handles signals after each call of a C function, also between a lock's ``__enter__`` and the start of
    the ``with`` block. It does not handle them after an attribute access or a return, so a property acquires this lock.
    ``__exit__`` must remain a C function, because CPython also handles signals at the start of a Python function.
    """

    _acquisition = property(_thread.RLock.acquire)

    def __enter__(self) -> bool:  # type: ignore[override]
        return self._acquisition  # type: ignore[no-any-return]


class _Condition(NativeLock):  # type: ignore[misc]
    """The lock and the waiters of a ``ThreadFuture``.

    An interrupt can leave the lock of a ``threading.Condition`` held. The event loop would then block forever when it
    completes the future.
    """

    def __init__(self) -> None:
        self.wakers: set[Callable[[], object]] = set()

    def notify_all(self) -> None:
        while self.wakers:
            self.wakers.pop()()


class ThreadFuture[T](Future[T]):
    """A future that another operating-system thread completes. A greenlet that waits for it lets the others run.

    A wait ends with the exception of a signal handler, of ``PyThreadState_SetAsyncExc``, or of gevent's ``Timeout`` or
    ``kill``. Task queues enforce their time limits in these ways.
    """

    _condition: _Condition  # type: ignore[assignment]

    def __init__(self) -> None:
        super().__init__()
        self._condition = _Condition()
        self._pid = os.getpid()

    def result(self, timeout: float | None = None) -> T:
        """Wait for the result, like ``Future.result``."""
        self._wait(timeout)
        return super().result()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Wait for the exception, like ``Future.exception``."""
        self._wait(timeout)
        return super().exception()

    def _wait(self, timeout_s: float | None) -> None:
        if self._pid != os.getpid():
            raise ClientClosedError(INHERITED_OBJECT)
        if self.done():
            return
        if is_gevent_patched():
            self._wait_in_greenlet(timeout_s)
        else:
            self._wait_in_thread(timeout_s)
        if not self.done():
            raise TimeoutError

    def _wait_in_thread(self, timeout_s: float | None) -> None:
        remaining_s = math.inf if timeout_s is None else timeout_s
        wakeup = _thread.allocate_lock()
        wakeup.acquire()
        try:
            self._add_waker(wakeup.release)
            while not self.done() and remaining_s > 0:
                wakeup.acquire(timeout=min(remaining_s, INTERRUPT_CHECK_INTERVAL_S))
                remaining_s -= INTERRUPT_CHECK_INTERVAL_S
        finally:
            self._remove_waker(wakeup.release)

    def _wait_in_greenlet(self, timeout_s: float | None) -> None:
        loop = import_module("gevent").get_hub().loop
        wakeup = import_module("gevent.event").Event()

        def wake() -> None:
            loop.run_callback_threadsafe(wakeup.set)

        with loop.async_() as watcher:
            watcher.start(wakeup.set)  # Without an active watcher, gevent would report a deadlock.
            try:
                self._add_waker(wake)
                if not self.done():
                    wakeup.wait(timeout_s)
            finally:
                self._remove_waker(wake)

    def _add_waker(self, wake: Callable[[], object]) -> None:
        with self._condition:
            self._condition.wakers.add(wake)

    def _remove_waker(self, wake: Callable[[], object]) -> None:
        with self._condition:
            self._condition.wakers.discard(wake)


def start_thread(function: Callable[[], None]) -> Callable[[], None]:
    """Call a function in a new operating-system thread, and return a function that waits for its end.

    The thread is a daemon, so that a program that forgets to close its client still exits.
    """
    has_hub = is_gevent_patched()
    ended: ThreadFuture[None] = ThreadFuture()

    def run() -> None:
        try:
            function()
            if has_hub:
                # The hub would leak its file descriptors. Sockets that are still open need its loop, which the
                # garbage collector frees after them.
                import_module("gevent").get_hub().destroy(destroy_loop=False)
        finally:
            ended.set_result(None)

    if has_hub:
        create_hub()
        sys.modules["gevent.monkey"].get_original("_thread", "start_new_thread")(run, ())
        return ended.result
    thread = threading.Thread(target=run, name="durable-streams", daemon=True)
    thread.start()

    def join() -> None:
        ended.result()  # Unlike `Thread.join`, this can be interrupted.
        thread.join()

    return join


def create_hub() -> None:
    """Create this thread's gevent hub. Call this before another thread does any I/O.

    The first hub imports modules, and a patched import lock needs a hub to wait. Two threads that create the first hubs
    at the same time can therefore deadlock.
    """
    import_module("gevent").get_hub()


def yield_to_greenlets() -> None:
    """Let other greenlets run, if there are any. A loop of calls that never wait would also defer gevent's timeouts."""
    if is_gevent_patched():
        sys.modules["gevent"].sleep(0)


def call_in_thread[T](function: Callable[..., T], *args: Any) -> Future[T]:
    """Call a function in a new operating-system thread, and return the future of its result."""
    future: ThreadFuture[T] = ThreadFuture()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(function(*args))
        except BaseException as error:
            future.set_exception(error)

    start_thread(run)
    return future
