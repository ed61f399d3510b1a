"""The local copy of a command's output."""

import asyncio
import contextlib
import errno
import os
import queue
import select
import stat
import sys
import threading
from concurrent.futures import Future

MAX_BUFFER_BYTES = 4 * 1024 * 1024
WRITE_BYTES = 64 * 1024
"""The largest single write, so that the progress of a slow reader is visible."""


class Echo:
    """A buffered writer that neither blocks the event loop nor raises. After an error, it discards the data.

    A daemon thread does the writing. An executor thread would delay the exit until a stalled reader continues.

    Attributes:
        has_failed: Whether a write has failed, as on a full disk. A reader that has left is not a failure.
    """

    def __init__(self, descriptor: int) -> None:
        self.has_failed = False
        self._descriptor = descriptor
        self._is_device = stat.S_ISCHR(os.fstat(descriptor).st_mode)
        self._is_discarding = False
        self._queued_bytes = 0  # Only the event loop changes this counter, and only the thread changes the next one.
        self._handled_bytes = 0
        self._requests: queue.SimpleQueue[bytes | Future[None] | None] = queue.SimpleQueue()
        threading.Thread(target=self._serve, name="echo", daemon=True).start()

    @property
    def is_full(self) -> bool:
        """Whether the caller should pause its writes."""
        return self._queued_bytes - self._handled_bytes >= MAX_BUFFER_BYTES

    def write(self, data: bytes) -> None:
        """Add ``data`` to the buffer."""
        self._queued_bytes += len(data)
        self._requests.put(data)

    async def drain(self) -> None:
        """Wait until the buffer is empty."""
        drained: Future[None] = Future()
        self._requests.put(drained)
        await asyncio.wrap_future(drained)

    async def drain_unless_stalled(self, timeout_s: float) -> None:
        """Wait until the buffer is empty, or until the reader has made no progress for ``timeout_s``."""
        while (handled_bytes := self._handled_bytes) < self._queued_bytes:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.drain(), timeout_s)
            if self._handled_bytes == handled_bytes:
                return

    def close(self) -> None:
        """Let the thread exit once the buffer is empty."""
        self._requests.put(None)

    def _serve(self) -> None:
        while (request := self._requests.get()) is not None:
            if isinstance(request, bytes):
                self._write_all(memoryview(request))
            elif request.set_running_or_notify_cancel():
                request.set_result(None)

    def _write_all(self, data: memoryview) -> None:
        while data and not self._is_discarding:
            try:
                count = os.write(self._descriptor, data[:WRITE_BYTES])
            except BlockingIOError:  # Another process has made the shared descriptor non-blocking.
                select.select([], [self._descriptor], [])
            except OSError as error:
                self._handle_error(error)
            else:
                self._handled_bytes += count
                data = data[count:]
        self._handled_bytes += len(data)

    def _handle_error(self, error: OSError) -> None:
        self._is_discarding = True
        if isinstance(error, ConnectionError):  # A reader such as `head` has seen enough.
            return
        if self._is_device and error.errno == errno.EIO:  # The terminal is closed, so `isatty` no longer works.
            return
        self.has_failed = True
        print_notice(
            f"durable-streams: error: cannot print the output: {error.strerror}. "
            "The job continues; get its output with durable-streams logs"
        )


def find_outputs() -> list[int]:
    """Return the descriptors of standard output and standard error, or only the first if they are the same file."""
    stdout = sys.stdout.fileno()
    stderr = sys.stderr.fileno()
    return [stdout] if os.path.sameopenfile(stdout, stderr) else [stdout, stderr]


def print_notice(line: str) -> None:
    """Write a line to standard error, if that is possible. A failure must not replace the exit status."""
    with contextlib.suppress(OSError):
        os.write(sys.stderr.fileno(), f"{line}\n".encode())
