"""The worker's side of the protocol that ``guard`` describes."""

import asyncio
import contextlib
import os
import select
import signal
import subprocess
import sys
from collections.abc import Sequence
from io import FileIO
from pathlib import Path

from durable_streams_client.processes import guard

BACKGROUND_TIMEOUT_S = 2.0
"""The time between a command's exit and SIGTERM for its background processes."""


def _find_interpreter() -> str:
    """Return the path of Python. In a host such as uWSGI, ``sys.executable`` is the host's program."""
    path = Path(sys.base_exec_prefix, "bin", f"python{sys.version_info.major}.{sys.version_info.minor}")
    return str(path) if path.exists() else sys.executable


def _build_guard_command(requests: FileIO, replies: FileIO) -> list[str]:
    is_utf8 = sys.getfilesystemencoding() == "utf-8"  # Both processes must use the same encoding for the arguments.
    arguments = (requests.fileno(), replies.fileno(), os.getpid())
    return [_find_interpreter(), "-IS", f"-Xutf8={int(is_utf8)}", guard.__file__, *map(str, arguments)]


def open_pipe(cleanup: contextlib.ExitStack) -> tuple[FileIO, FileIO]:
    """Return the reading and the writing end of a new pipe, which ``cleanup`` closes."""
    reader, writer = os.pipe()
    return cleanup.enter_context(FileIO(reader, "r")), cleanup.enter_context(FileIO(writer, "w"))


async def wait_until_readable(pipes: Sequence[FileIO], timeout_s: float | None) -> None:
    """Wait until a pipe has data or has ended, or until the timeout."""
    loop = asyncio.get_running_loop()
    is_readable = asyncio.Event()
    with contextlib.ExitStack() as cleanup:
        for pipe in pipes:
            # The caller's thread may close the pipe during the wait, so the loop watches a descriptor of its own.
            descriptor = os.dup(pipe.fileno())
            cleanup.callback(os.close, descriptor)
            loop.add_reader(descriptor, is_readable.set)
            cleanup.callback(loop.remove_reader, descriptor)
        if timeout_s is not None:
            cleanup.callback(loop.call_later(timeout_s, is_readable.set).cancel)
        await is_readable.wait()


class GuardConnection:
    """A guard process, and the state of its latest command.

    It does not use asyncio's subprocesses, because gevent cannot start one on the blocking client's thread.

    Attributes:
        replies: The pipe of the replies. Call ``receive`` when it is readable.
        result: The command's exit status, the exception that prevented its start, or None if neither has arrived.
        is_idle: Whether the guard has no child. This is also true once the guard has exited.
        has_exited: Whether the guard has exited.
    """

    def __init__(
        self, *, stdin: int | None, stdout: int | None = None, stderr: int | None = None, pass_fds: Sequence[int] = ()
    ) -> None:
        """Start the guard. The arguments are those of ``subprocess.Popen``, and its commands inherit them."""
        self.result: int | Exception | None = None
        self.is_idle = True
        self.has_exited = False
        with contextlib.ExitStack() as cleanup:
            self.replies, reply_writer = open_pipe(cleanup)
            # While the reading end is open, a request to a guard that has exited causes no SIGPIPE.
            request_reader, self._requests = open_pipe(cleanup)
            os.set_blocking(self.replies.fileno(), False)
            os.set_blocking(self._requests.fileno(), False)
            self._reader = guard.MessageReader(self.replies)
            with reply_writer:
                self._process = subprocess.Popen(  # noqa: S603
                    _build_guard_command(request_reader, reply_writer),
                    stdin=stdin,
                    stdout=stdout,
                    stderr=stderr,
                    pass_fds=[request_reader.fileno(), reply_writer.fileno(), *pass_fds],
                    start_new_session=True,
                )
            cleanup.callback(self._process.wait)
            cleanup.callback(self._requests.close)  # After an interrupted request, the guard cannot read another one.
            cleanup.callback(self.send_signal, signal.SIGKILL)
            cleanup.callback(self._process.send_signal, signal.SIGCONT)  # Someone may have paused it.
            self._cleanup = cleanup.pop_all()

    def start(self, command: guard.Command) -> None:
        """Start a command. The guard must be idle."""
        self.result = None
        self.is_idle = False
        self._send(tuple(command))

    def send_signal(self, number: int) -> None:
        """Send a signal to the command's processes. After SIGKILL, the guard exits."""
        with contextlib.suppress(ValueError):  # The connection is closed.
            self._send(int(number))

    def receive(self) -> None:
        """Update the attributes from the replies that have arrived. Does not block."""
        if self.has_exited:
            return
        try:
            for reply in self._reader.read():
                if reply == guard.IDLE:
                    self.is_idle = True
                else:
                    self.result = reply
        except EOFError:
            if not self.is_idle:  # The guard has been killed.
                guard.signal_session(self._process.pid, signal.SIGKILL)
            self.is_idle = True
            self.has_exited = True

    def poll_guard_status(self) -> int | None:
        """Return the exit status of the guard itself, or None if it is not known yet."""
        return self._process.poll()

    def close(self) -> None:
        """Kill the remaining processes, and wait for the guard."""
        self._cleanup.close()

    def _send(self, request: object) -> None:
        """Write a request, or drop it if the guard has exited."""
        data = memoryview(guard.encode_message(request))
        while data := data[self._requests.write(data) or 0 :]:
            poller = select.poll()
            poller.register(self._requests, select.POLLOUT)
            poller.register(self.replies, select.POLLIN)
            if self.replies.fileno() in dict(poller.poll()):  # An idle guard sends nothing, so this is the pipe's end.
                return
