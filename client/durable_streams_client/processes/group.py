"""A command whose processes do not outlive the attempt that runs it."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from io import FileIO
from typing import Protocol, Self

from durable_streams_client.processes.connection import (
    BACKGROUND_TIMEOUT_S,
    GuardConnection,
    open_pipe,
    wait_until_readable,
)
from durable_streams_client.processes.guard import Command
from durable_streams_common.home import expand_home

READ_BYTES = 1024 * 1024
POLL_INTERVAL_S = 0.05
GRACE_PERIOD_S = 5.0
"""The default time between the signal that stops a command and SIGKILL."""
MAX_LATE_BYTES = 4 * 1024 * 1024
"""The most output that is read from a pipe after the command has exited."""


def add_default_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return ``environ`` with the defaults for a command whose output is a pipe, which Python would buffer."""
    return {"PYTHONUNBUFFERED": "1", **environ}


def _to_plain_str(value: str | os.PathLike[str]) -> str:
    """Convert a path or a subclass of ``str``, because the guard cannot unpickle the application's classes."""
    return os.fsdecode(os.fsencode(value))


class OutputCopy(Protocol):
    """A buffer that receives all output of one pipe, even while the processes are being terminated."""

    @property
    def is_full(self) -> bool:
        """Whether the caller should pause its writes."""

    def write(self, data: bytes) -> None:
        """Add ``data`` to the buffer, without blocking."""


