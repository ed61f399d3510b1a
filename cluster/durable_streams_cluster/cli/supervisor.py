"""Supervision of child processes: starting them, reading their ready lines and logs, and stopping them.

Each child's standard input is a pipe that is never written to. The pipe closes when this process exits, even by
``kill -9``, and the child then stops (see ``cli.child``). Each child runs in its own session, so that Ctrl-C reaches
only this process, which stops the children.
"""

import asyncio
import contextlib
import signal
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from typing import Any

MAX_LINE_BYTES = 64 * 1024
"""Lines of output longer than this many bytes are split."""
HEARTBEAT_INTERVAL_S = 1.0


def send_heartbeats() -> None:
    """Tell the supervisor of this process periodically that the running event loop is responsive."""
    sys.stdout.write("alive\n")
    asyncio.get_running_loop().call_later(HEARTBEAT_INTERVAL_S, send_heartbeats)


class ProcessSupervisor[K: Hashable]:
    """The owner of child processes, each identified by a key. The caller decides when to restart a child."""

    def __init__(
        self,
        commands: Mapping[K, Sequence[str]],
        *,
        on_kill: Callable[[K], None],
        on_exit: Callable[[K, int], None] | None = None,
        on_log: Callable[[K, str], None] | None = None,
    ) -> None:
        """Create a supervisor without starting a child.

        Args:
            commands: The program and arguments of each child.
            on_kill: Called before a child is killed.
            on_exit: Called with a child's exit code. A negative code is the negated signal number.
            on_log: Called with each line of a child's standard error. If None, the children inherit it.
        """
        self._commands = commands
        self._on_kill = on_kill
        self._on_exit = on_exit
        self._on_log = on_log
        self._runs: dict[K, asyncio.Task[int]] = {}
        """The task that owns each child's latest process. Cancelling one during the spawn would leak the process."""
        self._processes: dict[K, Process] = {}
        self._missed_heartbeats: dict[K, int] = {}
        self._is_clean = True
        self.is_stopping = False

    def pids(self) -> dict[K, int]:
        """Return the process ID of each running child, in the order of the commands."""
        return {key: self._processes[key].pid for key in self._commands if key in self._processes}

    def stopped(self) -> list[K]:
        """Return the children that were started and have exited since."""
        return [key for key, run in self._runs.items() if run.done()]

    def start(self, key: K) -> asyncio.Future[str]:
        """Start a child that is not running.

        Returns:
            A future for the ready line, which is empty if the child exits first. It raises OSError if the program
            cannot be run. Cancelling it does not affect the child.
        """
        ready: asyncio.Future[str] = asyncio.get_running_loop().create_future()

        def on_done(run: asyncio.Task[int]) -> None:
            error = None if run.cancelled() else run.exception()
            if error is not None and not ready.done():
                ready.set_exception(error)
            elif not ready.done():
                ready.set_result("")

        self._runs[key] = asyncio.create_task(self._run(key, ready))
        self._runs[key].add_done_callback(on_done)
        return ready

    async def wait(self, key: K) -> int:
        """Wait until a child has exited, and return its exit code."""
        return await asyncio.shield(self._runs[key])

    async def wait_until_silent(self, key: K, max_missed: int) -> None:
        """Wait until a child has exited, or has missed ``max_missed`` consecutive heartbeats.

        This counts intervals instead of measuring time, so that a pause of the whole machine counts only once.
        """
        run = self._runs[key]
        self._missed_heartbeats[key] = 0
        while not run.done() and self._missed_heartbeats[key] < max_missed:
            await asyncio.wait({run}, timeout=HEARTBEAT_INTERVAL_S)
            self._missed_heartbeats[key] += 1

    def kill(self, key: K) -> None:
        """Kill a running child. This is safe because acknowledged writes are already on disk."""
        _send_signal(self._processes[key], signal.SIGKILL)

    async def stop(self, timeout_s: float) -> bool:
        """Send SIGTERM to every child, wait up to ``timeout_s`` seconds, and kill those that are still running.

        Returns:
            False if a child failed during the shutdown or had to be killed.
        """
        self.is_stopping = True
        for process in self._processes.values():
            _send_signal(process, signal.SIGTERM)
        if self._runs:
            await asyncio.wait(self._runs.values(), timeout=timeout_s)
            self.kill_all()
            await asyncio.wait(self._runs.values())
        return self._is_clean

    def kill_all(self) -> None:
        """Kill all running children."""
        self.is_stopping = True
        for key in self.pids():
            self._on_kill(key)
            self.kill(key)

    async def _run(self, key: K, ready: asyncio.Future[str]) -> int:
        """Run a child, relay its output until it exits, and return its exit code."""
        process = self._processes[key] = await asyncio.create_subprocess_exec(
            *self._commands[key], stdin=PIPE, stdout=PIPE, stderr=PIPE if self._on_log else None, start_new_session=True
        )
        if self.is_stopping:  # Shutdown began while this process was being spawned.
            _send_signal(process, signal.SIGTERM)
        await asyncio.gather(self._watch_stdout(key, process, ready), self._relay_log(key, process))
        code = await process.wait()
        if process.stdin is not None:
            process.stdin.close()
        del self._processes[key]
        # SIGTERM itself ends a child that has not installed its signal handlers yet.
        if self.is_stopping and code not in (0, -signal.SIGTERM):
            self._is_clean = False
        if self._on_exit is not None:
            self._on_exit(key, code)
        return code

    async def _watch_stdout(self, key: K, process: Process, ready: asyncio.Future[str]) -> None:
        assert process.stdout is not None
        async for line in _read_lines(process.stdout):
            self._missed_heartbeats[key] = 0
            if line.startswith("ready ") and not ready.done():
                ready.set_result(line)

    async def _relay_log(self, key: K, process: Process) -> None:
        if self._on_log is not None and process.stderr is not None:
            async for line in _read_lines(process.stderr):
                self._on_log(key, line)


async def gather_until[T](event: asyncio.Event, awaitables: Iterable[Awaitable[T]]) -> list[T]:
    """Return the results of all ``awaitables``. If ``event`` is set first, return the results so far.

    The first error propagates. In every case, the unfinished awaitables are cancelled.
    """
    interrupted: asyncio.Future[Any] = asyncio.ensure_future(event.wait())
    futures = [asyncio.ensure_future(awaitable) for awaitable in awaitables]
    try:
        pending = {interrupted, *futures}
        while interrupted in pending and len(pending) > 1:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            for future in done:
                future.result()
        return [future.result() for future in futures if future.done()]
    finally:
        for future in (interrupted, *futures):
            future.cancel()
        await asyncio.gather(*futures, return_exceptions=True)  # Several children often fail for the same reason.


def _send_signal(process: Process, signum: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        process.send_signal(signum)


async def _read_lines(stream: asyncio.StreamReader) -> AsyncIterator[str]:
    """Yield the lines of ``stream`` without their terminators. Lines longer than ``MAX_LINE_BYTES`` bytes are split."""
    rest = b""
    while chunk := await stream.read(MAX_LINE_BYTES):
        *lines, rest = (rest + chunk).split(b"\n")
        if len(rest) >= MAX_LINE_BYTES:
            lines = [*lines, rest]
            rest = b""
        for line in lines:
            yield line.decode(errors="replace").rstrip("\r")
    if rest:
        yield rest.decode(errors="replace")
