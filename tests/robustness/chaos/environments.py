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
from tests.robustness.chaos.client import Connection
from tests.robustness.chaos.cluster import Node
from tests.robustness.power_loss.cut import LAWFUL, NOTHING, Disk, Loss
from tests.robustness.power_loss.shim import Rule, Shim, build
from tests.support.server_process import ROOT

CLOCK: Final = Path(__file__).with_name("clock.c")
OFFSET: Final = struct.Struct("=q")
SHOWN_LIMIT = 20.0
FLUSH_BYTES, KEPT_LOG_BYTES = 4 << 20, 4 << 20
"""Smaller than the defaults, so that memtable flushes and log compaction overlap with faults."""
SHORT_LOG_BYTES, PER_TICK_BYTES = 64 << 10, 256 << 10
"""Sizes at which a node needs a snapshot after a few seconds of downtime, and snapshots are sent at 5 MiB/s."""


class World:
    """The default environment: nodes on the loopback interface, with the host's disk and clock."""

    def __init__(self, folder: Path, count: int) -> None:
        self.nodes: Sequence[Node] = [Node(folder / name, name) for name in _names(count)]
        self.spares: Sequence[Node] = ()
        """Nodes that are not initial members but can join later."""

    @staticmethod
    def missing() -> str:
        """Return the reason why this host cannot provide the environment, or an empty string if it can."""
        return ""

    def make(self) -> None:
        """Prepare the environment before the first node starts."""

    def remove(self) -> None:
        """Clean up after the last node has stopped."""


