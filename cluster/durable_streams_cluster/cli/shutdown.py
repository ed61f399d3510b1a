"""The handling of SIGTERM and SIGINT, and the deadline for the exit of a server process.

A thread receives the signals, so that they also end a process whose event loop is blocked.
"""

import contextlib
import logging
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable
from typing import NoReturn, Self

from durable_streams_common.output import drain_stdio

EXIT_GRACE_S = 15.0
"""The time that a process gets to exit beyond its drain timeout. Closing the store may take 10 seconds of it."""
_SIGNALS = (signal.SIGTERM, signal.SIGINT)

_log = logging.getLogger(__name__)


def exit_now() -> NoReturn:
    """Exit with code 1, without draining or joining threads. A normal exit would wait for RocksDB's threads in C code.

    This is safe at any time, like a power failure: acknowledged writes are already on disk.
    """
    drain_stdio()
    os._exit(1)


class ShutdownWatchdog:
    """A context that ends the process at a second signal, or if the context lasts too long after the first one.

    Only the main thread may enter it.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._receiver, self._sender = socket.socketpair()
        self._sender.setblocking(False)
        self._thread = threading.Thread(target=self._receive_signals, name="signals", daemon=True)
        self._timer = threading.Timer(timeout_s, self._expire)
        self._timer.daemon = True
        self._lock = threading.Lock()
        self._on_signal: Callable[[], object] | None = None
        self._has_signal = False
        self._cleanup = contextlib.ExitStack()

    def __enter__(self) -> Self:
        self._cleanup.callback(signal.set_wakeup_fd, signal.set_wakeup_fd(self._sender.fileno()))
        for signum in _SIGNALS:
            # Python writes a signal's number to the wakeup descriptor only if the signal has a handler.
            self._cleanup.callback(signal.signal, signum, signal.signal(signum, lambda *_: None))
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()
        self._sender.close()
        self._thread.join()
        self._receiver.close()
        self._timer.cancel()

    def subscribe(self, on_signal: Callable[[], object]) -> None:
        """Call ``on_signal``, from any thread, at the first signal. Call this method on the running event loop."""
        signal.set_wakeup_fd(self._sender.fileno())  # uvloop installs its own descriptor when it starts.
        with self._lock:
            self._on_signal = on_signal
            if self._has_signal:
                on_signal()

    def start_deadline(self) -> None:
        """Start the time limit for the exit, unless it is running already."""
        with self._lock:
            if self._timer.ident is None:
                self._timer.start()

    def _receive_signals(self) -> None:
        while received := self._receiver.recv(1):
            if received[0] in _SIGNALS:
                self._handle(signal.Signals(received[0]).name)

    def _handle(self, name: str) -> None:
        if self._has_signal:
            sys.stderr.write(f"durable-streams: received a second signal ({name}); exiting immediately\n")
            exit_now()
        self.start_deadline()
        _log.info("draining; a second signal exits immediately", extra={"fields": {"signal": name}})
        with self._lock:
            self._has_signal = True
            if self._on_signal is not None:
                with contextlib.suppress(RuntimeError):  # The event loop has closed.
                    self._on_signal()

    def _expire(self) -> None:
        fields = {"timeout_s": self._timeout_s}
        _log.error("shutdown did not finish in time; exiting immediately", extra={"fields": fields})
        exit_now()
