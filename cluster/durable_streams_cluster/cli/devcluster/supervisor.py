"""Supervision of the node processes of a local cluster.

Each child's standard input is a pipe that is never written to. The pipe closes when this process exits, even by
``kill -9``, and the child then stops (see ``cli.child``). Each child runs in its own session, so that Ctrl-C reaches
only this process, which stops the children.

The supervisor finds each shard's leader by polling every process's ``/readyz?verbose``.
"""

import asyncio
import contextlib
import re
import ssl
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Callable, Iterable, Sequence

from durable_streams_cluster.cli.devcluster.console import ClusterConsole
from durable_streams_cluster.cli.devcluster.plan import LOOPBACK, ClusterPlan, LocalNode

STOP_TIMEOUT_S = 20.0
"""The time that a node gets to stop: 10 seconds to drain requests, 2 or 3 for its disk and peers, and a margin."""
PROBE_INTERVAL_S = 0.5
"""The interval between polls for the leader."""
MAX_LINE_BYTES = 64 * 1024
"""Log lines longer than this many bytes are split."""
PROBE_TIMEOUT_S = 1.0
_LEADER_PATTERN = re.compile(rb"\bleader in term (\d+), led by \S+$", re.MULTILINE)
_REQUEST = b"GET /readyz?verbose HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"


async def find_leader(nodes: Iterable[LocalNode]) -> str | None:
    """Return the label of the leader among one shard's ``nodes``, or None if there is none or it did not respond."""
    claims = await asyncio.gather(*(_probe_leader(node) for node in nodes))
    # Two nodes can briefly both claim leadership. The one with the higher term is the leader.
    newest = max((claim for claim in claims if claim is not None), default=None)
    return newest[1] if newest is not None else None


async def _probe_leader(node: LocalNode) -> tuple[int, str] | None:
    """Return the node's term and label if it reports that it is the leader, otherwise None."""
    tls = None
    if node.has_tls:  # The probe goes to a child process and sends no secret. The certificate may name another host.
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(LOOPBACK, node.port("ops"), ssl=tls)
            try:
                writer.write(_REQUEST)
                response = await reader.read(-1)
            finally:
                writer.close()
    except (OSError, TimeoutError):
        return None
    match = _LEADER_PATTERN.search(response.replace(b"\r", b""))
    return (int(match[1]), node.label) if match else None


class NodeProcess:
    """A node and its current process, if any."""

    def __init__(self, node: LocalNode) -> None:
        self.node = node
        self.process: Process | None = None
        self.is_ready = False
        self.was_ready = False
        """Whether the node has been ready before, so that the next start is a restart."""
        self.console_url = ""
        """The URL of the node's web console, from its ready line. Empty if the console is off."""
        self.exit_code: int | None = None
        """The exit code of the last process. A negative code is the negated signal number."""

    @property
    def is_running(self) -> bool:
        """Whether a process has been started and its exit has not been observed yet."""
        return self.process is not None

    @property
    def pid(self) -> int:
        """The process ID, or 0 if there is no process."""
        return self.process.pid if self.process is not None else 0


