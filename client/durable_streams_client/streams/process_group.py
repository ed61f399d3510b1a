"""A command whose processes do not outlive the attempt that runs it."""

import asyncio
import contextlib
import os
import pickle
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from io import DEFAULT_BUFFER_SIZE, BufferedWriter, FileIO
from pathlib import Path
from typing import Self

from durable_streams_client.streams import process_guard
from durable_streams_common.home import expand_home

READ_BYTES = 1024 * 1024
POLL_INTERVAL_S = 0.05
GRACE_PERIOD_S = 2.0
"""The time between SIGTERM and SIGKILL, and between a command's exit and SIGTERM for its background processes."""
MAX_LATE_BYTES = 4 * 1024 * 1024
"""The most output that is read from a pipe after the command has exited."""


def _find_interpreter() -> str:
    """Return the path of Python. In a host such as uWSGI, ``sys.executable`` is the host's program."""
    path = Path(sys.base_exec_prefix, "bin", f"python{sys.version_info.major}.{sys.version_info.minor}")
    return str(path) if path.exists() else sys.executable


def build_guard_command() -> list[str]:
    """Return the command that starts a guard, without the guard's arguments."""
    is_utf8 = sys.getfilesystemencoding() == "utf-8"  # Both processes must use the same encoding for the arguments.
    return [_find_interpreter(), "-IS", f"-Xutf8={int(is_utf8)}", process_guard.__file__]


def _to_plain_str(value: str | os.PathLike[str]) -> str:
    """Convert a path or a subclass of ``str``, because the guard cannot unpickle the application's classes."""
    return os.fsdecode(os.fsencode(value))


def _open_pipe(cleanup: contextlib.ExitStack) -> tuple[FileIO, FileIO]:
    reader, writer = os.pipe()
    return cleanup.enter_context(FileIO(reader, "r")), cleanup.enter_context(FileIO(writer, "w"))


async def _wait_for_output(pipes: Sequence[FileIO]) -> None:
    """Wait until a pipe has data, but at most for one poll interval."""
    loop = asyncio.get_running_loop()
    is_readable = asyncio.Event()
    with contextlib.ExitStack() as cleanup:
        for pipe in pipes:
            # The caller's thread may close the pipe during the wait, so the loop watches a descriptor of its own.
            descriptor = os.dup(pipe.fileno())
            cleanup.callback(os.close, descriptor)
            loop.add_reader(descriptor, is_readable.set)
            cleanup.callback(loop.remove_reader, descriptor)
        # In a cancelled task, `asyncio.timeout` raises CancelledError before Python 3.11.3.
        timer = loop.call_later(POLL_INTERVAL_S, is_readable.set)
        cleanup.callback(timer.cancel)
        await is_readable.wait()


