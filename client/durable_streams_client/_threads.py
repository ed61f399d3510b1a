"""Operating-system threads, and futures for their results, that also work under gevent and eventlet.

These libraries turn threads into greenlets, but an event loop needs a real thread. asyncio records the running loop per
thread, so a loop in a greenlet would prevent a second one, and make Django reject database queries in all greenlets. A
greenlet would also survive a fork, and send the parent's requests a second time.
"""

import _thread
import contextlib
import math
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from importlib import import_module
from typing import Any, TypeVar

from durable_streams_client._processes import INHERITED_OBJECT, find_greenlet_library
from durable_streams_client.errors import ClientClosedError

T = TypeVar("T")

MIN_POLL_INTERVAL_S = 0.001
MAX_POLL_INTERVAL_S = 0.02


def create_native_lock() -> threading.RLock:
    """Create a lock that monkey patching does not replace. Its holder must not yield to another greenlet."""
    return _thread.RLock()


class ThreadFuture(Future[T]):
    """A future that another operating-system thread completes. A greenlet that waits for it lets the others run."""

    def __init__(self) -> None:
        super().__init__()
        self._condition = threading.Condition(create_native_lock())
        self._pid = os.getpid()

    def result(self, timeout: float | None = None) -> T:
        """Wait for the result, like ``Future.result``."""
        self._wait_in_greenlet(timeout)
        return super().result(timeout)

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Wait for the exception, like ``Future.exception``."""
        self._wait_in_greenlet(timeout)
        return super().exception(timeout)

    def _wait_in_greenlet(self, timeout_s: float | None) -> None:
        """Wait until the future is done if threads are greenlets. Otherwise, leave the wait to the base class."""
        if self._pid != os.getpid():
            raise ClientClosedError(INHERITED_OBJECT)
        library = find_greenlet_library()
        if library is None or self.done():
            return
        if library == "gevent":
            _wait_with_gevent(self, timeout_s)
        else:
            _wait_with_eventlet(self, timeout_s)
        if not self.done():
            raise TimeoutError


def _wait_with_gevent(future: Future[Any], timeout_s: float | None) -> None:
    loop = import_module("gevent").get_hub().loop
    done = import_module("gevent.event").Event()
    with loop.async_() as watcher:
        watcher.start(done.set)  # Without an active watcher, gevent would report a deadlock.
        future.add_done_callback(lambda _: loop.run_callback_threadsafe(done.set))
        done.wait(timeout_s)


def _wait_with_eventlet(future: Future[Any], timeout_s: float | None) -> None:
    """Poll the future, because eventlet has no call that wakes a greenlet from another thread."""
    remaining_s = math.inf if timeout_s is None else timeout_s
    interval_s = MIN_POLL_INTERVAL_S
    while remaining_s > 0 and not future.done():
        import_module("eventlet").sleep(min(interval_s, remaining_s))
        remaining_s -= interval_s
        interval_s = min(2 * interval_s, MAX_POLL_INTERVAL_S)


def start_thread(function: Callable[[], None]) -> Callable[[], None]:
    """Call a function in a new operating-system thread, and return a function that waits for its end.

    The thread is a daemon, so that a program that forgets to close its client still exits.
    """
    library = find_greenlet_library()
    if library is None:
        thread = threading.Thread(target=function, name="durable-streams", daemon=True)
        thread.start()
        return thread.join
    ended: ThreadFuture[None] = ThreadFuture()

    def run() -> None:
        try:
            function()
            _stop_hub(library)
        finally:
            ended.set_result(None)

    create_hub()
    if library == "gevent":
        start_new_thread = sys.modules["gevent.monkey"].get_original("_thread", "start_new_thread")
    else:
        start_new_thread = sys.modules["eventlet.patcher"].original("_thread").start_new_thread
    start_new_thread(run, ())
    return ended.result


def create_hub() -> None:
    """Create this thread's gevent hub, if gevent is in use. Call this before another thread does any I/O.

    The first hub imports modules, and a patched import lock needs a hub to wait. Two threads that create the first hubs
    at the same time can therefore deadlock.
    """
    if find_greenlet_library() == "gevent":
        import_module("gevent").get_hub()


def _stop_hub(library: str) -> None:
    """Stop the hub that the library has created for this thread's sockets. It would leak its file descriptors."""
    if library == "gevent":
        # Sockets that are still open need the hub's loop. The garbage collector frees it after them.
        import_module("gevent").get_hub().destroy(destroy_loop=False)
    else:
        hub = import_module("eventlet.hubs").get_hub()
        if hub.running:  # Otherwise this call would start it.
            hub.abort(wait=True)
        with contextlib.suppress(AttributeError):  # Only the epoll hub has this.
            hub.poll.close()


def call_in_thread(function: Callable[..., T], *args: Any) -> Future[T]:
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