class Supervisor:
    """The supervisor of all node processes of a plan. It runs on a single event loop."""

    def __init__(
        self, plan: ClusterPlan, command: Callable[[LocalNode], Sequence[str]], console: ClusterConsole
    ) -> None:
        """Create a supervisor. ``command`` returns the program and arguments that run a node."""
        self._plan = plan
        self._command = command
        self._console = console
        self._children = [NodeProcess(node) for node in plan.processes]
        self._changed = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self._restart_lock = asyncio.Lock()
        self._is_stopping = False
        self._is_clean = True
        """False if any node failed or had to be killed during shutdown."""
        self.can_restart = False
        """Whether the user can request a restart, which requires an open standard input."""

    async def start_all(self) -> int | None:
        """Start every node. Return None when all are ready, or the exit code of a node that exits before that."""
        for child in self._children:
            await self._start(child)
        while not all(child.is_ready for child in self._children):
            exit_code = next((child.exit_code for child in self._children if not child.is_running), None)
            if exit_code is not None:
                return exit_code
            await self._wait_for_change()
        leaders = await self._find_leaders()
        # Print the console URL of a follower. The banner suggests killing the leader, which would stop its console.
        host = next((child for child in self._children if child.node.label not in leaders), self._children[0])
        self._console.print_ready(self._plan, self.pids(), leaders, host.console_url)
        return None

    async def watch(self) -> None:
        """Report leader changes until no node is running and none can be restarted."""
        last_leaders = await self._find_leaders()
        while self.can_restart or any(child.is_running for child in self._children):
            leaders = await self._find_leaders()
            pids = self.pids()  # A leader may have exited since it was probed.
            for shard, leader in enumerate(leaders):
                if leader != last_leaders[shard] and leader in pids:
                    self._console.print_new_leader(leader, pids[leader])
                    last_leaders[shard] = leader
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._wait_for_change(), PROBE_INTERVAL_S)
        self._console.print_all_exited()

    async def restart_stopped(self) -> None:
        """Restart every node that has exited."""
        async with self._restart_lock:  # Concurrent requests must not start a node twice.
            stopped = [child for child in self._children if not child.is_running]
            if not stopped:
                self._console.print_all_running()
            for child in stopped:
                await self._start(child)

    async def stop(self) -> bool:
        """Send SIGTERM to every node, wait up to ``STOP_TIMEOUT_S`` seconds, and kill those that are still running.

        Returns:
            Whether all nodes stopped cleanly.
        """
        self._is_stopping = True
        for child in self._children:
            self._signal(child, force=False)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STOP_TIMEOUT_S):
                while any(child.is_running for child in self._children):
                    await self._wait_for_change()
        self.kill_all()
        while self._tasks:
            await asyncio.wait(self._tasks)
        return self._is_clean

    def kill_all(self) -> None:
        """Kill all running nodes. This is safe because acknowledged writes are already on disk."""
        self._is_stopping = True
        running = [child for child in self._children if child.is_running]
        for child in running:
            self._console.print_killed(child.node.label)
            self._signal(child, force=True)
        self._is_clean = self._is_clean and not running

    def pids(self) -> dict[str, int]:
        """Return the process ID of each running process, by label."""
        return {child.node.label: child.pid for child in self._children if child.is_running}

    # --- Individual processes

    async def _start(self, child: NodeProcess) -> None:
        if child.is_running or self._is_stopping:
            return
        child.process = await asyncio.create_subprocess_exec(
            *self._command(child.node), stdin=PIPE, stdout=PIPE, stderr=PIPE, start_new_session=True
        )
        child.exit_code = None
        task = asyncio.ensure_future(self._monitor(child, child.process))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _monitor(self, child: NodeProcess, process: Process) -> None:
        """Relay a process's output until it exits, then record and report the exit."""
        if self._is_stopping:
            self._signal(child, force=False)  # Shutdown began while this process was being spawned.
        async with asyncio.TaskGroup() as readers:
            readers.create_task(self._watch_ready_line(child, process))
            readers.create_task(self._relay_log(child, process))
        code = await process.wait()
        if process.stdin is not None:
            process.stdin.close()
        child.process, child.is_ready, child.exit_code = None, False, code
        if self._is_stopping:
            self._is_clean = self._is_clean and code <= 0
            self._console.print_stopped(child.node.label, code)
        else:
            running = [other.node.name for other in self._members(child.node.shard) if other.is_running]
            self._console.print_exited(self._plan, child.node, code, running, can_restart=self.can_restart)
        self._notify_change()

    async def _watch_ready_line(self, child: NodeProcess, process: Process) -> None:
        assert process.stdout is not None
        async for line in _read_lines(process.stdout):
            if line.startswith("ready ") and not child.is_ready:
                child.is_ready = True
                child.console_url = match[1] if (match := re.search(r" console=(\S+)", line)) else ""
                if child.was_ready:
                    self._console.print_restarted(child.node, process.pid)
                child.was_ready = True
                self._notify_change()

    async def _relay_log(self, child: NodeProcess, process: Process) -> None:
        assert process.stderr is not None
        async for line in _read_lines(process.stderr):
            self._console.print_log(child.node.label, line)

    def _signal(self, child: NodeProcess, *, force: bool) -> None:
        if child.process is not None:
            with contextlib.suppress(ProcessLookupError):
                if force:
                    child.process.kill()
                else:
                    child.process.terminate()

    # --- State changes

    def _notify_change(self) -> None:
        self._changed.set()

    async def _wait_for_change(self) -> None:
        await self._changed.wait()
        self._changed.clear()

    def _members(self, shard: int | None) -> list[NodeProcess]:
        return [child for child in self._children if child.node.shard == shard]

    async def _find_leaders(self) -> list[str]:
        """Return the label of each shard's leader, or an empty string for a shard that has none."""
        groups = [self._members(group[0].shard) for group in self._plan.groups]
        searches = (find_leader(child.node for child in group if child.is_ready) for group in groups)
        return [leader or "" for leader in await asyncio.gather(*searches)]


async def _read_lines(stream: asyncio.StreamReader) -> AsyncIterator[str]:
    """Yield the lines of ``stream`` without their terminators. Lines longer than ``MAX_LINE_BYTES`` bytes are split."""
    rest = b""
    while chunk := await stream.read(MAX_LINE_BYTES):
        *lines, rest = (rest + chunk).split(b"\n")
        if len(rest) >= MAX_LINE_BYTES:
            lines, rest = [*lines, rest], b""
        for line in lines:
            yield line.decode(errors="replace").rstrip("\r")
    if rest:
        yield rest.decode(errors="replace")
