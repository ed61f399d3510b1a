"""A command whose processes do not outlive the attempt that runs it."""

import asyncio
import contextlib
import os
import signal
import subprocess
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Self

READ_BYTES = 64 * 1024
POLL_INTERVAL_S = 0.05
GRACE_PERIOD_S = 2.0
"""The time that a command has after SIGTERM, and that its background processes have after it has exited."""
MAX_LATE_BYTES = 4 * 1024 * 1024
"""The most output that is read after the command has exited."""
_GUARD_SCRIPT = "trap '' TERM; read -r _; kill -s KILL 0"
"""The leader of the group. Its input ends if this process dies, and it then kills the group."""


class ProcessGroup:
    """A command in a process group of its own, which is killed at the end of a ``with`` block.

    It does not use asyncio's subprocesses, because gevent cannot start one on the blocking client's thread.
    """

    def __init__(
        self, args: Sequence[str | os.PathLike[str]], cwd: str | os.PathLike[str] | None, env: Mapping[str, str] | None
    ) -> None:
        if isinstance(args, str):
            raise TypeError("args must be a list of the program and its arguments, such as ['sh', '-c', command]")
        with contextlib.ExitStack() as cleanup:
            reader, writer = os.pipe()
            os.set_blocking(reader, False)
            self._output = cleanup.enter_context(open(reader, "rb", buffering=0))
            # While this end is open, a command that closes its output causes no EOF.
            self._writer = cleanup.enter_context(open(writer, "wb", buffering=0))
            guard_args = ["/bin/sh", "-c", _GUARD_SCRIPT]
            self._guard = cleanup.enter_context(subprocess.Popen(guard_args, stdin=subprocess.PIPE, process_group=0))  # noqa: S603
            self._process = subprocess.Popen(  # noqa: S603
                args,
                cwd=cwd,
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=writer,
                stderr=writer,
                process_group=self._guard.pid,
            )
            self._cleanup = cleanup.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with self._cleanup:
            self._signal(signal.SIGKILL)
            self._process.kill()  # The command may have left the group.
            self._process.wait()

    async def forward_output(self, write: Callable[[bytes], Awaitable[None]]) -> None:
        """Pass the output to ``write`` until it ends. After a failure or a cancellation, terminate the command.

        Raises:
            subprocess.CalledProcessError: The exit status is not 0.
        """
        try:
            while self._process.poll() is None:
                if data := self._output.read(READ_BYTES):
                    await write(data)
                await self._wait_for_output()
        except BaseException:
            await self._terminate()
            raise
        data = await self._read_late_output()
        self._signal(signal.SIGKILL)
        await write(data)
        if self._process.returncode:
            raise subprocess.CalledProcessError(self._process.returncode, self._process.args)

    async def _read_late_output(self) -> bytes:
        """Read until the end of the output, because a filter such as ``tee`` may finish after the command.

        A background process may never close the pipe, so the time and the size are limited. The output is held in
        memory, so that a slow cluster does not use up the time.
        """
        self._writer.close()
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + GRACE_PERIOD_S
        output = bytearray()
        while (data := self._output.read(MAX_LATE_BYTES - len(output))) != b"":
            output += data or b""  # None means that the pipe is empty, but still open.
            if loop.time() >= deadline_s:
                break
            await self._wait_for_output()
        return bytes(output)

    async def _wait_for_output(self) -> None:
        """Wait until the pipe has data, but at most for one poll interval."""
        loop = asyncio.get_running_loop()
        is_readable = asyncio.Event()
        # The caller's thread may close the pipe during the wait, so the loop watches a descriptor of its own.
        descriptor = os.dup(self._output.fileno())
        loop.add_reader(descriptor, is_readable.set)
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_INTERVAL_S):
                    await is_readable.wait()
        finally:
            loop.remove_reader(descriptor)
            os.close(descriptor)

    async def _terminate(self) -> None:
        self._signal(signal.SIGTERM)
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + GRACE_PERIOD_S
        while self._process.poll() is None and loop.time() < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)

    def _signal(self, number: int) -> None:
        if self._guard.returncode is None:  # The group's ID is reserved until the guard is reaped.
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self._guard.pid, number)
