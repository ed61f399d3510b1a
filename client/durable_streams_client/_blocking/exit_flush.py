"""The flush of the blocking clients' producers when the process exits."""

import contextlib
import sys
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Future
from typing import Any

from durable_streams_client.errors import DurableStreamError
from durable_streams_client.streams.unflushed import flush_running_loop

Submit = Callable[[Coroutine[Any, Any, None]], Future[None]]

running_loops: set[Submit] = set()
"""The ``submit`` method of each running loop. Those that a forked child has inherited reject its calls."""


def has_ended_by_ctrl_c() -> bool:
    """Return whether the process is exiting because of an uncaught ``KeyboardInterrupt``."""
    is_interactive = hasattr(sys, "ps1")  # A prompt keeps the exception of any earlier command.
    return isinstance(getattr(sys, "last_value", None), KeyboardInterrupt) and not is_interactive


def flush_at_exit() -> None:
    """Flush on all loops concurrently, unless Ctrl-C has ended the program. Ctrl-C during the wait ends it."""
    if has_ended_by_ctrl_c():
        return
    flushes = []
    for submit in running_loops.copy():
        with contextlib.suppress(DurableStreamError):
            flushes.append(submit(flush_running_loop()))
    try:
        for flush in flushes:
            with contextlib.suppress(CancelledError):  # Another thread has closed the client.
                flush.result()
    except KeyboardInterrupt:
        running_loops.clear()
        raise


# Flush as soon as the main thread has ended, and not only in ``atexit``. Python then refuses to start the thread that a
# first gRPC connection needs, and a child of ``multiprocessing`` may never get there.
with contextlib.suppress(RuntimeError):  # The main thread has ended already.
    threading._register_atexit(flush_at_exit)  # type: ignore[attr-defined]
