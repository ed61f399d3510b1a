"""Environments for the nodes of a run: plain, or with a controllable network, disk, clock or build."""

import asyncio
import datetime
import mmap
import random
import shutil
import struct
from collections.abc import Sequence
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import Final

from durable_streams_cluster.raft import FEATURE_LEVEL
from tests.robustness.chaos import network
from tests.robustness.chaos.cluster import Node
from tests.robustness.power_loss.cut import DROP_ALL, RANDOM_LOSS, Disk, LossStats
from tests.robustness.power_loss.shim import Rule, Shim, build
from tests.support.server_process import ROOT

CLOCK_SOURCE: Final = Path(__file__).with_name("clock.c")
OFFSET: Final = struct.Struct("=q")
CLOCK_TIMEOUT_S = 20.0
FLUSH_BYTES = 4 << 20
RETAINED_LOG_BYTES = 4 << 20
"""Smaller than the defaults, so that memtable flushes and log compaction overlap with faults."""
SHORT_LOG_BYTES = 64 << 10
PER_TICK_BYTES = 256 << 10
"""The retained log size, and the snapshot bytes sent per 50 ms tick (5 MiB/s).

The log is so short that a node needs a snapshot after a few seconds of downtime.
"""


class Environment:
    """The default environment: nodes on the loopback interface, with the host's disk and clock."""

    def __init__(self, folder: Path, count: int, shards: int = 1) -> None:
        self.nodes: Sequence[Node] = [Node(folder / name, name) for name in _node_names(count, shards)]
        self.spares: Sequence[Node] = ()
        """Nodes that are not initial members but can join later."""

    @staticmethod
    def unavailable_reason() -> str:
        """Return the reason why this host cannot provide the environment, or an empty string if it can."""
        return ""

    def set_up(self) -> None:
        """Prepare the environment before the first node starts."""

    def tear_down(self) -> None:
        """Clean up after the last node has stopped."""


