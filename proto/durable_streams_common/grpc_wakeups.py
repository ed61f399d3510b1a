"""A workaround for a stall of ``grpc.aio`` on a busy event loop.

gRPC's poller thread writes one byte to a socket pair for each completed operation. Its callback on the event loop
handles all completed operations, but reads only one byte (grpcio 1.86). A burst of calls therefore fills the socket,
which holds about 280 such writes on Linux. The poller thread then blocks until three quarters of the bytes have been
read, so no call in the process makes progress for about 200 iterations. That took up to 2.7 s on a busy node.
"""

import asyncio
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

_GRPC_CALLBACK = "PollerCompletionQueue._handle_events"
"""The qualified name of gRPC's callback. If a later version renames it, the workaround has no effect."""
_MAX_WAKEUP_BYTES = 4096


@contextmanager
def install_wakeup_drain() -> Iterator[None]:
    """Make the running event loop drain gRPC's wakeup socket in each iteration, if this block registers the socket.

    Create every channel and server in this block, and do not await in it. gRPC registers the socket for the first one
    on a loop, and again after all of them have been freed. The loop may belong to an application, so its ``add_reader``
    is shadowed only until the block ends.

    gRPC works without the workaround if the loop cannot be wrapped, or if another library has already registered gRPC
    on it.
    """
    loop = asyncio.get_running_loop()
    attributes = getattr(loop, "__dict__", None)
    if attributes is None or "add_reader" in attributes:
        yield
        return
    attributes["add_reader"] = partial(_add_reader, loop.add_reader)
    try:
        yield
    finally:
        del attributes["add_reader"]


def _add_reader(add_reader: Callable[..., object], fd: Any, callback: Callable[..., object], *args: object) -> object:
    if isinstance(callback, partial) and getattr(callback.func, "__qualname__", None) == _GRPC_CALLBACK:
        callback = partial(_drain, fd, callback)
    return add_reader(fd, callback, *args)


def _drain(wakeups: socket.socket, handle_events: Callable[[], object]) -> None:
    """Call ``handle_events`` once for each pending byte.

    All event loops of a process share the socket, so another one may read the bytes first. If this function discarded
    bytes, ``handle_events`` could find none and raise before it has handled their operations.
    """
    with suppress(BlockingIOError):
        for _ in wakeups.recv(_MAX_WAKEUP_BYTES, socket.MSG_PEEK):
            _handle_ignoring_closed_loops(handle_events)
            if wakeups.fileno() < 0:
                return  # The last call has been freed, so gRPC has shut down.


def _handle_ignoring_closed_loops(handle_events: Callable[[], object]) -> None:
    """Call ``handle_events``, which also passes on the late operations of event loops that have closed.

    No task awaits such an operation. Each later operation has its own wakeup byte, so the next call handles it.
    """
    try:
        handle_events()
    except RuntimeError as error:
        if str(error) != "Event loop is closed":
            raise
