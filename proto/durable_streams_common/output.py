"""Standard output and standard error that never block the writer, for long-running commands.

A write to a pipe blocks when its reader stalls, as a container runtime or a log driver can. On an event loop, that
would stop the whole process.
"""

import contextlib
import io
import os
import select
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from typing import TextIO, cast

MAX_QUEUED_BYTES = 1024 * 1024
DRAIN_TIMEOUT_S = 2.0
"""The time for which an exiting process waits for the reader of each stream."""
_BATCH_BYTES = 512 if sys.platform == "darwin" else 4096
"""The largest atomic write to a pipe (``PIPE_BUF``). Lines of processes that share a pipe must not interleave."""

ErrorHandler = Callable[[Exception], None]


class QueuedOutput(io.TextIOBase):
    """A text stream whose writes go through a bounded queue to a thread. Any thread may write.

    A full queue drops its oldest text, because the last lines before an exit matter most.

    Attributes:
        dropped_lines: The number of lines that were lost because the queue was full or the write failed.
    """

    encoding = "utf-8"

    def __init__(
        self, target: TextIO | None, on_error: ErrorHandler | None = None, max_bytes: int = MAX_QUEUED_BYTES
    ) -> None:
        """Start the thread that writes to ``target``. It calls ``on_error`` for the first write that fails."""
        self._on_error = on_error
        self._target = target
        self._max_bytes = max_bytes
        self._queue = deque[bytes]()
        self._queued_bytes = 0
        self._is_writing = False
        self._is_stopped = False
        self._changed = threading.Condition()
        self.dropped_lines = 0
        self.encoding = getattr(target, "encoding", None) or self.encoding
        threading.Thread(target=self._run, name="output", daemon=True).start()

    def write(self, text: str) -> int:
        """Queue ``text``, and return its length."""
        data = text.encode(self.encoding, "backslashreplace")
        if not data:
            return 0
        with self._changed:
            self._queue.append(data)
            self._queued_bytes += len(data)
            while self._queued_bytes > self._max_bytes:
                self.dropped_lines += self._pop().count(b"\n")
            self._changed.notify_all()
        return len(text)

    def isatty(self) -> bool:
        """Return whether the target is a terminal."""
        return self._target is not None and self._target.isatty()

    def drain(self, timeout_s: float = DRAIN_TIMEOUT_S) -> bool:
        """Block until the queue has been written, and return False if that takes longer than ``timeout_s``."""
        with self._changed:
            return self._changed.wait_for(lambda: not self._queue and not self._is_writing, timeout_s)

    def close(self) -> None:
        """End the thread once it has written the queue. The target stays open."""
        with self._changed:
            self._is_stopped = True
            self._changed.notify_all()

    def _pop(self) -> bytes:
        data = self._queue.popleft()
        self._queued_bytes -= len(data)
        return data

    def _run(self) -> None:
        while batch := self._next_batch():
            try:
                self._write_to_target(batch)
            except (OSError, ValueError) as error:  # The pipe is closed, or the disk is full.
                with self._changed:
                    self.dropped_lines += batch.count(b"\n")
                if self._on_error is not None:
                    self._on_error(error)
                    self._on_error = None

    def _next_batch(self) -> bytes:
        """Wait for text and return it. Return no bytes once the stream is closed and its queue is empty."""
        with self._changed:
            self._is_writing = False
            self._changed.notify_all()
            self._changed.wait_for(lambda: self._queue or self._is_stopped)
            if not self._queue:
                return b""
            batch = self._pop()
            while self._queue and len(batch) + len(self._queue[0]) <= _BATCH_BYTES:
                batch += self._pop()
            self._is_writing = True
            return batch

    def _write_to_target(self, data: bytes) -> None:
        if self._target is None:  # Python sets a standard stream to None if its descriptor is closed at startup.
            return
        try:
            descriptor = self._target.fileno()
        except io.UnsupportedOperation:
            self._target.write(data.decode(self.encoding))
            self._target.flush()
            return
        # Bypass the target's buffer. The interpreter aborts at exit if a blocked thread holds the buffer's lock.
        while data:
            try:
                data = data[os.write(descriptor, data) :]
            except BlockingIOError:  # Another process has made the shared pipe non-blocking.
                select.select([], [descriptor], [])


@contextlib.contextmanager
def queued_stdio(on_stdout_error: ErrorHandler | None = None) -> Iterator[None]:
    """Replace ``sys.stdout`` and ``sys.stderr`` with queued streams, and drain them at the end of the context."""
    with (
        QueuedOutput(sys.stdout, on_stdout_error) as stdout,
        QueuedOutput(sys.stderr) as stderr,
        contextlib.redirect_stdout(cast("TextIO", stdout)),
        contextlib.redirect_stderr(cast("TextIO", stderr)),
    ):
        try:
            yield
        finally:
            drain_stdio()


def drain_stdio() -> None:
    """Wait for a bounded time until the queued standard streams have been written."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, QueuedOutput):
            stream.drain()


def dropped_stderr_lines() -> int:
    """Return the number of lines that standard error has dropped, or 0 if it is not queued."""
    return sys.stderr.dropped_lines if isinstance(sys.stderr, QueuedOutput) else 0