class ProcessGroup:
    """A command in a session of its own, whose processes are killed at the end of a ``with`` block.

    One process group would not be enough, because GNU ``timeout`` and shells with job control start further groups.
    The guard (see ``guard``) starts the command, so the command never runs unguarded.

    Standard output and standard error share a pipe, which preserves their order, unless there are two ``copies``.
    The command inherits the descriptor ``stdin`` as its input, and the ``descriptors`` under their own numbers.
    """

    def __init__(
        self,
        args: Sequence[str | os.PathLike[str]],
        cwd: str | os.PathLike[str] | None,
        env: Mapping[str, str] | None,
        *,
        copies: Sequence[OutputCopy] = (),
        stdin: int = subprocess.DEVNULL,
        descriptors: Sequence[int] = (),
        grace_s: float = GRACE_PERIOD_S,
    ) -> None:
        if isinstance(args, str):
            raise TypeError("args must be a list of the program and its arguments, such as ['sh', '-c', command]")
        self._args = args
        self._grace_s = grace_s
        self._is_stopping = False
        self._is_killed = False
        directory = None if cwd is None else _to_plain_str(expand_home(cwd))
        # The command cannot inherit the environment from the guard, because Python may set LC_CTYPE there.
        environment = add_default_variables(os.environ) if env is None else env  # noqa: TID251
        variables = {_to_plain_str(name): _to_plain_str(value) for name, value in environment.items()}
        command = Command([_to_plain_str(arg) for arg in args], directory, variables, None, tuple(descriptors))
        with contextlib.ExitStack() as cleanup:
            # These come first, so that the guard's pipes cannot get the numbers of closed standard streams.
            pipes = [open_pipe(cleanup) for _ in range(len(copies) or 1)]
            self._outputs = [reader for reader, _ in pipes]
            self._copies = dict(zip(self._outputs, copies, strict=False))
            # While the writing end is open, a command that closes its output causes no EOF.
            self._writers = [writer for _, writer in pipes]
            for output in self._outputs:
                os.set_blocking(output.fileno(), False)
            self._guard = GuardConnection(
                stdin=stdin, stdout=self._writers[0].fileno(), stderr=self._writers[-1].fileno(), pass_fds=descriptors
            )
            cleanup.callback(self._guard.close)
            self._guard.start(command)
            self._cleanup = cleanup.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()

    def enlarge_pipe(self) -> None:
        """Let the pipe of standard output hold ``READ_BYTES`` on Linux, so that bulk output needs fewer reads.

        This is not the default, because a worker with many commands would use up its user's limit. See pipe(7).
        """
        if sys.platform == "linux":
            import fcntl

            with contextlib.suppress(OSError):  # The system's limit is lower.
                fcntl.fcntl(self._outputs[0], fcntl.F_SETPIPE_SZ, READ_BYTES)

    def send_signal(self, number: int) -> None:
        """Send a signal to all processes. SIGKILL also ends the grace period."""
        if number == signal.SIGKILL:
            self._is_killed = True
        self._guard.send_signal(number)

    def stop(self, number: int = signal.SIGTERM) -> None:
        """Send a signal to all processes, and SIGKILL after the grace period. Their output is still forwarded.

        Only the first call has an effect, because a second signal could interrupt their cleanup.
        """
        if not self._is_stopping:
            self._is_stopping = True
            self.send_signal(number)
            asyncio.get_running_loop().call_later(self._grace_s, self.send_signal, signal.SIGKILL)

    async def terminate(self, number: int = signal.SIGTERM) -> None:
        """Call ``stop``, and wait until all processes have ended or the grace period is over.

        Their output goes only to the copies. A full copy blocks the processes that write to it, but never SIGKILL.
        """
        self.stop(number)
        with contextlib.suppress(ValueError):  # The caller's thread has left the block and closed the pipe.
            self._close_writers()
            while not self._is_killed:
                self._guard.receive()
                # A shell exits at once, but the pipe stays open until its children have cleaned up.
                pipes = [pipe for pipe in self._outputs if not self._is_copy_full(pipe)]
                open_pipes = [pipe for pipe in pipes if self._read(pipe, READ_BYTES) != b""]
                if not open_pipes and self._guard.is_idle:
                    break
                await self._wait(open_pipes)
            for pipe in self._copies:  # The last output may still be in the pipe.
                self._read(pipe, READ_BYTES)
        self.send_signal(signal.SIGKILL)

    async def forward_output(self, *writes: Callable[[bytes], Awaitable[None]]) -> None:
        """Pass on the output until it ends, and then terminate the remaining processes.

        If the call is cancelled or a write fails, the processes keep running, and the caller decides how they end.

        Args:
            writes: The function that receives the output. With two ``copies``, a second one for standard error.

        Raises:
            subprocess.CalledProcessError: The exit status is not 0.
            OSError: The command could not be started.
        """
        while (result := self._poll_result()) is None:
            for pipe, write in zip(self._outputs, writes, strict=True):
                if data := self._read(pipe, READ_BYTES):
                    await write(data)
            await self._wait(self._outputs)
        late_outputs = await self._read_late_output()
        await self.terminate()
        for data, write in zip(late_outputs, writes, strict=True):
            await write(data)
        if isinstance(result, Exception):
            raise result
        if result:
            raise subprocess.CalledProcessError(result, self._args)

    def _poll_result(self) -> int | Exception | None:
        """Return the command's result, or None if it is still unknown."""
        self._guard.receive()
        if self._guard.result is not None or not self._guard.has_exited:
            return self._guard.result
        status = self._guard.poll_guard_status()
        if status == 0:
            return ChildProcessError("the guard process exited without the command's status")
        return status

    async def _read_late_output(self) -> list[bytes]:
        """Read each pipe until its end, because a filter such as ``tee`` may finish after the command.

        A background process may never close a pipe, so the time and the size are limited. The output is held in
        memory, so that a slow cluster does not use up the time. After ``stop``, the grace period limits the time.
        """
        self._close_writers()
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + BACKGROUND_TIMEOUT_S
        outputs = {pipe: bytearray() for pipe in self._outputs}
        open_pipes = list(self._outputs)
        while True:
            self._guard.receive()
            for pipe in list(open_pipes):
                data = self._read(pipe, MAX_LATE_BYTES - len(outputs[pipe]))
                if data == b"":
                    open_pipes.remove(pipe)
                outputs[pipe] += data or b""  # None means that the pipe is empty, but still open.
            is_full = any(len(output) == MAX_LATE_BYTES for output in outputs.values())
            has_ended = not open_pipes and (is_full or self._guard.is_idle)
            is_late = self._is_killed if self._is_stopping else loop.time() >= deadline_s
            if has_ended or is_late:
                return [bytes(output) for output in outputs.values()]
            await self._wait(open_pipes)

    def _read(self, pipe: FileIO, max_bytes: int) -> bytes | None:
        """Read from a pipe, and copy the data at once, so that a cancellation or a failed write cannot lose it."""
        data = pipe.read(max_bytes)
        if data and pipe in self._copies:
            self._copies[pipe].write(data)
        return data

    def _is_copy_full(self, pipe: FileIO) -> bool:
        return pipe in self._copies and self._copies[pipe].is_full

    async def _wait(self, pipes: Sequence[FileIO]) -> None:
        """Wait for output or for a reply of the guard, but at most for one poll interval."""
        replies = [] if self._guard.is_idle else [self._guard.replies]
        await wait_until_readable([*pipes, *replies], POLL_INTERVAL_S)

    def _close_writers(self) -> None:
        for writer in self._writers:
            writer.close()
