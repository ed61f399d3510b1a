"""A series of commands under one guard, so that a command does not pay for the start of an interpreter."""

import asyncio
import contextlib
import logging
import signal
import subprocess
from collections.abc import Mapping, Sequence

from durable_streams_client.processes.connection import BACKGROUND_TIMEOUT_S, GuardConnection, wait_until_readable
from durable_streams_client.processes.guard import Command

log = logging.getLogger(__name__)


class ProcessRunner:
    """A runner of one command at a time. All processes of a command end before the next command starts.

    The commands inherit standard output and standard error. If this process dies, the guard kills their processes.

    Attributes:
        stop_signal: The signal that asks a command's processes to stop. SIGKILL follows after ``grace_s``.
    """

    def __init__(self, grace_s: float) -> None:
        self.stop_signal: int = signal.SIGTERM
        self._grace_s = grace_s
        self._guard: GuardConnection | None = None
        self._lock = asyncio.Lock()

    async def run(self, args: Sequence[str], env: Mapping[str, str], data: bytes) -> int:
        """Run a command with ``data`` on its standard input, and return its exit status.

        Its processes are stopped if the call is cancelled, or if they outlive the command by ``BACKGROUND_TIMEOUT_S``.

        Raises:
            OSError: The command could not be started, or the guard was killed.
        """
        async with self._lock:
            guard = self._connect()
            try:
                guard.start(Command(list(args), None, dict(env), data))
                while guard.result is None and not guard.is_idle:
                    await _receive(guard)
                if not await _wait_until_idle(guard, BACKGROUND_TIMEOUT_S):
                    fields = {"command": args[0]}
                    log.warning("terminating the background processes of a command", extra={"fields": fields})
            finally:
                if not guard.is_idle:
                    await self._terminate(guard)
        if guard.result is None:
            raise ChildProcessError("the guard process exited before the command's processes")
        if isinstance(guard.result, Exception):
            raise guard.result
        return guard.result

    def send_signal(self, number: int) -> None:
        """Send a signal to the processes of the current command, if there is one."""
        if self._guard is not None and not self._guard.is_idle:
            self._guard.send_signal(number)

    def close(self) -> None:
        """Stop the guard."""
        if self._guard is not None:
            self._guard.close()
            self._guard = None

    def _connect(self) -> GuardConnection:
        """Return the guard, after starting one if there is none or it has been killed."""
        if self._guard is not None:
            self._guard.receive()
            if self._guard.has_exited:
                self.close()
        if self._guard is None:
            self._guard = GuardConnection(stdin=subprocess.DEVNULL)
        return self._guard

    async def _terminate(self, guard: GuardConnection) -> None:
        """Send the stop signal, and SIGKILL after the grace period or after a further cancellation."""
        with contextlib.closing(self):
            if not guard.replies.closed:
                guard.send_signal(self.stop_signal)
                await _wait_until_idle(guard, self._grace_s)


async def _wait_until_idle(guard: GuardConnection, timeout_s: float) -> bool:
    """Return whether all processes of the command have ended in time."""
    if not guard.is_idle:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not guard.is_idle:
                    await _receive(guard)
    return guard.is_idle


async def _receive(guard: GuardConnection) -> None:
    await wait_until_readable([guard.replies], None)
    guard.receive()
