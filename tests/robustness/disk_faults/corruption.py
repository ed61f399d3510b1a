"""Corruption of a killed node's files. The node must keep all synced data, or exit and name the corrupt file."""

import asyncio
import itertools
import os
import random
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tests.robustness.disk_faults.harness import UNLIMITED, FaultHarness, FaultServer, ViolationError, require_mention
from tests.robustness.power_loss.journal import DiskModel, Snapshot, resolve_pending
from tests.robustness.power_loss.shim import CallKind, Rule
from tests.support.raw_http import RequestError

PAGE_BYTES: Final = 4096

INTACT = "opened; no acknowledged write lost"
TAIL_DROPPED = "opened; only unsynced bytes lost; later appends are readable"
OPEN_FAILED = "failed to open, exit 1; names the file and the next step"
EXITED_ON_READ = "opened; exit 1 on reading the corrupt data; names the file and the next step"

Corruptor = Callable[[bytearray, int, random.Random], None]
"""A function that corrupts a file's content from the given byte offset on."""


# ------------------------------------------------------------------------------------------------------- unsynced data


def tear_tail(content: bytearray, start: int, rng: random.Random) -> None:
    """Truncate the file somewhere in the unsynced data."""
    del content[rng.randint(start, len(content) - 1) :]


def zero_pages(content: bytearray, start: int, rng: random.Random) -> None:
    """Zero random pages, as if they had never been written back. Later pages may be intact."""
    for first, last in _random_subset(_page_ranges(content, start), rng):
        content[first:last] = bytes(last - first)


def randomize_pages(content: bytearray, start: int, rng: random.Random) -> None:
    """Fill random pages with random bytes, as if they held stale data of another file."""
    for first, last in _random_subset(_page_ranges(content, start), rng):
        content[first:last] = rng.randbytes(last - first)


def reorder_pages(content: bytearray, start: int, rng: random.Random) -> None:
    """Shuffle the pages. If there is only one, swap its halves."""
    pages = _page_ranges(content, start)
    if len(pages) == 1:
        first, last = pages[0]
        half = (first + last) // 2
        content[first:last] = content[half:last] + content[first:half]
        return
    full_pages = [page for page in pages if page[1] - page[0] == PAGE_BYTES] or pages
    parts = [bytes(content[first:last]) for first, last in full_pages]
    order = parts[:]
    while order == parts and len(set(parts)) > 1:
        rng.shuffle(order)
    position = full_pages[0][0]
    content[position : full_pages[-1][1]] = b"".join(order)