class Changing(World):
    """Nodes with short logs and slow snapshots, so that every joining node needs a snapshot. Includes one spare."""

    def __init__(self, folder: Path, count: int) -> None:
        names = _names(count + 1)
        every = [Node(folder / name, name) for name in names]
        self.nodes, self.spares = every[:count], every[count:]
        self._made = len(names) - 1
        for node in every:
            node.module = (
                "tests.robustness.chaos.scaled_node",
                str(FLUSH_BYTES // 4),
                str(SHORT_LOG_BYTES),
                str(PER_TICK_BYTES),
            )
            node.extra = {"PYTHONPATH": f"{node.environment()['PYTHONPATH']}:{ROOT}"}

    def new_name(self) -> str:
        """Return a node name that has never been used."""
        self._made += 1
        return f"n{self._made}"


class Growing(Changing):
    """A single-node cluster with enough spares to grow to ``count`` nodes."""

    def __init__(self, folder: Path, count: int) -> None:
        super().__init__(folder, count - 1)
        every = [*self.nodes, *self.spares]
        self.nodes, self.spares = every[:1], every[1:]
        self.most = count
        self.rises = True


class Networks(World):
    """Nodes in separate network namespaces."""

    def __init__(self, folder: Path, count: int) -> None:
        super().__init__(folder, count)
        self.net = network.Network(count)
        names = enumerate(_names(count))
        self.nodes = [Node(folder / name, name, self.net.hosts[at], self.net.prefix(at)) for at, name in names]

    @staticmethod
    def missing() -> str:
        return network.missing()

    def make(self) -> None:
        self.net.make()

    def remove(self) -> None:
        self.net.remove()


class Builds(World):
    """Nodes that start on this build and can switch to a copy of it with a higher feature level."""

    def __init__(self, folder: Path, count: int) -> None:
        super().__init__(folder, count)
        self._next_build = folder / "next"
        self._newer: list[Node] = []
        self._up = True

    def make(self) -> None:
        package = self._next_build / "durable_streams_cluster"
        shutil.copytree(ROOT / "cluster" / package.name, package, ignore=shutil.ignore_patterns("__pycache__"))
        core = package / "raft" / "core.py"
        source, definition = core.read_text(), f"\nFEATURE_LEVEL = {FEATURE_LEVEL}\n"
        assert definition in source, "FEATURE_LEVEL is no longer defined in raft/core.py"
        core.write_text(source.replace(definition, f"\nFEATURE_LEVEL = {FEATURE_LEVEL + 1}\n"))

    def due(self, chance: random.Random) -> Node:
        """Return the next node to switch builds. All nodes are upgraded one at a time, and then downgraded."""
        if len(self._newer) == (len(self.nodes) if self._up else 0):
            self._up = not self._up
        return chance.choice([node for node in self.nodes if (node in self._newer) is not self._up])

    def change(self, node: Node) -> str:
        """Switch a node to the other build for its next start, and return "newer" or "older"."""
        newer = node not in self._newer
        self._newer.append(node) if newer else self._newer.remove(node)
        node.extra = {}
        if newer:
            node.extra = {"PYTHONPATH": f"{self._next_build}:{node.environment()['PYTHONPATH']}"}
        return "newer" if newer else "older"


class Disks(World):
    """Nodes whose file I/O passes through the shim of ``tests/robustness/power_loss``."""

    journal = False

    def __init__(self, folder: Path, count: int) -> None:
        super().__init__(folder, count)
        self.shims: list[Shim] = []
        self.disks: list[Disk] = []

    @staticmethod
    def missing() -> str:
        return "" if shutil.which("cc") else "no C compiler (Debian: gcc, libc6-dev)"

    def make(self) -> None:
        for node in self.nodes:
            shim = Shim(node.folder / "disk", node.folder / "aside", journal=self.journal)
            self.shims.append(shim)
            node.data = shim.root / "data"
            node.extra = shim.environment() | {"PYTHONPATH": f"{node.environment()['PYTHONPATH']}:{ROOT}"}
            node.module = ("tests.robustness.power_loss.node", str(FLUSH_BYTES), str(KEPT_LOG_BYTES))
            if self.journal:
                self.disks.append(Disk(shim))

    def shim_of(self, node: Node) -> Shim:
        return self.shims[self.nodes.index(node)]

    def slow(self, node: Node, rule: Rule) -> int:
        return self.shim_of(node).rule(rule)


class Power(Disks):
    """Nodes whose disks keep a journal, so that a power cut can drop unsynced data."""

    journal = True

    def cut(self, chance: random.Random) -> Loss:
        """Simulate a power cut on every disk. No node may be running.

        Half of the cuts drop all unsynced data, so that a prematurely acknowledged write survives on no disk.
        """
        loss, weights = Loss(), chance.choice([LAWFUL, NOTHING])
        for disk in self.disks:
            loss.add(disk.cut(chance, weights))
        return loss


class Clocks(World):
    """Nodes whose wall clocks are shifted by an offset in a file (``clock.c``). Monotonic clocks are unchanged."""

    def __init__(self, folder: Path, count: int) -> None:
        super().__init__(folder, count)
        self._offsets: dict[str, mmap.mmap] = {}

    @staticmethod
    def missing() -> str:
        return Disks.missing()

    def make(self) -> None:
        library = build(CLOCK)
        for node in self.nodes:
            path = node.folder / "offset"
            path.write_bytes(OFFSET.pack(0))
            with path.open("r+b") as file:
                self._offsets[node.name] = mmap.mmap(file.fileno(), 0)
            node.extra = {"LD_PRELOAD": str(library), "CLOCK_FILE": str(path)}

    def set_clock(self, node: Node, offset_s: int) -> None:
        """Set a node's wall clock ``offset_s`` seconds ahead of the host's."""
        self._offsets[node.name][:] = OFFSET.pack(offset_s)

    async def shown(self, node: Node, offset_s: int) -> None:
        """Wait until the node's ``Date`` header, which is updated once per second, reflects the offset."""
        connection = Connection(node.host, node.ports["ops"])
        async with asyncio.timeout(SHOWN_LIMIT):
            while True:
                answer = await connection.request("GET", "/livez", limit=SHOWN_LIMIT)
                shown = parsedate_to_datetime(answer.headers[b"date"].decode())
                if abs((shown - datetime.datetime.now(datetime.UTC)).total_seconds() - offset_s) < 5:
                    break
                await asyncio.sleep(0.05)
        connection.close()


def _names(count: int) -> list[str]:
    return [f"n{each + 1}" for each in range(count)]
