"""A command whose processes do not outlive the attempt that runs it."""

import asyncio
import contextlib
import os
import subprocess
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Literal, Self

READ_BYTES = 64 * 1024
POLL_INTERVAL_S = 0.05
GRACE_PERIOD_S = 2.0
"""The time that a command has after SIGTERM, and that its background processes have after it has exited."""
MAX_LATE_BYTES = 4 * 1024 * 1024
"""The most output that is read after the command has exited."""
_GUARD_SCRIPT = r"""
trap '' TERM
export LC_ALL=C
read -r session || exit

list_groups() {
    echo "$session"
    # The fields after the program's name are the state, the parent, the process group and the session.
    cat /proc/[0-9]*/stat | sed -n "s/.*) . [0-9]* \([0-9]*\) $session [^)]*\$/\1/p" | sort -u | grep -vx "$session"
}

while read -r request && [ "$request" = TERM ]; do
    for group in $(list_groups); do
        kill -s TERM -- "-$group"
    done
done

# A process may start another group before it is killed, so repeat until the list stays the same.
killed=
while groups=$(list_groups); [ "$groups" != "$killed" ]; do
    for group in $groups; do
        kill -s KILL -- "-$group"
    done
    killed=$groups
done
"""
"""The guard, which reads a session ID and then the names of the signals to send to that session.

Its input ends if this process dies, and it then kills the session. Without Linux's ``/proc``, it finds only the
command's own process group.
"""


class ProcessGroup:
    """A command in a session of its own, whose process groups are killed at the end of a ``with`` block.

    One process group would not be enough, because GNU ``timeout`` and shells with job control start further groups.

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
            guard_reader, guard_writer = os.pipe()
            # While this end is open, a request to a guard that has exited causes no SIGPIPE.
            cleanup.callback(os.close, guard_reader)
            self._guard_input = cleanup.enter_context(open(guard_writer, "wb", buffering=0))
            guard_args = ["/bin/sh", "-c", _GUARD_SCRIPT]
            guard = subprocess.Popen(guard_args, stdin=guard_reader, stderr=subprocess.DEVNULL, process_group=0)  # noqa: S603
            cleanup.callback(guard.wait)
            cleanup.callback(self._guard_input.close)  # This ends the guard if the command cannot be started.
            self._process = subprocess.Popen(  # noqa: S603
                args,
                cwd=cwd,
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=writer,
                stderr=writer,
                start_new_session=True,
            )
            self._guard_input.write(b"%d\n" % self._process.pid)
            self._cleanup = cleanup.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with self._cleanup:
            self._signal("KILL")
            self._process.kill()  # Another process may have killed the guard.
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
        self._signal("KILL")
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
        self._signal("TERM")
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + GRACE_PERIOD_S
        while self._process.poll() is None and loop.time() < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)

    def _signal(self, name: Literal["TERM", "KILL"]) -> None:
        with contextlib.suppress(ValueError):  # The caller's thread has left the block and closed the pipe.
            self._guard_input.write(f"{name}\n".encode())
