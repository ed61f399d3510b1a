"""A series of commands under one guard, so that a command does not pay for the start of an interpreter."""

import asyncio
import contextlib
import logging
import multiprocessing
import signal
import subprocess
from collections.abc import Mapping, Sequence

from durable_streams_client.streams import process_guard
from durable_streams_client.streams.process_group import GRACE_PERIOD_S, build_guard_command

TERMINATION_GRACE_S = 10.0
"""The time between SIGTERM and SIGKILL."""

log = logging.getLogger(__name__)


class ProcessRunner:
    """A runner of one command at a time. All processes of a command end before the next command starts.

    The commands inherit standard output and standard error. If this process dies, the guard kills their processes.
    """

    def __init__(self) -> None:
        self._guard: _Guard | None = None
        self._lock = asyncio.Lock()

    async def run(self, args: Sequence[str], env: Mapping[str, str], data: bytes) -> int:
        """Run a command with ``data`` on its standard input, and return its exit status.

        Its processes are terminated if the call is cancelled, or if they outlive the command by ``GRACE_PERIOD_S``.

        Raises:
            OSError: The command could not be started, or the guard was killed.
        """
        async with self._lock:
            if self._guard is not None and not self._guard.is_usable:
                self.close()
            if self._guard is None:
                self._guard = _Guard()
            return await self._guard.run(args, env, data)

    def close(self) -> None:
        """Stop the guard."""
        if self._guard is not None:
            self._guard.close()
            self._guard = None


class _Guard:
    """The connection to one guard process, which is usable until a command has to be terminated."""

    def __init__(self) -> None:
        self._is_idle = True
        self._connection, guard_end = multiprocessing.Pipe()
        with guard_end:
            self._process = subprocess.Popen(  # noqa: S603
                [*build_guard_command(), process_guard.SERVE], stdin=guard_end.fileno(), start_new_session=True
            )

    @property
    def is_usable(self) -> bool:
        """Whether the guard can run a command. An idle guard's connection is readable only if the guard has died."""
        return not self._connection.closed and not self._connection.poll()

    async def run(self, args: Sequence[str], env: Mapping[str, str], data: bytes) -> int:
        self._is_idle = False
        try:
            self._connection.send((args, env, data))
            await self._wait_for_reply(None)
            result = self._read_reply()
            if not await self._wait_until_idle(GRACE_PERIOD_S):
                log.warning("terminating the background processes of a command", extra={"fields": {"command": args[0]}})
        finally:
            if not self._is_idle:
                await self._terminate()
        if isinstance(result, Exception):
            raise result
        assert isinstance(result, int)
        return result

    def close(self) -> None:
        """Kill the remaining processes, and wait for the guard."""
        if self._connection.closed:
            return
        self._connection.close()
        self._process.send_signal(signal.SIGCONT)  # Someone may have paused it.
        self._process.wait()

    async def _terminate(self) -> None:
        """Send SIGTERM, and SIGKILL after the grace period or after a further cancellation."""
        with contextlib.closing(self), contextlib.suppress(OSError):  # The guard may have been killed.
            self._connection.send(process_guard.TERMINATE)
            await self._wait_until_idle(TERMINATION_GRACE_S)

    async def _wait_until_idle(self, timeout_s: float) -> bool:
        """Return whether all processes of the command have ended in time."""
        deadline_s = asyncio.get_running_loop().time() + timeout_s
        while not self._is_idle and await self._wait_for_reply(deadline_s):
            self._is_idle = self._read_reply() == process_guard.IDLE
        return self._is_idle

    def _read_reply(self) -> object:
        try:
            return self._connection.recv()
        except EOFError, ConnectionError:
            process_guard.kill_session(self._process.pid)
            raise ChildProcessError("the guard process exited before the command's processes") from None

    async def _wait_for_reply(self, deadline_s: float | None) -> bool:
        """Return whether the connection has become readable before the deadline."""
        loop = asyncio.get_running_loop()
        is_readable: asyncio.Future[None] = loop.create_future()

        def wake() -> None:
            if not is_readable.done():
                is_readable.set_result(None)

        loop.add_reader(self._connection.fileno(), wake)
        try:
            # In a cancelled task, `asyncio.timeout` raises CancelledError before Python 3.11.3.
            await asyncio.wait({is_readable}, timeout=None if deadline_s is None else deadline_s - loop.time())
        finally:
            loop.remove_reader(self._connection.fileno())
        return is_readable.done()
