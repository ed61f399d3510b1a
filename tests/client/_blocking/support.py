"""Control of the threads of the blocking API."""

import asyncio
import contextlib
import ctypes
import sys
import threading
import time
from collections.abc import Callable, Iterator

from durable_streams_client._blocking.loop_thread import LoopThread
from durable_streams_client._internal.threads import ThreadFuture

TIMEOUT_S = 20


class TimeLimit(BaseException):
    pass


def raise_asynchronously(thread: threading.Thread) -> None:
    assert thread.ident is not None
    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident), ctypes.py_object(TimeLimit))


def is_waiting(thread: threading.Thread) -> bool:
    frame = sys._current_frames().get(thread.ident or 0)
    return frame is not None and frame.f_code is ThreadFuture._wait_in_thread.__code__


def poll(condition: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline_s
        time.sleep(0.001)  # Poll, because a thread cannot signal that it has started to block.


def interrupt_until_it_ends(call: Callable[[], object]) -> None:
    """Call a function in a thread, and raise an asynchronous exception in each of its waits."""
    errors: list[BaseException] = []

    def run() -> None:
        try:
            call()
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=run, daemon=True)

    def interrupt() -> bool:
        if is_waiting(thread):
            raise_asynchronously(thread)
        return not thread.is_alive()

    thread.start()
    poll(interrupt)
    assert [type(error) for error in errors] == [TimeLimit], errors


@contextlib.contextmanager
def frozen(loop: LoopThread) -> Iterator[None]:
    """Block the event loop, so that no call can complete."""
    thawed = threading.Event()
    loop.call(asyncio.get_running_loop).call_soon_threadsafe(thawed.wait)
    try:
        yield
    finally:
        thawed.set()
