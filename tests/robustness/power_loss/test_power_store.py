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
from tests.cluster.storage.crashes import MIB, ManualClock, stored_seqs
from tests.robustness.power_loss.cut import DROP_ALL, DROP_CONTENT, RANDOM_LOSS, Disk, write_crash_image
from tests.robustness.power_loss.shim import ALL_CALLS, KILL, Rule, Shim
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


class StoreHarness:
    """A data directory on its own journaled disk, and the last batch that was acknowledged on it."""

    def __init__(self, folder: Path) -> None:
        self.shim = Shim(folder / "disk", folder / "aside", journal=True)
        self.data_dir = self.shim.root / "data"
        self.disk = Disk(self.shim)
        self.synced_seq = 0
        self.calls = 0
        """Number of system calls that the last run made, including the one at which it was killed."""

    def run(self, skip: int) -> bool:
        """Run the program, killing it after ``skip`` system calls. Return whether it ran to completion."""
        self.shim.clear()
        rule = self.shim.add_rule(Rule(ALL_CALLS, "*", error=KILL, skip=skip))
        result = subprocess.run(
            [sys.executable, "-c", PROGRAM, str(self.data_dir)],
            env=clean_environment() | self.shim.environment(), capture_output=True, text=True, check=False,
        )  # fmt: skip
        assert result.returncode == -9, f"skip={skip}: exited with code {result.returncode}: {result.stderr}"
        output = result.stdout.split()
        self.synced_seq = max([self.synced_seq, *(int(token) for token in output if token.isdigit())])
        self.calls = self.shim.counts(rule)[0]
        return output[-1:] == ["closed"]

    def check(self, image: Path) -> None:
        """Check that the store opens after a power cut and holds every acknowledged batch."""
        kv = RocksKv.open(image / "data", memory_budget=16 * MIB, flush_bytes=4 * MIB, clock=ManualClock())
        try:
            assert stored_seqs(kv) == list(range(1, kv.last_seq + 1))
            assert kv.last_seq >= self.synced_seq
        finally:
            kv.close()

    def check_cuts(self, seed: int, outcomes: int) -> None:
        """Check the two worst-case outcomes of a power cut, and ``outcomes`` random ones."""
        model = self.disk.build_model()
        for number, weights in enumerate([DROP_ALL, DROP_CONTENT, *[RANDOM_LOSS] * outcomes]):
            image = self.shim.root.with_name(f"image-{number}")
            write_crash_image(model, image, random.Random(f"{seed}/{number}"), weights, link=False)
            try:
                self.check(image)
            except Exception as error:
                raise AssertionError(
                    f"call {seed}, outcome {number}, {self.synced_seq} acknowledged: {error}"
                ) from error
            shutil.rmtree(image)


def test_store_survives_power_cut_at_every_call(tmp_path: Path) -> None:
    skip = 0
    completed = False
    while not completed:
        store = StoreHarness(tmp_path / str(skip))
        completed = store.run(skip)
        store.check_cuts(skip, outcomes=6)
        shutil.rmtree(tmp_path / str(skip))
        skip += 1
    assert skip > 100, "too few calls were seen"


def test_restart_syncs_files_left_by_killed_start(tmp_path: Path) -> None:
    skip = 0
    first = StoreHarness(tmp_path / "first")
    assert first.run(1_000_000)
    calls = first.calls
    while True:
        store = StoreHarness(tmp_path / str(skip))
        assert not store.run(skip)
        if store.synced_seq:
            break
        store.disk.resolve_pending()
        assert store.run(1_000_000)
        assert store.calls <= 2 * calls, "restart after a killed start made too many system calls"
        store.check_cuts(skip, outcomes=2)
        shutil.rmtree(tmp_path / str(skip))
        skip += 1