class ProcessGroup:
    """A command in a session of its own, whose processes are killed at the end of a ``with`` block.

    One process group would not be enough, because GNU ``timeout`` and shells with job control start further groups.
    The guard (see ``process_guard``) starts the command, so the command never runs unguarded.

    It does not use asyncio's subprocesses, because gevent cannot start one on the blocking client's thread.

    Standard output and standard error share a pipe, which preserves their order, unless ``separate_stderr`` is set.
    """

    def __init__(
        self,
        args: Sequence[str | os.PathLike[str]],
        cwd: str | os.PathLike[str] | None,
        env: Mapping[str, str] | None,
        *,
        separate_stderr: bool = False,
    ) -> None:
        if isinstance(args, str):
            raise TypeError("args must be a list of the program and its arguments, such as ['sh', '-c', command]")
        self._args = args
        self._report = b""
        self._result: int | Exception | None = None
        directory = None if cwd is None else _to_plain_str(expand_home(cwd))
        # The command cannot inherit the environment from the guard, because Python may set LC_CTYPE there.
        environment = os.environ if env is None else env  # noqa: TID251
        variables = {_to_plain_str(name): _to_plain_str(value) for name, value in environment.items()}
        command = pickle.dumps(([_to_plain_str(arg) for arg in args], directory, variables))
        with contextlib.ExitStack() as cleanup:
            # While the writing end is open, a command that closes its output causes no EOF.
            pipes = [_open_pipe(cleanup) for _ in range(2 if separate_stderr else 1)]
            self._outputs = [reader for reader, _ in pipes]
            self._writers = [writer for _, writer in pipes]
            for output in self._outputs:
                os.set_blocking(output.fileno(), False)
            stderr = [writer.fileno() for writer in self._writers[1:]]
            self._report_reader, report_writer = _open_pipe(cleanup)
            os.set_blocking(self._report_reader.fileno(), False)
            command_reader, command_writer = _open_pipe(cleanup)
            # While the reading end is open, a request to a guard that has exited causes no SIGPIPE.
            request_reader, self._requests = _open_pipe(cleanup)
            with command_reader, report_writer:
                self._guard = subprocess.Popen(  # noqa: S603
                    [*build_guard_command(), str(request_reader.fileno()), str(os.getpid()), *map(str, stderr)],
                    stdin=command_reader,
                    stdout=report_writer,
                    stderr=self._writers[0],
                    pass_fds=[request_reader.fileno(), *stderr],
                    start_new_session=True,
                )
            cleanup.callback(self._guard.wait)
            cleanup.callback(self._guard.send_signal, signal.SIGCONT)  # Someone may have paused its group.
            cleanup.callback(self._request, process_guard.KILL)
            with BufferedWriter(command_writer) as pipe:
                pipe.write(command)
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

    def stop(self) -> None:
        """Send SIGTERM to all processes, and SIGKILL after the grace period. Their output is still forwarded."""
        self._request(process_guard.TERMINATE)
        asyncio.get_running_loop().call_later(GRACE_PERIOD_S, self._request, process_guard.KILL)

    async def forward_output(self, *writes: Callable[[bytes], Awaitable[None]]) -> None:
        """Pass on the output until it ends or fails, and then terminate the remaining processes.

        Args:
            writes: The function that receives the output. With ``separate_stderr``, a second one for standard error.

        Raises:
            subprocess.CalledProcessError: The exit status is not 0.
            OSError: The command could not be started.
        """
        try:
            while self._is_running():
                for pipe, write in zip(self._outputs, writes, strict=True):
                    if data := pipe.read(READ_BYTES):
                        await write(data)
                await _wait_for_output(self._outputs)
            late_outputs = await self._read_late_output()
        finally:
            await self._terminate()
        self._request(process_guard.KILL)
        for data, write in zip(late_outputs, writes, strict=True):
            await write(data)
        if isinstance(self._result, Exception):
            raise self._result
        if self._result:
            raise subprocess.CalledProcessError(self._result, self._args)

    def _is_running(self) -> bool:
        """Return whether the command's result is still unknown, and store it once it is known."""
        while self._result is None:
            data = self._report_reader.read(DEFAULT_BUFFER_SIZE)
            if data is None:
                return True
            if data:
                self._report += data
            elif self._report:
                self._result = pickle.loads(self._report)  # noqa: S301
            else:  # The guard has been killed.
                process_guard.kill_session(self._guard.pid)
                if (status := self._guard.poll()) is None:
                    return True
                self._result = status or ChildProcessError("the guard process exited without the command's status")
        return False

    async def _read_late_output(self) -> list[bytes]:
        """Read each pipe until its end, because a filter such as ``tee`` may finish after the command.

        A background process may never close a pipe, so the time and the size are limited. The output is held in
        memory, so that a slow cluster does not use up the time.
        """
        self._close_writers()
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + GRACE_PERIOD_S
        outputs = {pipe: bytearray() for pipe in self._outputs}
        open_pipes = list(self._outputs)
        while True:
            for pipe in list(open_pipes):
                data = pipe.read(MAX_LATE_BYTES - len(outputs[pipe]))
                if data == b"":
                    open_pipes.remove(pipe)
                outputs[pipe] += data or b""  # None means that the pipe is empty, but still open.
            if not open_pipes or loop.time() >= deadline_s:
                return [bytes(output) for output in outputs.values()]
            await _wait_for_output(open_pipes)

    async def _terminate(self) -> None:
        self._request(process_guard.TERMINATE)
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + GRACE_PERIOD_S
        with contextlib.suppress(ValueError):  # The caller's thread has left the block and closed the pipe.
            self._close_writers()
            while loop.time() < deadline_s:
                # A shell exits at once, but the pipe stays open until its children have cleaned up.
                if open_pipes := [pipe for pipe in self._outputs if pipe.read(READ_BYTES) != b""]:
                    await _wait_for_output(open_pipes)
                elif self._is_running():
                    await asyncio.sleep(POLL_INTERVAL_S)
                else:
                    return

    def _close_writers(self) -> None:
        for writer in self._writers:
            writer.close()

    def _request(self, request: bytes) -> None:
        with contextlib.suppress(ValueError):  # The caller's thread has left the block and closed the pipe.
            self._requests.write(request)
