"""File corruption while a node is down: flipped bits and truncated files."""

import random
import shutil
import signal
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from tests.robustness.chaos import members
from tests.robustness.chaos.cluster import Node
from tests.robustness.chaos.context import Scene
from tests.robustness.chaos.environments import Changing
from tests.robustness.chaos.processes import BETWEEN
from tests.robustness.chaos.transfers import begin_transfer

INSTALLING: Final = "partial snapshot"
FILES: Final[Mapping[str, Sequence[str]]] = {
    "WAL": ["db/*.log"],
    "SST": ["db/*.sst"],
    "MANIFEST": ["db/MANIFEST-*"],
    "CURRENT": ["db/CURRENT"],
    "OPTIONS": ["db/OPTIONS-*", "db/IDENTITY", "db/rocksdict-config.json"],
    "format": ["format"],
    "synced-batch": ["synced-batch"],
    "identity": ["identity"],
    INSTALLING: ["db/*.log", "db/*.sst"],
}


class Damaging(Changing):
    """An environment that cycles through all pairs of file kind and corruption type in random order."""

    def __init__(self, folder: Path, count: int) -> None:
        super().__init__(folder, count)
        self._cases: list[tuple[str, bool]] = []

    def next_case(self, chance: random.Random) -> tuple[str, bool]:
        """Return the next file kind, and whether to truncate the file instead of flipping a bit."""
        if not self._cases:
            self._cases = [(kind, cut) for kind in FILES for cut in (False, True)]
            chance.shuffle(self._cases)
        return self._cases.pop()


async def flip(scene: Scene) -> None:
    """Kill a minority, corrupt one file on each of its nodes, and restart them.

    Each node must either recover on its own or exit with instructions, which the supervisor follows. It must never
    serve incorrect data.
    """
    chosen = scene.chance.sample(scene.cluster.nodes, (len(scene.cluster.nodes) - 1) // 2)
    assert isinstance(scene.world, Damaging)
    cases = [scene.world.next_case(scene.chance) for _ in chosen]
    injection = scene.pulse.inject("flip", [node.name for node in chosen])
    for node, (kind, _) in zip(chosen, cases, strict=True):
        if kind == INSTALLING:
            await begin_transfer(scene, node)
    for node in chosen:
        node.signal(signal.SIGKILL)
    for node in chosen:
        await scene.ended(node, -signal.SIGKILL)
    told = [harm(node.data, kind, scene.chance, cut=cut) for node, (kind, cut) in zip(chosen, cases, strict=True)]
    await scene.writable(injection)
    await scene.pulse.more(scene.chance.randrange(*BETWEEN))
    assert scene.keeper is not None
    since = len(scene.keeper.ends)
    for node in chosen:
        node.launch()
    await _back(scene, chosen)
    outcomes = [scene.keeper.told(node, since) for node in chosen]
    injection.note = "; ".join(f"{what}: {outcome}" for what, outcome in zip(told, outcomes, strict=True))
    for node in chosen:
        for each in node.data.glob("damaged-*"):
            shutil.rmtree(each)
    await scene.writable(injection)
    await scene.calm(injection)


async def _back(scene: Scene, nodes: Sequence[Node]) -> None:
    """Wait until all nodes are voters again and have served all their data without exiting."""
    assert scene.load is not None
    assert scene.keeper is not None
    while True:
        ends = len(scene.keeper.ends)
        await members.settled(scene.cluster)
        for node in nodes:
            await scene.load.read_all(node)
        if len(scene.keeper.ends) == ends:
            return


def harm(place: Path, kind: str, chance: random.Random, *, cut: bool) -> str:
    """Corrupt one file of the given kind, and return a description of the change."""
    files = [each for pattern in FILES[kind] for each in sorted(place.glob(pattern)) if each.stat().st_size]
    assert files, f"no {kind} file in {place}"
    path = chance.choice(files)
    content = bytearray(path.read_bytes())
    at = chance.randrange(len(content))
    if cut:
        path.write_bytes(content[:at])
        return f"{kind}: {path.name} truncated to {at} of {len(content)} bytes"
    bit = chance.randrange(8)
    content[at] ^= 1 << bit
    path.write_bytes(content)
    return f"{kind}: flipped bit {bit} of byte {at} in {path.name} ({len(content)} bytes)"
