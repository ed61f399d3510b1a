"""Power cuts of the store alone, at every system call of its first start, of a WAL switch and of its shutdown.

Every crash point is tested with the worst case, in which no unsynced data survives, and with random outcomes.
"""

import random
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from durable_streams_cluster.storage.rocksdb.store import RocksKv
from tests.cluster.storage.crashes import MIB, ManualClock, turns
from tests.robustness.power_loss.cut import LAWFUL, NAMES_ONLY, NOTHING, Disk, leave
from tests.robustness.power_loss.shim import ANY, KILL, Rule, Shim
from tests.support.server_process import clean_environment

pytestmark = pytest.mark.nightly(part="crash")

PROGRAM = """
import os, signal, sys
from pathlib import Path
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from tests.cluster.storage.crashes import MIB, ManualClock, write

kv = RocksKv.open(Path(sys.argv[1]), memory_budget=16 * MIB, flush_bytes=4 * MIB, clock=ManualClock())
for step in (kv.sync, kv.flush, kv.sync, kv.flush, kv.sync):
    write(kv)
    step()
    print(kv.last_seq, flush=True)
kv.close()
print("closed", flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""


class Store:
    """A data directory on its own journaled disk, and the last batch that was acknowledged on it."""

    def __init__(self, folder: Path) -> None:
        self.shim = Shim(folder / "disk", folder / "aside", journal=True)
        self.data = self.shim.root / "data"
        self.disk = Disk(self.shim)
        self.synced = 0
        self.calls = 0
        """Number of system calls that the last run made, including the one at which it was killed."""

    def run(self, skip: int) -> bool:
        """Run the program, killing it after ``skip`` system calls. Return whether it ran to completion."""
        self.shim.clear()
        rule = self.shim.rule(Rule(ANY, "*", error=KILL, skip=skip))
        done = subprocess.run(
            [sys.executable, "-c", PROGRAM, str(self.data)],
            env=clean_environment() | self.shim.environment(), capture_output=True, text=True, check=False,
        )  # fmt: skip
        assert done.returncode == -9, f"skip={skip}: exited with code {done.returncode}: {done.stderr}"
        said = done.stdout.split()
        self.synced = max([self.synced, *(int(word) for word in said if word.isdigit())])
        self.calls = self.shim.counts(rule)[0]
        return said[-1:] == ["closed"]

    def check(self, place: Path) -> None:
        """Check that the store opens after a power cut and holds every acknowledged batch."""
        kv = RocksKv.open(place / "data", memory_budget=16 * MIB, flush_bytes=4 * MIB, clock=ManualClock())
        try:
            assert turns(kv) == list(range(1, kv.last_seq + 1))
            assert kv.last_seq >= self.synced
        finally:
            kv.close()

    def check_cuts(self, seed: int, outcomes: int) -> None:
        """Check the two worst-case outcomes of a power cut, and ``outcomes`` random ones."""
        model = self.disk.model()
        for number, weights in enumerate([NOTHING, NAMES_ONLY, *[LAWFUL] * outcomes]):
            left = self.shim.root.with_name(f"image-{number}")
            leave(model, left, random.Random(f"{seed}/{number}"), weights, link=False)
            try:
                self.check(left)
            except Exception as error:
                raise AssertionError(f"call {seed}, outcome {number}, {self.synced} acknowledged: {error}") from error
            shutil.rmtree(left)


def test_killed_at_every_call(tmp_path: Path) -> None:
    skip, ended = 0, False
    while not ended:
        store = Store(tmp_path / str(skip))
        ended = store.run(skip)
        store.check_cuts(skip, outcomes=6)
        shutil.rmtree(tmp_path / str(skip))
        skip += 1
    assert skip > 100, "too few calls were seen"


def test_what_a_killed_start_left_unsynced_is_relied_on_by_the_next(tmp_path: Path) -> None:
    skip, first = 0, Store(tmp_path / "first")
    assert first.run(1_000_000)
    calls = first.calls
    while True:
        store = Store(tmp_path / str(skip))
        assert not store.run(skip)
        if store.synced:
            break
        store.disk.settle()
        assert store.run(1_000_000)
        assert store.calls <= 2 * calls, "restart after a killed start made too many system calls"
        store.check_cuts(skip, outcomes=2)
        shutil.rmtree(tmp_path / str(skip))
        skip += 1
