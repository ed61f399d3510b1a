"""Supervision of worker processes that share listen ports: those of ``gateway --workers`` and ``serve --shards``.

As in ``devcluster.supervisor``, each worker's standard input is a pipe. It closes when this process exits for any
reason, and the worker then stops.
"""

import asyncio
import contextlib
import errno
import logging
import signal
import socket
from asyncio.subprocess import PIPE, Process
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from durable_streams_cluster.common.errors import ConfigError, Unavailable
from durable_streams_cluster.config.schema import Address

log = logging.getLogger(__name__)

STOP_GRACE_S = 10.0
"""The time that a worker gets to exit beyond its own drain timeout."""
RESTART_DELAY_S = 1.0
"""The delay before a worker that exited is restarted. It doubles with each consecutive failure."""
MAX_RESTART_DELAY_S = 30.0
"""The longest delay. A worker that stays up for longer than this starts again with the shortest."""


class WorkerPool:
    """A pool of numbered worker processes that run the same program. It runs on a single event loop."""

    def __init__(
        self,
        addresses: Mapping[str, Address],
        count: int,
        program: Sequence[str],
        drain_timeout_s: float = 10.0,
        *,
        role: str = "worker",
        log_field: str = "worker",
    ) -> None:
        """Reserve the ports for the workers.

        Args:
            addresses: The addresses to share, by setting name. Port 0 selects a free port.
            count: The number of workers.
            program: The command to run. A flag for each bound address, such as ``--http``, and ``--worker`` with the
                worker's number are appended.
            drain_timeout_s: Each worker's drain timeout, in seconds.
            role: What a worker's number identifies, for errors.
            log_field: The name of the log field that has a worker's number.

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
        self._supervisors: list[asyncio.Task[None]] = []
        self._role = role
        self._log_field = log_field
        self._count = count
        self._stop_timeout_s = drain_timeout_s + STOP_GRACE_S

    def pids(self) -> list[int]:
        """Return the process IDs of the running workers."""
        return [process.pid for _, process in sorted(self._processes.items()) if process.returncode is None]

    async def start(self, stopping: asyncio.Event) -> list[str]:
        """Start all workers and return their ready lines. If ``stopping`` is set first, return the lines so far.

        A worker that has been ready is restarted whenever it exits, until :meth:`stop` is called. This includes the
        time in which others are still starting, which is unbounded for a shard that waits for its quorum.

        Raises:
            ConfigError: A worker exited with code 2 before it was ready.
            Unavailable: A worker exited for another reason before it was ready.
        """
        stopped: asyncio.Future[Any] = asyncio.ensure_future(stopping.wait())
        starts = [asyncio.ensure_future(self._start_and_supervise(number)) for number in range(self._count)]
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
            await asyncio.gather(*starts, return_exceptions=True)  # Several workers often fail for the same reason.

    async def stop(self) -> bool:
        """Send SIGTERM to every worker, wait for the stop timeout, and kill those that are still running.

        Returns:
            False if a running worker failed to drain or had to be killed.
        """
        for task in self._supervisors:
            task.cancel()
        await asyncio.gather(*self._spawning, *self._supervisors, return_exceptions=True)
        running = {number: process for number, process in self._processes.items() if process.returncode is None}
        for process in running.values():
            with contextlib.suppress(ProcessLookupError):
                process.terminate()
        if pending := [asyncio.ensure_future(process.wait()) for process in running.values()]:
            await asyncio.wait(pending, timeout=self._stop_timeout_s)
        for number, process in running.items():
            if process.returncode is None:
                log.error("worker did not stop in time; killing it", extra={"fields": {self._log_field: number}})
                process.kill()
            await process.wait()
        self._port_reservations.close()
        # SIGTERM itself ends a worker that has not installed its signal handlers yet.
        return all(process.returncode in (0, -signal.SIGTERM) for process in running.values())

    async def _start_and_supervise(self, number: int) -> str:
        line = await self._start(number)
        self._supervisors.append(asyncio.ensure_future(self._supervise(number)))
        return line

    async def _supervise(self, number: int) -> None:
        """Restart a ready worker whenever it exits."""
        loop, delays_s = asyncio.get_running_loop(), _restart_delays_s()
        while True:
            ready_at_s = loop.time()
            code = await self._processes[number].wait()
            fields = {self._log_field: number, "status": _describe_exit(code)}
            log.error("worker exited; restarting", extra={"fields": fields})
            if loop.time() - ready_at_s > MAX_RESTART_DELAY_S:
                delays_s = _restart_delays_s()
            await self._restart(number, delays_s)

    async def _restart(self, number: int, delays_s: Iterator[float]) -> None:
        for delay_s in delays_s:
            await asyncio.sleep(delay_s)
            try:
                line = await self._start(number)
            except (ConfigError, Unavailable, OSError) as error:  # Spawning can fail temporarily, for lack of memory.
                fields = {self._log_field: number, "error": str(error)}
                log.error("cannot restart worker", extra={"fields": fields})  # noqa: TRY400
            else:
                log.info("worker restarted", extra={"fields": {self._log_field: number, "ready_line": line}})
                return

    async def _start(self, number: int) -> str:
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
            raise error_type(f"{self._role} {number} could not start ({_describe_exit(code)}): see its last log line")
        return line

    async def _spawn(self, number: int) -> Process:
        process = await asyncio.create_subprocess_exec(
            *self._program, str(number), stdin=PIPE, stdout=PIPE, start_new_session=True
        )
        self._processes[number] = process
        return process


def join_field(ready_lines: Sequence[str], name: str) -> str:
    """Return the values of one field of the workers' ready lines, separated by commas."""
    return ",".join(line.partition(f" {name}=")[2].split()[0] for line in ready_lines)


def _restart_delays_s() -> Iterator[float]:
    delay_s = RESTART_DELAY_S
    while True:
        yield delay_s
        delay_s = min(2 * delay_s, MAX_RESTART_DELAY_S)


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
        # SO_REUSEADDR ignores the closed connections of an earlier server. If it stayed set, it would also let another
        # server bind the port before the workers listen.
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, bool(address.port))
        reservation.bind(bind_address)
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
    except OSError as error:
        reason = "the address is in use" if error.errno == errno.EADDRINUSE else str(error.strerror or error)
        raise ConfigError(f"{name}: cannot listen on {address}: {reason}") from error
    return reservation


def _describe_exit(code: int) -> str:
    return f"exit code {code}" if code >= 0 else f"signal {-code}"