class SnapshotEnvironment(Environment):
    """Nodes with short logs and slow snapshots, so that every joining node needs a snapshot. Includes one spare."""

    def __init__(self, folder: Path, count: int) -> None:
        names = _node_names(count + 1)
        all_nodes = [Node(folder / name, name) for name in names]
        self.nodes = all_nodes[:count]
        self.spares = all_nodes[count:]
        self._last_number = len(names) - 1
        for node in all_nodes:
            node.module = (
                "tests.robustness.chaos.scaled_node",
                str(FLUSH_BYTES // 4),
                str(SHORT_LOG_BYTES),
                str(PER_TICK_BYTES),
            )
            node.extra_env = {"PYTHONPATH": f"{node.environment()['PYTHONPATH']}:{ROOT}"}

    def new_name(self) -> str:
        """Return a node name that has never been used."""
        self._last_number += 1
        return f"n{self._last_number}"


class ScalingEnvironment(SnapshotEnvironment):
    """A single-node cluster with enough spares to grow to ``count`` nodes."""

    def __init__(self, folder: Path, count: int) -> None:
        super().__init__(folder, count - 1)
        all_nodes = [*self.nodes, *self.spares]
        self.nodes = all_nodes[:1]
        self.spares = all_nodes[1:]
        self.max_nodes = count
        self.is_growing = True


class NetworkEnvironment(Environment):
    """Nodes in separate network namespaces. Each process has its own, so that links between shards can be cut."""

    def __init__(self, folder: Path, count: int, shards: int = 1) -> None:
        super().__init__(folder, count, shards)
        self.net = network.Network(count * shards)
        names = enumerate(_node_names(count, shards))
        self.nodes = [
            Node(folder / name, name, self.net.hosts[index], self.net.command_prefix(index)) for index, name in names
        ]

    @staticmethod
    def unavailable_reason() -> str:
        return network.unavailable_reason()

    def set_up(self) -> None:
        self.net.create()

    def tear_down(self) -> None:
        self.net.remove()


class UpgradeEnvironment(Environment):
    """Nodes that start on this build and can switch to a copy of it with a higher feature level."""

    def __init__(self, folder: Path, count: int) -> None:
        super().__init__(folder, count)
        self._next_build = folder / "next"
        self._upgraded: list[Node] = []
        self._is_upgrading = True

    def set_up(self) -> None:
        package = self._next_build / "durable_streams_cluster"
        shutil.copytree(ROOT / "cluster" / package.name, package, ignore=shutil.ignore_patterns("__pycache__"))
        core = package / "raft" / "core.py"
        source = core.read_text()
        definition = f"\nFEATURE_LEVEL = {FEATURE_LEVEL}\n"
        assert definition in source, "FEATURE_LEVEL is no longer defined in raft/core.py"
        core.write_text(source.replace(definition, f"\nFEATURE_LEVEL = {FEATURE_LEVEL + 1}\n"))

    def next_node(self, rng: random.Random) -> Node:
        """Return the next node to switch builds. All nodes are upgraded one at a time, and then downgraded."""
        if len(self._upgraded) == (len(self.nodes) if self._is_upgrading else 0):
            self._is_upgrading = not self._is_upgrading
        return rng.choice([node for node in self.nodes if (node in self._upgraded) is not self._is_upgrading])

    def switch_build(self, node: Node) -> str:
        """Switch a node to the other build for its next start, and return "newer" or "older"."""
        newer = node not in self._upgraded
        self._upgraded.append(node) if newer else self._upgraded.remove(node)
        node.extra_env = {}
        if newer:
            node.extra_env = {"PYTHONPATH": f"{self._next_build}:{node.environment()['PYTHONPATH']}"}
        return "newer" if newer else "older"


class DiskEnvironment(Environment):
    """Nodes whose file I/O passes through the shim of ``tests/robustness/power_loss``."""

    journal = False

    def __init__(self, folder: Path, count: int) -> None:
        super().__init__(folder, count)
        self.shims: list[Shim] = []
        self.disks: list[Disk] = []

    @staticmethod
    def unavailable_reason() -> str:
        return "" if shutil.which("cc") else "no C compiler (Debian: gcc, libc6-dev)"

    def set_up(self) -> None:
        for node in self.nodes:
            shim = Shim(node.folder / "disk", node.folder / "aside", journal=self.journal)
            self.shims.append(shim)
            node.data_dir = shim.root / "data"
            node.extra_env = shim.environment() | {"PYTHONPATH": f"{node.environment()['PYTHONPATH']}:{ROOT}"}
            node.module = ("tests.robustness.power_loss.node", str(FLUSH_BYTES), str(RETAINED_LOG_BYTES))
            if self.journal:
                self.disks.append(Disk(shim))

    def get_shim(self, node: Node) -> Shim:
        return self.shims[self.nodes.index(node)]

    def add_rule(self, node: Node, rule: Rule) -> int:
        return self.get_shim(node).add_rule(rule)


class PowerLossEnvironment(DiskEnvironment):
    """Nodes whose disks keep a journal, so that a power cut can drop unsynced data."""

    journal = True

    def cut(self, rng: random.Random) -> LossStats:
        """Simulate a power cut on every disk. No node may be running.

        Half of the cuts drop all unsynced data, so that a prematurely acknowledged write survives on no disk.
        """
        loss = LossStats()
        weights = rng.choice([RANDOM_LOSS, DROP_ALL])
        for disk in self.disks:
            loss.add(disk.cut(rng, weights))
        return loss


class ClockEnvironment(Environment):
    """Nodes whose wall clocks are shifted by an offset in a file (``clock.c``). Monotonic clocks are unchanged."""

    def __init__(self, folder: Path, count: int) -> None:
        super().__init__(folder, count)
        self._offsets: dict[str, mmap.mmap] = {}

    @staticmethod
    def unavailable_reason() -> str:
        return DiskEnvironment.unavailable_reason()

    def set_up(self) -> None:
        library = build(CLOCK_SOURCE)
        for node in self.nodes:
            path = node.folder / "offset"
            path.write_bytes(OFFSET.pack(0))
            with path.open("r+b") as file:
                self._offsets[node.name] = mmap.mmap(file.fileno(), 0)
            node.extra_env = {"LD_PRELOAD": str(library), "CLOCK_FILE": str(path)}

    def set_clock(self, node: Node, offset_s: int) -> None:
        """Set a node's wall clock ``offset_s`` seconds ahead of the host's."""
        self._offsets[node.name][:] = OFFSET.pack(offset_s)

    async def wait_for_clock(self, node: Node, offset_s: int) -> None:
        """Wait until the node's ``Date`` header, which is updated once per second, reflects the offset."""
        connection = node.connect("ops")
        async with asyncio.timeout(CLOCK_TIMEOUT_S):
            while True:
                response = await connection.request("GET", "/livez", timeout_s=CLOCK_TIMEOUT_S)
                node_time = parsedate_to_datetime(response.headers["date"])
                if abs((node_time - datetime.datetime.now(datetime.UTC)).total_seconds() - offset_s) < 5:
                    break
                await asyncio.sleep(0.05)
        connection.close()


def _node_names(count: int, shards: int = 1) -> list[str]:
    suffixes = [f"/s{shard}" for shard in range(shards)] if shards > 1 else [""]
    return [f"n{i + 1}{suffix}" for i in range(count) for suffix in suffixes]
