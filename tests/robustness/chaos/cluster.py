"""A cluster of node processes, with process control and leader tracking."""

import asyncio
import os
import re
import signal
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.raw_http import Connection, RequestError
from tests.support.server_process import LISTENERS, LOOPBACK, Process, Server

RAFT_STATE_PATTERN = re.compile(rb"\]leader: (\S+) in term (\d+), (?:led by ([^\s;]+)|no leader)")
START_TIMEOUT_S = 60.0
CONNECT_TIMEOUT_S = 1.0


class Node(Server):
    """A node process.

    In a sharded deployment, ``name`` has the form ``n1/s0``: the member ``n1`` of shard 0, which runs on machine
    ``n1``.
    ``command_prefix`` is prepended to its command line, and ``extra_env`` is added to its environment.
    """

    def __init__(self, folder: Path, name: str, host: str = LOOPBACK, command_prefix: Sequence[str] = ()) -> None:
        super().__init__(folder)
        self.name = name
        self.host = host
        self.command_prefix = tuple(command_prefix)
        self.extra_env: dict[str, str] = {}
        self.initial_cluster = ""
        self.sharding_args: Sequence[str] = ()
        self.join = ""
        """Peer addresses for ``--join``. If empty, the node bootstraps a cluster from ``initial_cluster``."""
        self.paused = False
        self.should_run = False
        """Whether the node should be running: the harness started it and has not terminated it since."""
        self.module: tuple[str, ...] = ("durable_streams_client.cli",)
        """The module to run, followed by any arguments that precede ``serve``."""
        self.data_dir = folder / "data"

    @property
    def machine(self) -> str:
        """The member's name within its shard, which also identifies its machine."""
        return self.name.partition("/s")[0]

    @property
    def shard(self) -> int:
        return int(self.name.partition("/s")[2] or 0)

    @property
    def url(self) -> str:
        return f"http://{self.host}:{self.ports['http']}"

    def connect(self, listener: str) -> Connection:
        """Return a connection to a listener. It gives up quickly on a node that is cut off."""
        return Connection(self.host, self.ports[listener], CONNECT_TIMEOUT_S)

    def command(self) -> list[str]:
        args = super().command()
        python = args[0]
        addresses = [arg for name in LISTENERS for arg in (f"--{name}", f"{self.host}:{self.ports[name]}")]
        auth_args = [] if self.host == LOOPBACK else ["--allow-unauthenticated"]
        cluster_args = (
            ["--join", self.join]
            if self.join
            else ["--initial-cluster", self.initial_cluster]
            if self.initial_cluster
            else []
        )
        return [
            *(*self.command_prefix, python, "-m", *self.module, "serve", "--data-dir", str(self.data_dir), *addresses),
            *("--node", self.machine, *cluster_args, *self.sharding_args, *auth_args),
        ]

    def environment(self) -> dict[str, str]:
        return super().environment() | self.extra_env

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.running

    def launch(self, *, interactive: bool = False) -> Process:
        self.should_run = True
        return super().launch(interactive=interactive)

    def signal(self, signum: signal.Signals) -> None:
        assert self.process is not None
        if signum in {signal.SIGKILL, signal.SIGTERM}:
            self.should_run = False
        os.kill(self.process.pid, signum)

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
        """The current members of all shards. Membership faults modify this list."""
        self._now = now
        self.shard_count = 1 + max(node.shard for node in nodes)
        directory = ",".join(f"{node.host}:{node.ports['peer']}" for node in self.members(0))
        for node in nodes:
            members = [f"{peer.machine}={peer.host}:{peer.ports['peer']}" for peer in self.members(node.shard)]
            node.initial_cluster = ",".join(members) if len(members) > 1 else ""
            if self.shard_count > 1:
                node.sharding_args = (f"--shards={self.shard_count}", f"--shard={node.shard}", "--directory", directory)
        self._observed_terms: set[tuple[int, int]] = set()
        """Each shard and term in which a leader was observed."""
        self.leader_changes: list[tuple[float, int, str]] = []
        """The first observation of each term's leader, as (time, term, leader)."""

    @property
    def latest_term(self) -> int:
        """The highest term in which a leader was observed."""
        return max(term for _, term in self._observed_terms)

    def get_node(self, name: str) -> Node:
        return next(node for node in self.nodes if node.name == name)

    def members(self, shard: int) -> list[Node]:
        """Return the members of one shard."""
        return [node for node in self.nodes if node.shard == shard]

    def has_quorum_without(self, nodes: Sequence[Node]) -> bool:
        """Return whether every shard keeps a majority if ``nodes`` fail."""
        return all(
            2 * sum(node.shard == shard for node in nodes) < len(self.members(shard))
            for shard in range(self.shard_count)
        )

    async def start(self) -> None:
        await self.restart(*self.nodes)

    async def restart(self, *nodes: Node) -> None:
        """Start the stopped nodes concurrently, and wait until each has applied all previously committed entries."""
        # Each node needs its own thread, because a new deployment serves only once all its shards have started.
        stopped = [node for node in nodes if not node.running]
        loop = asyncio.get_running_loop()
        threads = ThreadPoolExecutor(len(self.nodes))
        try:
            await asyncio.gather(*(loop.run_in_executor(threads, node.start, START_TIMEOUT_S) for node in stopped))
        finally:
            threads.shutdown(wait=False)

    def kill_all(self) -> None:
        """Kill all nodes that are still running."""
        for node in self.nodes:
            if node.running:
                node.resume()
                node.kill()

    async def wait_for_common_leader(self, timeout_s: float = 30.0) -> None:
        """Wait until all members of each shard report the same leader and term."""
        deadline = asyncio.get_running_loop().time() + timeout_s
        while True:
            states = await asyncio.gather(*(self._poll_state(node) for node in self.nodes))
            views = {(node.shard, term, leader) for node, (_, term, leader) in zip(self.nodes, states, strict=True)}
            if len(views) == self.shard_count and all(leader for _, _, leader in views):
                return
            if asyncio.get_running_loop().time() > deadline:
                raise AssertionError(f"nodes disagree on the leader: {states}")
            await asyncio.sleep(0.05)

    async def leader(self, timeout_s: float = 20.0, *, shard: int = 0) -> Node:
        """Wait until a member reports itself as leader in the highest term that any member reports, and return it."""
        members = self.members(shard)
        deadline = asyncio.get_running_loop().time() + timeout_s
        while True:
            states = await asyncio.gather(*(self._poll_state(node) for node in members))
            leaders = [(term, node) for node, (role, term, _) in zip(members, states, strict=True) if role == "leader"]
            if leaders and (newest := max(leaders, key=lambda pair: pair[0]))[0] == max(term for _, term, _ in states):
                return newest[1]
            if asyncio.get_running_loop().time() > deadline:
                raise AssertionError(f"no leader: {states}")
            await asyncio.sleep(0.02)

    async def follower(self, select: Callable[[list[Node]], Node]) -> Node:
        """Return the follower that ``select`` selects."""
        leader = await self.leader()
        return select([node for node in self.nodes if node is not leader])

    async def watch(self, stopped: asyncio.Event) -> None:
        """Poll the nodes for leader changes five times per second."""
        while not stopped.is_set():
            await asyncio.gather(*(self._poll_state(node) for node in self.nodes))
            await asyncio.sleep(0.2)

    def count_leader_changes(self, since: float) -> int:
        """Return the number of leader changes observed after the given time."""
        return sum(observed_at > since for observed_at, _, _ in self.leader_changes)

    async def _poll_state(self, node: Node) -> tuple[str, int, str]:
        if not node.running or node.paused:
            return "down", 0, ""
        connection = node.connect("ops")
        try:
            response = await connection.request("GET", "/readyz?verbose", timeout_s=1.0)
        except RequestError:
            return "unreachable", 0, ""
        finally:
            connection.close()
        match = RAFT_STATE_PATTERN.search(response.body)
        if match is None:
            return "unknown", 0, ""
        role = match[1].decode()
        term = int(match[2])
        leader = (match[3] or b"").decode()
        if leader and (node.shard, term) not in self._observed_terms:
            self._observed_terms.add((node.shard, term))
            self.leader_changes.append((self._now(), term, leader))
        return role, term, leader
