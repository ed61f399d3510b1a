"""File corruption while a node is down: flipped bits and truncated files."""

import random
import shutil
import signal
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from tests.robustness.chaos import members
from tests.robustness.chaos.cluster import Node
from tests.robustness.chaos.context import FaultContext
from tests.robustness.chaos.environments import SnapshotEnvironment
from tests.robustness.chaos.processes import APPENDS_DURING_FAULT
from tests.robustness.chaos.transfers import begin_transfer

DURING_SNAPSHOT: Final = "partial snapshot"
FILE_PATTERNS: Final[Mapping[str, Sequence[str]]] = {
    "WAL": ["db/*.log"],
    "SST": ["db/*.sst"],
    "MANIFEST": ["db/MANIFEST-*"],
    "CURRENT": ["db/CURRENT"],
    "OPTIONS": ["db/OPTIONS-*", "db/IDENTITY", "db/rocksdict-config.json"],
    "format": ["format"],
    "synced-batch": ["synced-batch"],
    "identity": ["identity"],
    DURING_SNAPSHOT: ["db/*.log", "db/*.sst"],
}


class CorruptionEnvironment(SnapshotEnvironment):
    """An environment that cycles through all pairs of file kind and corruption type in random order."""

    def __init__(self, folder: Path, count: int) -> None:
        super().__init__(folder, count)
        self._cases: list[tuple[str, bool]] = []

    def next_case(self, rng: random.Random) -> tuple[str, bool]:
        """Return the next file kind, and whether to truncate the file instead of flipping a bit."""
        if not self._cases:
            self._cases = [(kind, truncate) for kind in FILE_PATTERNS for truncate in (False, True)]
            rng.shuffle(self._cases)
        return self._cases.pop()


async def corrupt_files(ctx: FaultContext) -> None:
    """Kill a minority, corrupt one file on each of its nodes, and restart them.

    Each node must either recover on its own or exit with instructions, which the supervisor follows. It must never
    serve incorrect data.
    """
    targets = ctx.rng.sample(ctx.cluster.nodes, (len(ctx.cluster.nodes) - 1) // 2)
    assert isinstance(ctx.env, CorruptionEnvironment)
    cases = [ctx.env.next_case(ctx.rng) for _ in targets]
    injection = ctx.monitor.begin_fault("flip", [node.name for node in targets])
    for node, (kind, _) in zip(targets, cases, strict=True):
        if kind == DURING_SNAPSHOT:
            await begin_transfer(ctx, node)
    for node in targets:
        node.signal(signal.SIGKILL)
    for node in targets:
        await ctx.expect_exit(node, -signal.SIGKILL)
    descriptions = [
        corrupt_file(node.data_dir, kind, ctx.rng, truncate=truncate)
        for node, (kind, truncate) in zip(targets, cases, strict=True)
    ]
    await ctx.wait_writable(injection)
    await ctx.monitor.wait_for_acks(ctx.rng.randrange(*APPENDS_DURING_FAULT))
    assert ctx.supervisor is not None
    first_exit = len(ctx.supervisor.exits)
    for node in targets:
        node.launch()
    await _wait_recovered(ctx, targets)
    outcomes = [ctx.supervisor.describe_recovery(node, first_exit) for node in targets]
    injection.note = "; ".join(
        f"{description}: {outcome}" for description, outcome in zip(descriptions, outcomes, strict=True)
    )
    for node in targets:
        for quarantine in node.data_dir.glob("quarantine-*"):
            shutil.rmtree(quarantine)
    await ctx.wait_writable(injection)
    await ctx.wait_recovered(injection)


async def _wait_recovered(ctx: FaultContext, nodes: Sequence[Node]) -> None:
    """Wait until all nodes are voters again and have served all their data without exiting."""
    assert ctx.workload is not None
    assert ctx.supervisor is not None
    while True:
        exit_count = len(ctx.supervisor.exits)
        await members.wait_healthy(ctx.cluster)
        for node in nodes:
            await ctx.workload.read_all(node)
        if len(ctx.supervisor.exits) == exit_count:
            return


def corrupt_file(data_dir: Path, kind: str, rng: random.Random, *, truncate: bool) -> str:
    """Corrupt one file of the given kind, and return a description of the change."""
    files = [file for pattern in FILE_PATTERNS[kind] for file in sorted(data_dir.glob(pattern)) if file.stat().st_size]
    assert files, f"no {kind} file in {data_dir}"
    path = rng.choice(files)
    content = bytearray(path.read_bytes())
    position = rng.randrange(len(content))
    if truncate:
        path.write_bytes(content[:position])
        return f"{kind}: {path.name} truncated to {position} of {len(content)} bytes"
    bit = rng.randrange(8)
    content[position] ^= 1 << bit
    path.write_bytes(content)
    return f"{kind}: flipped bit {bit} of byte {position} in {path.name} ({len(content)} bytes)"
