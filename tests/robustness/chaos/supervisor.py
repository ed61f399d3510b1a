"""A supervisor that restarts nodes that exit, and follows their recovery instructions if that does not help."""

import asyncio
from typing import NamedTuple

from tests.robustness.chaos import members
from tests.robustness.chaos.cluster import Cluster, Node

POLL_INTERVAL_S = 0.1
EXITS_BEFORE_WIPE = 2
"""Number of consecutive exits with the same error after which the supervisor follows the instructions."""


class Exit(NamedTuple):
    """An exit that the harness did not cause."""

    node: str
    code: int
    message: str


class Supervisor:
    """A process supervisor for all nodes of a cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.exits: list[Exit] = []
        self.wiped: list[str] = []
        """Nodes whose data directory was wiped because their error message asked for it."""
        self.violations: list[str] = []

    async def run(self, stopped: asyncio.Event) -> None:
        """Restart exited nodes until ``stopped`` is set or a violation is found."""
        while not stopped.is_set() and not self.violations:
            for node in self._cluster.nodes:
                if node.should_run and node.process is not None and not node.running:
                    await self._handle_exit(node)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _handle_exit(self, node: Node) -> None:
        assert node.process is not None
        code = await asyncio.to_thread(node.process.wait)
        message = node.process.stderr.strip().rpartition("\n")[2].partition("error: ")[2]
        self.exits.append(Exit(node.name, code, message))
        if code not in {1, 2} or "Next step: " not in message:
            self.violations.append(f"{node.name} exited with code {code} without recovery instructions: {message!r}")
            return
        if [record.message for record in self.exits if record.node == node.name][-EXITS_BEFORE_WIPE:] == [
            message
        ] * EXITS_BEFORE_WIPE:
            if "on a new --data-dir" not in message:
                self.violations.append(f"{node.name} keeps exiting and does not advise a new directory: {message!r}")
                return
            members.wipe(node)
            self.wiped.append(node.name)
        node.launch()

    def describe_recovery(self, node: Node, since: int) -> str:
        """Describe how a node recovered, counting only the exits from index ``since`` on."""
        if node.name in self.wiped:
            self.wiped.remove(node.name)
            return "wiped as instructed"
        exit_count = sum(record.node == node.name for record in self.exits[since:])
        quarantined = sorted(node.data_dir.glob("quarantine-*"))
        outcome = "repaired" if quarantined else "intact"
        return f"{outcome} after {exit_count} exits" if exit_count else outcome
