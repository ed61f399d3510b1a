"""The event loop of a server process: uvloop, with a workaround for a stall in ``grpc.aio``.

gRPC's poller thread writes one byte to a socket pair for each completed operation. Its callback on the event loop
handles all completed operations, but reads only one byte (grpcio 1.86). A burst of calls therefore fills the socket,
which holds about 280 such writes on Linux. The poller thread then blocks until three quarters of the bytes have been
read, so no call of any client makes progress for about 200 iterations. That took up to 2.7 s on a busy node.
"""

import socket
from collections.abc import Callable
from functools import partial
from typing import Any

import uvloop

_GRPC_CALLBACK = "PollerCompletionQueue._handle_events"
"""The qualified name of gRPC's callback. If a later version renames it, the workaround has no effect."""
_MAX_WAKEUP_BYTES = 4096


class ServerEventLoop(uvloop.Loop):
    """An event loop that drains gRPC's wakeup socket in each iteration."""

    def add_reader(self, fd: Any, callback: Callable[..., object], *args: Any) -> None:  # type: ignore[override]
        """Call ``callback`` whenever ``fd`` is readable."""
        if isinstance(callback, partial) and getattr(callback.func, "__qualname__", None) == _GRPC_CALLBACK:
            callback = partial(_coalesce_wakeups, fd, callback)
        super().add_reader(fd, callback, *args)


def _coalesce_wakeups(wakeups: socket.socket, handle_events: Callable[[], object]) -> None:
    """Discard all pending bytes except the one that ``handle_events`` reads, and call it."""
    try:
        if (pending := len(wakeups.recv(_MAX_WAKEUP_BYTES, socket.MSG_PEEK))) > 1:
            wakeups.recv(pending - 1)
    except BlockingIOError:
        return  # All event loops of a process share the socket, and another one has handled the events.
    handle_events()
