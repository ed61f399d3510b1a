"""A running local cluster: its processes, and the events that the terminal shows.

Each shard's leader is found by polling every process's ``/readyz?verbose``.
"""

import asyncio
import re
import ssl
from collections.abc import Iterable
from functools import partial

from durable_streams_cluster.cli.child import child_command
from durable_streams_cluster.cli.devcluster.console import ClusterConsole
from durable_streams_cluster.cli.devcluster.plan import LOOPBACK, ClusterPlan, LocalNode
from durable_streams_cluster.cli.supervisor import ProcessSupervisor, gather_until
from durable_streams_common.user_agent import USER_AGENT

STOP_TIMEOUT_S = 20.0
"""The time that a node gets to stop: 10 seconds to drain requests, 2 or 3 for its disk and peers, and a margin."""
PROBE_INTERVAL_S = 0.5
"""The interval between polls for the leader."""
PROBE_TIMEOUT_S = 1.0
_LEADER_PATTERN = re.compile(rb"\]leader: leader in term (\d+), led by ")
_REQUEST = (
    f"GET /readyz?verbose HTTP/1.1\r\nHost: localhost\r\nUser-Agent: {USER_AGENT}\r\nConnection: close\r\n\r\n"
).encode()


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
        tls.check_hostname = False
        tls.verify_mode = ssl.CERT_NONE
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(LOOPBACK, node.port("ops"), ssl=tls)
            try:
                writer.write(_REQUEST)
                response = await reader.read(-1)
            finally:
                writer.close()
    except OSError, TimeoutError:
        return None
    match = _LEADER_PATTERN.search(response)
    return (int(match[1]), node.label) if match else None


class ClusterRunner:
    """The processes of a plan. A process that exits stays down until :meth:`restart_stopped` is called."""

    def __init__(self, plan: ClusterPlan, console: ClusterConsole) -> None:
        self._plan = plan
        self._console = console
        self.supervisor = ProcessSupervisor(
            {node: child_command(*plan.arguments(node)) for node in plan.processes},
            on_kill=lambda node: console.print_killed(node.label),
            on_exit=self._on_exit,
            on_log=lambda node, line: console.print_log(node.label, line),
        )
        self._ready_nodes: set[LocalNode] = set()
        self._first_exit_code: int | None = None
        self._has_exit = asyncio.Event()
        self.can_restart = False
        """Whether the user can request a restart, which requires an open standard input."""

    def pids(self) -> dict[str, int]:
        """Return the process ID of each running process, by label."""
        return {node.label: pid for node, pid in self.supervisor.pids().items()}

    async def start(self) -> int | None:
        """Start every node. Return None when all are ready, or the exit code of a node that exits before that."""
        nodes = self._plan.processes
        lines = await gather_until(self._has_exit, map(self.supervisor.start, nodes))
        if self._first_exit_code is None:
            self._ready_nodes.update(nodes)
        leaders = await self._find_leaders()
        if self._first_exit_code is not None:
            return self._first_exit_code
        # Print the console URL of a follower. The banner suggests killing the leader, which would stop its console.
        line = next((line for node, line in zip(nodes, lines, strict=True) if node.label not in leaders), lines[0])
        console_url = match[1] if (match := re.search(r" console=(\S+)", line)) else ""
        self._console.print_ready(self._plan, self.pids(), leaders, console_url)
        return None

    async def watch(self) -> None:
        """Report leader changes until no node is running and none can be restarted."""
        last_leaders = await self._find_leaders()
        while self.can_restart or len(self.supervisor.stopped()) < len(self._plan.processes):
            leaders = await self._find_leaders()
            pids = self.pids()  # A leader may have exited since it was probed.
            for shard, leader in enumerate(leaders):
                if leader != last_leaders[shard] and leader in pids:
                    self._console.print_new_leader(leader, pids[leader])
                    last_leaders[shard] = leader
            await asyncio.sleep(PROBE_INTERVAL_S)
        self._console.print_all_exited()

    def restart_stopped(self) -> None:
        """Restart every node that has exited, unless the cluster is stopping."""
        if self.supervisor.is_stopping:
            return
        if not (stopped := self.supervisor.stopped()):
            self._console.print_all_running()
        for node in stopped:
            self.supervisor.start(node).add_done_callback(partial(self._on_restarted, node))

    def _on_restarted(self, node: LocalNode, ready_line: asyncio.Future[str]) -> None:
        if ready_line.result() and (pid := self.supervisor.pids().get(node)):
            self._ready_nodes.add(node)
            self._console.print_restarted(node, pid)

    def _on_exit(self, node: LocalNode, code: int) -> None:
        self._ready_nodes.discard(node)
        if self._first_exit_code is None:
            self._first_exit_code = code
            self._has_exit.set()
        if self.supervisor.is_stopping:
            self._console.print_stopped(node.label, code)
        else:
            running = [other.name for other in self.supervisor.pids() if other.shard == node.shard]
            self._console.print_exited(self._plan, node, code, running, can_restart=self.can_restart)

    async def _find_leaders(self) -> list[str]:
        """Return the label of each shard's leader, or an empty string for a shard that has none."""
        searches = (find_leader(self._ready_nodes.intersection(group)) for group in self._plan.groups)
        return [leader or "" for leader in await asyncio.gather(*searches)]
