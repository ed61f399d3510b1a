"""A supervisor that restarts nodes that exit, and follows their recovery instructions if that does not help."""

import asyncio
from typing import NamedTuple

from tests.robustness.chaos import members
from tests.robustness.chaos.cluster import Cluster, Node

LOOK_S = 0.1
TRIES = 2
"""Number of consecutive exits with the same error after which the supervisor follows the instructions."""


class End(NamedTuple):
    """An exit that the harness did not cause."""

    node: str
    code: int
    words: str


class Keeper:
    """A process supervisor for all nodes of a cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.ends: list[End] = []
        self.emptied: list[str] = []
        """Nodes whose data directory was wiped because their error message asked for it."""
        self.wrong: list[str] = []

    async def run(self, stopped: asyncio.Event) -> None:
        """Restart exited nodes until ``stopped`` is set or a violation is found."""
        while not stopped.is_set() and not self.wrong:
            for node in self._cluster.nodes:
                if node.wanted and node.process is not None and not node.running:
                    await self._again(node)
            await asyncio.sleep(LOOK_S)

    async def _again(self, node: Node) -> None:
        assert node.process is not None
        code = await asyncio.to_thread(node.process.wait)
        words = node.process.errors.strip().rpartition("\n")[2].partition("error: ")[2]
        self.ends.append(End(node.name, code, words))
        if code not in {1, 2} or "Next step: " not in words:
            self.wrong.append(f"{node.name} exited with code {code} without recovery instructions: {words!r}")
            return
        if [each.words for each in self.ends if each.node == node.name][-TRIES:] == [words] * TRIES:
            if "empty the directory" not in words:
                self.wrong.append(f"{node.name} keeps exiting and does not advise wiping it: {words!r}")
                return
            members.wipe(node)
            self.emptied.append(node.name)
        node.launch()

    def told(self, node: Node, since: int) -> str:
        """Describe how a node recovered, counting only the exits from index ``since`` on."""
        if node.name in self.emptied:
            self.emptied.remove(node.name)
            return "wiped as instructed"
        ended = sum(each.node == node.name for each in self.ends[since:])
        damaged = sorted(node.data.glob("damaged-*"))
        what = "repaired" if damaged else "intact"
        return f"{what} after {ended} exits" if ended else what
