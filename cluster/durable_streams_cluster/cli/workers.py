"""Supervision of gateway worker processes that share their listen ports.

As in ``devcluster.supervisor``, each worker's standard input is a pipe. It closes when this process exits for any
reason, and the worker then stops.
"""

import asyncio
import contextlib
import errno
import logging
import socket
from asyncio.subprocess import PIPE, Process
from collections.abc import Mapping, Sequence
from typing import Any

from durable_streams_cluster.common.errors import ConfigError, Unavailable
from durable_streams_cluster.config.schema import Address

log = logging.getLogger(__name__)

STOP_GRACE_S = 10.0
"""The time that a worker gets to exit beyond its own drain timeout."""
RESTART_DELAY_S = 1.0
"""The delay before a worker that exited is restarted."""


class WorkerPool:
    """A pool of numbered worker processes that run the same program. It runs on a single event loop."""

    def __init__(
        self, addresses: Mapping[str, Address], count: int, program: Sequence[str], drain_timeout_s: float = 10.0
    ) -> None:
        """Reserve the ports for the workers.

        Args:
            addresses: The addresses to share, by setting name. Port 0 selects a free port.
            count: The number of workers.
            program: The command to run. A flag for each bound address, such as ``--http``, and ``--worker`` with the
                worker's number are appended.
            drain_timeout_s: Each worker's drain timeout, in seconds.

        Raises:
            ConfigError: An address is in use or cannot be bound.
        """
        self.addresses: dict[str, Address] = {}
        """The bound addresses, by setting name."""
        with contextlib.ExitStack() as reservations:
            for name, address in addresses.items():
                reservation = reservations.enter_context(_reserve_port(name, address))
                self.addresses[name] = Address(address.host, reservation.getsockname()[1])
            self._port_reservations = reservations.pop_all()
        flags = [word for name, address in self.addresses.items() for word in (f"--{name}", str(address))]
        self._program = [*program, *flags, "--worker"]
        self._processes: dict[int, Process] = {}
        self._spawning: set[asyncio.Future[Process]] = set()
        self._monitors: dict[int, asyncio.Task[int]] = {}
        self._count = count
        self._stop_timeout_s = drain_timeout_s + STOP_GRACE_S

    def pids(self) -> list[int]:
        """Return the process IDs of the running workers."""
        return [process.pid for _, process in sorted(self._processes.items()) if process.returncode is None]

    async def start(self, stopping: asyncio.Event) -> list[str]:
        """Start all workers and return their ready lines. If ``stopping`` is set first, return the lines so far.

        Raises:
            ConfigError: A worker exited with code 2 before it was ready.
            Unavailable: A worker exited for another reason before it was ready.
        """
        stopped: asyncio.Future[Any] = asyncio.ensure_future(stopping.wait())
        starts = [asyncio.ensure_future(self._start(number)) for number in range(self._count)]
        try:
            pending = {stopped, *starts}
            while not stopped.done() and any(not future.done() for future in starts):
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                for future in done - {stopped}:
                    future.result()
            return [future.result() for future in starts if future.done()]
        finally:
            for future in (stopped, *starts):
                future.cancel()

    async def watch(self, stopping: asyncio.Event) -> None:
        """Restart workers that exit, until ``stopping`` is set."""
        stopped: asyncio.Future[Any] = asyncio.ensure_future(stopping.wait())
        try:
            while not stopped.done():
                monitors = dict(self._monitors)
                await asyncio.wait({stopped, *monitors.values()}, return_when=asyncio.FIRST_COMPLETED)
                for number, task in monitors.items():
                    if task.done():
                        await self._schedule_restart(number, task.result(), stopped)
        finally:
            stopped.cancel()

    async def _schedule_restart(self, number: int, code: int, stopped: "asyncio.Future[Any]") -> None:
        log.error("worker exited; restarting", extra={"fields": {"worker": number, "status": _describe_exit(code)}})
        await asyncio.wait({stopped}, timeout=RESTART_DELAY_S)
        if not stopped.done():
            self._monitors[number] = asyncio.ensure_future(self._restart(number))

    async def _restart(self, number: int) -> int:
        try:
            line = await self._start(number, monitor=False)
        except (ConfigError, Unavailable, OSError) as error:  # Spawning can fail temporarily, for lack of memory.
            fields = {"worker": number, "error": str(error)}
            log.error("cannot restart worker", extra={"fields": fields})  # noqa: TRY400
        else:
            log.info("worker restarted", extra={"fields": {"worker": number, "ready_line": line}})
        process = self._processes.get(number)
        return await self._monitor(number, process) if process is not None else 1

    async def stop(self) -> None:
        """Send SIGTERM to every worker, wait for the stop timeout, and kill those that are still running."""
        for task in self._monitors.values():
            task.cancel()
        await asyncio.gather(*self._spawning, *self._monitors.values(), return_exceptions=True)
        for process in self._processes.values():
            with contextlib.suppress(ProcessLookupError):
                process.terminate()
        pending = [asyncio.ensure_future(process.wait()) for process in self._processes.values()]
        if pending:
            await asyncio.wait(pending, timeout=self._stop_timeout_s)
        for number, process in self._processes.items():
            if process.returncode is None:
                log.error("worker did not stop in time; killing it", extra={"fields": {"worker": number}})
                process.kill()
            await process.wait()
        self._port_reservations.close()

    async def _start(self, number: int, *, monitor: bool = True) -> str:
        # Shield the spawn. Cancelling it halfway would leave an untracked process that is never reaped.
        spawning = asyncio.ensure_future(self._spawn(number))
        self._spawning.add(spawning)
        spawning.add_done_callback(self._spawning.discard)
        process = await asyncio.shield(spawning)
        assert process.stdout is not None
        line = (await process.stdout.readline()).decode(errors="replace").strip()
        if not line.startswith("ready "):
            code = await process.wait()
            error_type = ConfigError if code == 2 else Unavailable
            raise error_type(f"worker {number} could not start ({_describe_exit(code)}): see its last log line")
        if monitor:
            self._monitors[number] = asyncio.ensure_future(self._monitor(number, process))
        return line

    async def _spawn(self, number: int) -> Process:
        process = await asyncio.create_subprocess_exec(
            *self._program, str(number), stdin=PIPE, stdout=PIPE, start_new_session=True
        )
        self._processes[number] = process
        return process

    async def _monitor(self, number: int, process: Process) -> int:
        code = await process.wait()
        if self._processes.get(number) is process:
            del self._processes[number]
        return code


def _reserve_port(name: str, address: Address) -> socket.socket:
    """Return a socket that reserves the port for the workers. It does not listen, so it gets no connections."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    bind_address = (address.host, address.port)
    try:
        with socket.socket(family) as probe:  # SO_REUSEPORT would hide that another process uses the port.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(bind_address)
            if address.port:
                probe.listen(1)
        reservation = socket.socket(family)
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        reservation.bind(bind_address)
    except OSError as error:
        reason = "the address is in use" if error.errno == errno.EADDRINUSE else str(error.strerror or error)
        raise ConfigError(f"{name}: cannot listen on {address}: {reason}") from error
    return reservation


def _describe_exit(code: int) -> str:
    return f"exit code {code}" if code >= 0 else f"signal {-code}"
