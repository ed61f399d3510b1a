"""A cluster of node processes, with process control and leader tracking."""

import asyncio
import os
import re
import signal
from collections.abc import Callable, Sequence
from pathlib import Path

from tests.robustness.chaos.client import BrokenError, Connection, NotSentError
from tests.support.server_process import LISTENERS, LOOPBACK, Process, Server

STATE = re.compile(rb"\]leader: (\S+) in term (\d+), (?:led by (\S+)|no leader)")
START_LIMIT = 60.0


class Node(Server):
    """A node process. ``prefix`` is prepended to its command line, and ``extra`` is added to its environment."""

    def __init__(self, folder: Path, name: str, host: str = LOOPBACK, prefix: Sequence[str] = ()) -> None:
        super().__init__(folder)
        self.name = name
        self.host = host
        self.prefix = tuple(prefix)
        self.extra: dict[str, str] = {}
        self.members = ""
        self.join = ""
        """Peer addresses for ``--join``. If empty, the node bootstraps a cluster from ``members``."""
        self.paused = False
        self.wanted = False
        """Whether the node should be running: the harness started it and has not terminated it since."""
        self.module: tuple[str, ...] = ("durable_streams_client.cli",)
        """The module to run, followed by any arguments that precede ``serve``."""
        self.data = folder / "data"

    def command(self) -> list[str]:
        words = super().command()
        python = words[0]
        addresses = [word for name in LISTENERS for word in (f"--{name}", f"{self.host}:{self.ports[name]}")]
        outside = [] if self.host == LOOPBACK else ["--allow-unauthenticated"]
        others = ["--join", self.join] if self.join else ["--initial-cluster", self.members] if self.members else []
        return [
            *(*self.prefix, python, "-m", *self.module, "serve", "--data-dir", str(self.data), *addresses),
            *("--node", self.name, *others, *outside),
        ]

    def environment(self) -> dict[str, str]:
        return super().environment() | self.extra

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.running

    def launch(self, *, typed_to: bool = False) -> Process:
        self.wanted = True
        return super().launch(typed_to=typed_to)

    def signal(self, number: signal.Signals) -> None:
        assert self.process is not None
        if number in {signal.SIGKILL, signal.SIGTERM}:
            self.wanted = False
        os.kill(self.process.pid, number)

    def pause(self) -> None:
        self.signal(signal.SIGSTOP)
        self.paused = True

    def resume(self) -> None:
        if self.paused:
            self.signal(signal.SIGCONT)
            self.paused = False


class Cluster:
    """The member nodes and the leader changes observed so far."""

    def __init__(self, nodes: Sequence[Node], now: Callable[[], float]) -> None:
        self.nodes = list(nodes)
        """The current members. Membership faults modify this list."""
        self._now = now
        members = ",".join(f"{node.name}={node.host}:{node.ports['peer']}" for node in nodes)
        for node in nodes:
            node.members = members if len(nodes) > 1 else ""
        self.terms: dict[int, str] = {}
        """The leader's name for each term in which a leader was observed."""
        self.changes: list[tuple[float, int, str]] = []
        """The first observation of each term's leader, as (time, term, leader)."""

    def named(self, name: str) -> Node:
        return next(node for node in self.nodes if node.name == name)

    async def start(self) -> None:
        await asyncio.gather(*(asyncio.to_thread(node.start, START_LIMIT) for node in self.nodes))

    async def restart(self, *nodes: Node) -> None:
        """Start the stopped nodes concurrently, and wait until each has applied all previously committed entries."""
        await asyncio.gather(*(asyncio.to_thread(node.start, START_LIMIT) for node in nodes if not node.running))

    def end(self) -> None:
        """Kill all nodes that are still running."""
        for node in self.nodes:
            if node.running:
                node.resume()
                node.kill()

    async def agree(self, limit: float = 30.0) -> None:
        """Wait until all nodes report the same leader and term."""
        deadline = asyncio.get_running_loop().time() + limit
        while True:
            states = await asyncio.gather(*(self._state(node) for node in self.nodes))
            if len({(term, leader) for _, term, leader in states}) == 1 and states[0][2]:
                return
            if asyncio.get_running_loop().time() > deadline:
                raise AssertionError(f"nodes disagree on the leader: {states}")
            await asyncio.sleep(0.05)

    async def leader(self, limit: float = 20.0) -> Node:
        """Wait until a node reports itself as leader in the highest term that any node reports, and return it."""
        deadline = asyncio.get_running_loop().time() + limit
        while True:
            states = await asyncio.gather(*(self._state(node) for node in self.nodes))
            known = [(term, node) for node, (role, term, _) in zip(self.nodes, states, strict=True) if role == "leader"]
            if known and (newest := max(known, key=lambda pair: pair[0]))[0] == max(term for _, term, _ in states):
                return newest[1]
            if asyncio.get_running_loop().time() > deadline:
                raise AssertionError(f"no leader: {states}")
            await asyncio.sleep(0.02)

    async def follower(self, among: Callable[[list[Node]], Node]) -> Node:
        """Return the follower that ``among`` selects."""
        leader = await self.leader()
        return among([node for node in self.nodes if node is not leader])

    async def watch(self, stopped: asyncio.Event) -> None:
        """Poll the nodes for leader changes five times per second."""
        while not stopped.is_set():
            await asyncio.gather(*(self._state(node) for node in self.nodes))
            await asyncio.sleep(0.2)

    def changed_since(self, when: float) -> int:
        """Return the number of leader changes observed after the given time."""
        return sum(seen > when for seen, _, _ in self.changes)

    async def _state(self, node: Node) -> tuple[str, int, str]:
        if not node.running or node.paused:
            return "down", 0, ""
        connection = Connection(node.host, node.ports["ops"])
        try:
            answer = await connection.request("GET", "/readyz?verbose", limit=1.0)
        except (NotSentError, BrokenError):
            return "unreachable", 0, ""
        finally:
            connection.close()
        found = STATE.search(answer.body)
        if found is None:
            return "unknown", 0, ""
        role, term, leader = found[1].decode(), int(found[2]), (found[3] or b"").decode()
        if leader and term not in self.terms:
            self.terms[term] = leader
            self.changes.append((self._now(), term, leader))
        return role, term, leader
