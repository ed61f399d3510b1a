"""The local copy of a command's output."""

import asyncio
import contextlib
import os
import queue
import select
import sys
import threading
from concurrent.futures import Future


class Echo:
    """A writer to a descriptor that neither blocks the event loop nor fails. After an error, it discards the data.

    A daemon thread does the writing. An executor thread would delay the exit until a stalled reader continues.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._has_failed = False
        self._requests: queue.SimpleQueue[tuple[bytes, Future[None]] | None] = queue.SimpleQueue()
        threading.Thread(target=self._serve, name="echo", daemon=True).start()

    async def write(self, data: bytes) -> None:
        """Write ``data``, and wait until the descriptor has accepted it."""
        if self._has_failed:
            return
        written: Future[None] = Future()
        self._requests.put((data, written))
        try:
            await asyncio.wrap_future(written)
        except BrokenPipeError:  # A reader such as `head` has seen enough.
            self._has_failed = True
        except OSError as error:
            self._has_failed = True
            print_notice(f"durable-streams: warning: cannot print the output: {error.strerror}; the job continues")

    def close(self) -> None:
        """Let the thread exit after its current write."""
        self._requests.put(None)

    def _serve(self) -> None:
        while request := self._requests.get():
            data, written = request
            if not written.set_running_or_notify_cancel():
                continue
            try:
                self._write_all(memoryview(data))
            except OSError as error:
                written.set_exception(error)
            else:
                written.set_result(None)

    def _write_all(self, data: memoryview) -> None:
        while data:
            try:
                data = data[os.write(self._descriptor, data) :]
            except BlockingIOError:  # Another process has made the shared descriptor non-blocking.
                select.select([], [self._descriptor], [])


def print_notice(line: str) -> None:
    """Write a line to standard error, if that is possible. A failure must not replace the exit status."""
    with contextlib.suppress(OSError):
        os.write(sys.stderr.fileno(), f"{line}\n".encode())
