"""Supervision of the node processes of a local cluster.

Each child's standard input is a pipe that is never written to. The pipe closes when this process exits, even by
``kill -9``, and the child then stops (see ``cli.child``). Each child runs in its own session, so that Ctrl-C reaches
only this process, which stops the children.

The supervisor finds the leader by polling each node's ``/readyz?verbose``.
"""

import asyncio
import contextlib
import re
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Callable, Iterable, Sequence

from durable_streams_cluster.cli.devcluster.console import Screen
from durable_streams_cluster.cli.devcluster.plan import LOOPBACK, LocalNode, Plan
from durable_streams_cluster.common.ids import NodeId

STOP_S = 20.0
"""The drain timeout. A node allows itself 10 seconds for requests, and 2 or 3 more for its disk and peers."""
PROBE_S = 0.5
"""The interval between polls for the leader."""
MAX_LINE = 64 * 1024
"""Log lines longer than this many bytes are split."""
PROBE_TIMEOUT_S = 1.0
_LEADS = re.compile(rb"\bleader in term (\d+), led by (\S+)$", re.MULTILINE)
_REQUEST = b"GET /readyz?verbose HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"


async def leader(nodes: Iterable[LocalNode]) -> NodeId | None:
    """Return the name of the leader among ``nodes``, or None if there is none or it did not respond."""
    answers = await asyncio.gather(*(_ask(node) for node in nodes))
    # Two nodes can briefly both claim leadership. The one with the higher term is the leader.
    leading = max((answer for answer in answers if answer is not None), default=None)
    return leading[1] if leading is not None else None


async def _ask(node: LocalNode) -> tuple[int, NodeId] | None:
    """Return the node's term and name if it reports that it is the leader, otherwise None."""
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(LOOPBACK, node.port("ops"))
            try:
                writer.write(_REQUEST)
                said = await reader.read(-1)
            finally:
                writer.close()
    except (OSError, TimeoutError):
        return None
    found = _LEADS.search(said.replace(b"\r", b""))
    return (int(found[1]), NodeId(found[2].decode())) if found else None


class Child:
    """A node and its current process, if any."""

    def __init__(self, node: LocalNode) -> None:
        self.node = node
        self.process: Process | None = None
        self.ready = False
        self.again = False
        """Whether the node has been ready before, so that the next start is a restart."""
        self.code: int | None = None
        """The exit code of the last process. A negative code is the negated signal number."""

    @property
    def running(self) -> bool:
        """Whether a process has been started and its exit has not been observed yet."""
        return self.process is not None

    @property
    def pid(self) -> int:
        """The process ID, or 0 if there is no process."""
        return self.process.pid if self.process is not None else 0