def _page_ranges(content: bytearray, start: int) -> list[tuple[int, int]]:
    """Return the byte ranges of the pages from ``start`` on. The first range may be a partial page."""
    edges = [start, *range((start // PAGE_BYTES + 1) * PAGE_BYTES, len(content), PAGE_BYTES), len(content)]
    return list(itertools.pairwise(edges))


def _random_subset(pages: list[tuple[int, int]], rng: random.Random) -> list[tuple[int, int]]:
    return sorted(rng.sample(pages, rng.randint(1, len(pages))))


def corrupt_unsynced(folder: Path, seed: str, corrupt: Corruptor) -> str:
    """Kill the node during an fsync, corrupt the unsynced tail of the WAL, and restart it."""
    server = FaultServer(folder, journal=True, flush_bytes=2 << 20)
    harness = FaultHarness(server, server.data_dir, seed)
    before = Snapshot.take(server.shim.root)
    try:
        harness.start()
        server.shim.add_rule(Rule({CallKind.SYNC}, "data/db/*.log", delay_ms=harness.rng.uniform(20, 60)))
        harness.run_load(harness.rng.randint(20, 400), server.kill)
        server.shim.clear()
        wal, synced = _newest_wal(server, before)
        content = bytearray(wal.read_bytes())
        unsynced_bytes = len(content) - synced
        if unsynced_bytes:
            corrupt(content, synced, harness.rng)
            wal.write_bytes(content)
        _disable_journal(server)
        harness.start()
        harness.verify_recovery()
    finally:
        harness.close()
    return TAIL_DROPPED if unsynced_bytes else INTACT


def _newest_wal(server: FaultServer, before: Snapshot) -> tuple[Path, int]:
    """Return the newest WAL file and the number of its bytes that were synced according to the journal."""
    shim = server.shim
    assert shim.journal is not None
    resolve_pending(shim.journal, shim.root)
    model = DiskModel(before, shim.journal, shim.root, shim.graveyard)
    wal = max((server.data_dir / "db").glob("*.log"), key=lambda path: int(path.stem))
    file = model.files[wal.stat().st_ino]
    return wal, max((change.size_after for change in file.changes if change.synced), default=0)


def _disable_journal(server: FaultServer) -> None:
    """Stop journaling for later starts, which do not need it."""
    server.shim.journal = None


# --------------------------------------------------------------------------------------------------------- synced data


def truncate_older_wal(folder: Path, seed: str) -> str:
    """Delay a memtable flush so that two WAL files are live, then kill the node and truncate the older one."""
    server = FaultServer(folder, flush_bytes=256 << 10)
    harness = FaultHarness(server, server.data_dir, seed)
    try:
        harness.start()
        slow_rule = server.shim.add_rule(
            Rule({CallKind.SYNC}, "data/db/*.sst", delay_ms=20_000, skip=harness.rng.randint(0, 9))
        )

        async def kill_during_flush() -> None:
            """Kill the node once a flush hangs and the next WAL has data."""
            while True:
                await asyncio.sleep(0.01)
                if server.shim.counts(slow_rule)[1] and len(_live_wals(server)) > 1:
                    server.kill()
                    return

        harness.run_load(UNLIMITED, None, kill_during_flush)
        server.shim.clear()
        wal = harness.rng.choice(_live_wals(server)[:-1])
        with wal.open("r+b") as file:
            file.truncate(harness.rng.randrange(wal.stat().st_size))
        return _expect_error_or_intact(harness, wal.name)
    finally:
        harness.close()


def _live_wals(server: FaultServer) -> list[Path]:
    wals = sorted((server.data_dir / "db").glob("*.log"), key=lambda wal: int(wal.stem))
    return [wal for wal in wals if wal.stat().st_size]


def flip_bit(folder: Path, seed: str, pattern: str) -> str:
    """Flip one random bit in a random file that matches ``pattern``, and restart. All data had been synced."""
    server = FaultServer(folder, flush_bytes=64 << 10)
    harness = FaultHarness(server, server.data_dir, seed)
    try:
        harness.start()
        harness.run_load(harness.rng.randint(200, 800))
        if harness.rng.random() < 0.5:  # Also cover an SST file written by recovery, and an idle WAL.
            server.kill()
            harness.start()
            harness.run_load(harness.rng.randint(20, 200))
        server.kill()
        files = [file for file in sorted(server.data_dir.glob(pattern)) if file.stat().st_size]
        if not files:
            raise ViolationError(f"the load created no file that matches {pattern}")
        path = harness.rng.choice(files)
        content = bytearray(path.read_bytes())
        position = harness.rng.randrange(len(content))
        content[position] ^= 1 << harness.rng.randrange(8)
        path.write_bytes(content)
        return _expect_error_or_intact(harness, path.name)
    finally:
        harness.close()


def _expect_error_or_intact(harness: FaultHarness, name: str) -> str:
    """Start the node and require a valid outcome: it exits and names the corrupt file, or its data is intact."""
    before = _read_data_files(harness.data_dir)
    error_line = harness.try_start()
    if error_line:
        require_mention(error_line, name)
        if "Nothing was changed" not in error_line:  # The store opened, and a read during startup hit the corruption.
            return EXITED_ON_READ
        if _read_data_files(harness.data_dir) != before:
            raise ViolationError(f"failed start modified the data directory: {error_line}")
        second_error_line = harness.try_start()
        if second_error_line != error_line:
            raise ViolationError(f"error changed between starts: {error_line!r}, then {second_error_line!r}")
        return OPEN_FAILED
    if harness.check_until_exit() and harness._is_running():
        if harness.report.violations:
            raise ViolationError("; ".join(harness.report.violations[:5]))
        try:
            harness.verify_recovery()
        except (ViolationError, RequestError) as error:
            if harness.report.violations or (harness._is_running() and not isinstance(error, RequestError)):
                raise
            # A compaction during the last load hit the corruption, and so did the restart.
            require_mention(harness.wait_for_error(), name)
            return EXITED_ON_READ
        return INTACT
    require_mention(harness.wait_for_error(), name)
    if harness.report.violations:
        raise ViolationError("; ".join(harness.report.violations[:5]))
    return EXITED_ON_READ


def _read_data_files(data_dir: Path) -> dict[str, bytes]:
    """Return the content of every data file, excluding RocksDB's info log and the files that opening rewrites."""
    skipped = ("LOG", "LOCK", "rocksdict-config", "lock")
    contents = {}
    for folder, _, names in os.walk(data_dir):
        for name in names:
            if not name.startswith(skipped):
                contents[name] = (Path(folder) / name).read_bytes()
    return contents
