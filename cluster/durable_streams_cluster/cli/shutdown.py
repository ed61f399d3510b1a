"""The handling of SIGTERM, SIGINT and SIGHUP, and the deadline for the exit of a server process.

A thread receives the signals, so that they also end a process whose event loop is blocked. That thread needs the
GIL, which RocksDB holds during a write or a read on the event loop. ``_FreezeAlarm`` covers such a call that hangs.
"""

import contextlib
import ctypes
import fcntl
import logging
import os
import selectors
import signal
import sys
import threading
from collections.abc import Callable
from typing import NoReturn, Self

from durable_streams_common.output import drain_stdio
from durable_streams_common.signals import termination_signals

EXIT_GRACE_S = 15.0
"""The time that a process gets to exit beyond its drain timeout. Closing the store may take 10 seconds of it."""
_RENEW_INTERVAL_S = 1.0

_log = logging.getLogger(__name__)


def exit_now() -> NoReturn:
    """Exit with code 1, without draining or joining threads. A normal exit would wait for RocksDB's threads in C code.

    This is safe at any time, like a power failure: acknowledged writes are already on disk.
    """
    drain_stdio()
    os._exit(1)


class _FreezeAlarm:
    """A context that ends the process if no Python code runs for about 30 seconds after a signal.

    No step needs the GIL. Python's C handler writes each signal to the wakeup pipe, for which the kernel raises SIGIO.
    The handler of SIGIO is ``alarm(3)``, and that of SIGALRM is ``_exit(2)``. A handler's argument is the number of its
    signal, so the delay is 29 seconds and the exit code is 14. The default action of SIGALRM
    would not end a container's first process.
    """

    def __init__(self, wakeup_reader: int) -> None:
        self._reader = wakeup_reader
        self._cleanup = contextlib.ExitStack()

    def __enter__(self) -> None:
        libc = ctypes.CDLL(None)
        for signum, handler in ((signal.SIGALRM, libc._exit), (signal.SIGIO, libc.alarm)):
            self._cleanup.callback(signal.signal, signum, signal.getsignal(signum))
            libc.signal(signum, handler)
        self._cleanup.callback(signal.alarm, 0)
        if sys.platform == "linux":  # Elsewhere, the owner of a pipe may be a whole process group.
            fcntl.fcntl(self._reader, fcntl.F_SETOWN, os.getpid())
            fcntl.fcntl(self._reader, fcntl.F_SETFL, os.O_ASYNC)

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def renew(self, *, is_stopping: bool) -> None:
        """Restart the delay, or cancel it if the process is not stopping. Call this periodically."""
        signal.alarm(signal.SIGIO if is_stopping else 0)


class ShutdownWatchdog:
    """A context that ends the process at a second signal, or if the context lasts too long after the first one.

    SIGHUP starts the shutdown, but does not count as one of the two signals. Only the main thread may enter the
    context.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._receiver, self._sender = os.pipe()
        os.set_blocking(self._sender, False)
        self._alarm = _FreezeAlarm(self._receiver)
        self._thread = threading.Thread(target=self._receive_signals, name="signals", daemon=True)
        self._timer = threading.Timer(timeout_s, self._expire)
        self._timer.daemon = True
        self._lock = threading.Lock()
        self._on_signal: Callable[[], object] | None = None
        self._signals = (signal.SIGINT, *termination_signals())
        self._has_signal = False
        self._signal_count = 0
        self._cleanup = contextlib.ExitStack()

    def __enter__(self) -> Self:
        self._cleanup.callback(os.close, self._receiver)
        self._cleanup.enter_context(self._alarm)
        self._thread.start()
        self._cleanup.callback(self._thread.join)
        self._cleanup.callback(os.close, self._sender)  # This ends the thread.
        self._cleanup.callback(signal.set_wakeup_fd, signal.set_wakeup_fd(self._sender))
        for signum in self._signals:
            # Python writes a signal's number to the wakeup descriptor only if the signal has a handler.
            self._cleanup.callback(signal.signal, signum, signal.signal(signum, lambda *_: None))
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()
        self._timer.cancel()

    def subscribe(self, on_signal: Callable[[], object]) -> None:
        """Call ``on_signal``, from any thread, at the first signal. Call this method on the running event loop."""
        signal.set_wakeup_fd(self._sender)  # uvloop installs its own descriptor when it starts.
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
        with selectors.DefaultSelector() as selector:
            selector.register(self._receiver, selectors.EVENT_READ)
            while True:
                self._alarm.renew(is_stopping=self._timer.ident is not None)
                if not selector.select(_RENEW_INTERVAL_S):
                    continue
                received = os.read(self._receiver, 1)
                if not received:
                    return
                if received[0] in self._signals:
                    self._handle(signal.Signals(received[0]))

    def _handle(self, signum: signal.Signals) -> None:
        name = signum.name
        if signum != signal.SIGHUP:
            self._signal_count += 1
        if self._signal_count > 1:
            sys.stderr.write(f"durable-streams: received a second signal ({name}); exiting immediately\n")
            exit_now()
        if self._has_signal:
            return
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