class Children:
    """The supervisor of all node processes of a plan. It runs on a single event loop."""

    def __init__(self, plan: Plan, command: Callable[[LocalNode], Sequence[str]], screen: Screen) -> None:
        """Create a supervisor. ``command`` returns the program and arguments that run a node."""
        self._plan = plan
        self._command = command
        self._screen = screen
        self._children = [Child(node) for node in plan.nodes]
        self._changed = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self._starting = asyncio.Lock()
        self._stopping = False
        self._clean = True
        """False if any node failed or had to be killed during shutdown."""
        self.can_start = False
        """Whether the user can request a restart, which requires an open standard input."""

    async def start_all(self) -> int | None:
        """Start every node. Return None when all are ready, or the exit code of a node that exits before that."""
        for child in self._children:
            await self._start(child)
        while not all(child.ready for child in self._children):
            ended = next((child.code for child in self._children if not child.running), None)
            if ended is not None:
                return ended
            await self._change()
        self._screen.ready(self._plan, self.pids(), await self._leader())
        return None

    async def watch(self) -> None:
        """Report leader changes until no node is running and none can be restarted."""
        led = await self._leader()
        while self.can_start or any(child.running for child in self._children):
            leader = await self._leader()
            if leader not in ("", led):
                self._screen.leads(leader)
                led = leader
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._change(), PROBE_S)
        self._screen.nobody_left()

    async def start_those_down(self) -> None:
        """Restart every node that has exited."""
        async with self._starting:  # Concurrent requests must not start a node twice.
            down = [child for child in self._children if not child.running]
            if not down:
                self._screen.all_run()
            for child in down:
                await self._start(child)

    async def stop(self) -> bool:
        """Send SIGTERM to every node, wait up to ``STOP_S`` seconds, and kill those that are still running.

        Returns:
            Whether all nodes stopped cleanly.
        """
        self._stopping = True
        for child in self._children:
            self._signal(child, by_force=False)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STOP_S):
                while any(child.running for child in self._children):
                    await self._change()
        self.end_at_once()
        while self._tasks:
            await asyncio.wait(self._tasks)
        return self._clean

    def end_at_once(self) -> None:
        """Kill all running nodes. This is safe because acknowledged writes are already on disk."""
        self._stopping = True
        left = [child for child in self._children if child.running]
        for child in left:
            self._screen.forced(child.node.name)
            self._signal(child, by_force=True)
        self._clean = self._clean and not left

    def pids(self) -> dict[str, int]:
        """Return the process ID of each running node, by name."""
        return {child.node.name: child.pid for child in self._children if child.running}

    # --- Individual processes

    async def _start(self, child: Child) -> None:
        if child.running or self._stopping:
            return
        child.process = await asyncio.create_subprocess_exec(
            *self._command(child.node), stdin=PIPE, stdout=PIPE, stderr=PIPE, start_new_session=True
        )
        child.code = None
        task = asyncio.ensure_future(self._attend(child, child.process))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _attend(self, child: Child, process: Process) -> None:
        """Relay a process's output until it exits, then record and report the exit."""
        if self._stopping:
            self._signal(child, by_force=False)  # Shutdown began while this process was being spawned.
        async with asyncio.TaskGroup() as reading:
            reading.create_task(self._until_ready(child, process))
            reading.create_task(self._log(child, process))
        code = await process.wait()
        if process.stdin is not None:
            process.stdin.close()
        child.process, child.ready, child.code = None, False, code
        if self._stopping:
            self._clean = self._clean and code <= 0
            self._screen.stopped(child.node.name, code)
        else:
            up = [each.node.name for each in self._children if each.running]
            self._screen.ended(self._plan, child.node, code, up, can_start=self.can_start)
        self._tell()

    async def _until_ready(self, child: Child, process: Process) -> None:
        assert process.stdout is not None
        async for line in _lines(process.stdout):
            if line.startswith("ready ") and not child.ready:
                child.ready = True
                if child.again:
                    self._screen.back(child.node, process.pid)
                child.again = True
                self._tell()

    async def _log(self, child: Child, process: Process) -> None:
        assert process.stderr is not None
        async for line in _lines(process.stderr):
            self._screen.log(child.node.name, line)

    def _signal(self, child: Child, *, by_force: bool) -> None:
        if child.process is not None:
            with contextlib.suppress(ProcessLookupError):
                if by_force:
                    child.process.kill()
                else:
                    child.process.terminate()

    # --- State changes

    def _tell(self) -> None:
        self._changed.set()

    async def _change(self) -> None:
        await self._changed.wait()
        self._changed.clear()

    async def _leader(self) -> str:
        return await leader(child.node for child in self._children if child.ready) or ""


async def _lines(stream: asyncio.StreamReader) -> AsyncIterator[str]:
    """Yield the lines of ``stream`` without their terminators. Lines longer than ``MAX_LINE`` bytes are split."""
    rest = b""
    while piece := await stream.read(MAX_LINE):
        *whole, rest = (rest + piece).split(b"\n")
        if len(rest) >= MAX_LINE:
            whole, rest = [*whole, rest], b""
        for line in whole:
            yield line.decode(errors="replace").rstrip("\r")
    if rest:
        yield rest.decode(errors="replace")
