"""Worker processes that share listen ports: those of ``gateway --workers`` and ``serve --shards``."""

import asyncio
import contextlib
import errno
import logging
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence

from durable_streams_cluster.cli.supervisor import ProcessSupervisor, gather_until
from durable_streams_cluster.common.errors import ConfigError, Unavailable
from durable_streams_cluster.config.schema import Address

log = logging.getLogger(__name__)

STOP_GRACE_S = 10.0
"""The time that a worker gets to exit beyond its own drain timeout."""
RESTART_DELAY_S = 1.0
"""The delay before a worker that exited is restarted. It doubles with each consecutive failure."""
MAX_RESTART_DELAY_S = 30.0
"""The longest delay. A worker that stays up for longer than this starts again with the shortest."""
MAX_MISSED_HEARTBEATS = 20
"""A ready worker that misses this many heartbeats, one per second, is frozen. Its share of new connections hangs."""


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
        inherited_field: str | None = None,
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
            inherited_field: A field of the ready line on which all workers must agree. Worker 0 then starts first.
                Every later process, including a restarted worker 0, gets its value in a flag with the same name.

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
        self._commands = {number: [*program, *flags, "--worker", str(number)] for number in range(count)}
        self._supervisor = ProcessSupervisor(self._commands, on_kill=self._log_kill)
        self._restarters: list[asyncio.Task[None]] = []
        self._role = role
        self._log_field = log_field
        self._inherited_field = inherited_field
        self._stop_timeout_s = drain_timeout_s + STOP_GRACE_S

    def pids(self) -> list[int]:
        """Return the process IDs of the running workers."""
        return list(self._supervisor.pids().values())

    async def run(self, stopping: asyncio.Event, on_ready: Callable[[Sequence[str]], None]) -> bool:
        """Call :meth:`start`, pass the ready lines to ``on_ready``, and call :meth:`stop` once ``stopping`` is set.

        Returns:
            The result of :meth:`stop`.
        """
        try:
            lines = await self.start(stopping)
            if not stopping.is_set():
                on_ready(lines)
            await stopping.wait()
        finally:
            is_clean = await self.stop()
        return is_clean

    async def start(self, stopping: asyncio.Event) -> list[str]:
        """Start all workers and return their ready lines. If ``stopping`` is set first, return the lines so far.

        A worker that has been ready is restarted whenever it exits, until :meth:`stop` is called. This includes the
        time in which others are still starting, which is unbounded for a shard that waits for its quorum.

        Raises:
            ConfigError: A worker exited with code 2 before it was ready.
            Unavailable: A worker exited for another reason before it was ready.
        """
        lines: list[str] = []
        if self._inherited_field is not None:
            lines = await gather_until(stopping, [self._start_and_keep_running(0)])
            if stopping.is_set():
                return lines
            for command in self._commands.values():
                command.extend([f"--{self._inherited_field}", join_field(lines, self._inherited_field)])
        remaining = range(len(lines), len(self._commands))
        return lines + await gather_until(stopping, map(self._start_and_keep_running, remaining))

    async def stop(self) -> bool:
        """Send SIGTERM to every worker, wait for the stop timeout, and kill those that are still running.

        Returns:
            False if a running worker failed to drain or had to be killed.
        """
        for task in self._restarters:
            task.cancel()
        await asyncio.gather(*self._restarters, return_exceptions=True)
        with self._port_reservations:
            return await self._supervisor.stop(self._stop_timeout_s)

    def _log_kill(self, number: int) -> None:
        log.error("worker did not stop in time; killing it", extra={"fields": {self._log_field: number}})

    async def _start_and_keep_running(self, number: int) -> str:
        line = await self._start(number)
        self._restarters.append(asyncio.ensure_future(self._keep_running(number)))
        return line

    async def _keep_running(self, number: int) -> None:
        """Restart a ready worker whenever it exits or freezes."""
        loop = asyncio.get_running_loop()
        delays_s = _restart_delays_s()
        while True:
            ready_at_s = loop.time()
            await self._supervisor.wait_until_silent(number, MAX_MISSED_HEARTBEATS)
            if number in self._supervisor.pids():
                log.error("worker is not responding; killing it", extra={"fields": {self._log_field: number}})
                self._supervisor.kill(number)
            code = await self._supervisor.wait(number)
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
        if line := await self._supervisor.start(number):
            return line
        code = await self._supervisor.wait(number)
        error_type = ConfigError if code == 2 else Unavailable
        raise error_type(f"{self._role} {number} could not start ({_describe_exit(code)}): see its last log line")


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
