"""Corruption of a killed node's files. The node must keep all synced data, or exit and name the corrupt file."""

import asyncio
import itertools
import os
import random
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tests.robustness.crash.wire import BrokenError
from tests.robustness.disk_faults.harness import NEVER, ContradictionError, FaultServer, Life, mentions
from tests.robustness.power_loss.journal import Model, Snapshot, settle
from tests.robustness.power_loss.shim import Kind, Rule

PAGE: Final = 4096

INTACT = "opened; no acknowledged write lost"
CUT = "opened; only unsynced bytes lost; later appends are readable"
REFUSED = "failed to open, exit 1; names the file and the next step"
TOLD = "opened; exit 1 on reading the corrupt data; names the file and the next step"

Damage = Callable[[bytearray, int, random.Random], None]
"""A function that corrupts a file's content from the given byte offset on."""


# ------------------------------------------------------------------------------------------------------- unsynced data


def torn(content: bytearray, start: int, chance: random.Random) -> None:
    """Truncate the file somewhere in the unsynced data."""
    del content[chance.randint(start, len(content) - 1) :]


def zeros(content: bytearray, start: int, chance: random.Random) -> None:
    """Zero random pages, as if they had never been written back. Later pages may be intact."""
    for first, last in _some(_pages(content, start), chance):
        content[first:last] = bytes(last - first)


def garbage(content: bytearray, start: int, chance: random.Random) -> None:
    """Fill random pages with random bytes, as if they held stale data of another file."""
    for first, last in _some(_pages(content, start), chance):
        content[first:last] = chance.randbytes(last - first)


def reordered(content: bytearray, start: int, chance: random.Random) -> None:
    """Shuffle the pages. If there is only one, swap its halves."""
    pages = _pages(content, start)
    if len(pages) == 1:
        first, last = pages[0]
        half = (first + last) // 2
        content[first:last] = content[half:last] + content[first:half]
        return
    whole = [page for page in pages if page[1] - page[0] == PAGE] or pages
    parts = [bytes(content[first:last]) for first, last in whole]
    order = parts[:]
    while order == parts and len(set(parts)) > 1:
        chance.shuffle(order)
    at = whole[0][0]
    content[at : whole[-1][1]] = b"".join(order)


def _pages(content: bytearray, start: int) -> list[tuple[int, int]]:
    """Return the byte ranges of the pages from ``start`` on. The first range may be a partial page."""
    edges = [start, *range((start // PAGE + 1) * PAGE, len(content), PAGE), len(content)]
    return list(itertools.pairwise(edges))


def _some(pages: list[tuple[int, int]], chance: random.Random) -> list[tuple[int, int]]:
    return sorted(chance.sample(pages, chance.randint(1, len(pages))))


def unsynced(folder: Path, seed: str, damage: Damage) -> str:
    """Kill the node during an fsync, corrupt the unsynced tail of the WAL, and restart it."""
    server = FaultServer(folder, journal=True, flush_bytes=2 << 20)
    life = Life(server, server.data, seed)
    before = Snapshot.take(server.shim.root)
    try:
        life.begin()
        server.shim.rule(Rule({Kind.SYNC}, "data/db/*.log", delay_ms=life.chance.uniform(20, 60)))
        life.load(life.chance.randint(20, 400), server.kill)
        server.shim.clear()
        wal, synced = _newest_wal(server, before)
        content = bytearray(wal.read_bytes())
        unsynced_bytes = len(content) - synced
        if unsynced_bytes:
            damage(content, synced, life.chance)
            wal.write_bytes(content)
        _forget_journal(server)
        life.begin()
        life.go_on()
    finally:
        life.end()
    return CUT if unsynced_bytes else INTACT


def _newest_wal(server: FaultServer, before: Snapshot) -> tuple[Path, int]:
    """Return the newest WAL file and the number of its bytes that were synced according to the journal."""
    shim = server.shim
    assert shim.journal is not None
    settle(shim.journal, shim.root)
    model = Model(before, shim.journal, shim.root, shim.graveyard)
    wal = max((server.data / "db").glob("*.log"), key=lambda path: int(path.stem))
    file = model.files[wal.stat().st_ino]
    return wal, max((change.after for change in file.changes if change.synced), default=0)


def _forget_journal(server: FaultServer) -> None:
    """Stop journaling for later starts, which do not need it."""
    server.shim.journal = None


# --------------------------------------------------------------------------------------------------------- synced data


def older_wal(folder: Path, seed: str) -> str:
    """Delay a memtable flush so that two WAL files are live, then kill the node and truncate the older one."""
    server = FaultServer(folder, flush_bytes=256 << 10)
    life = Life(server, server.data, seed)
    try:
        life.begin()
        slow = server.shim.rule(Rule({Kind.SYNC}, "data/db/*.sst", delay_ms=20_000, skip=life.chance.randint(0, 9)))

        async def moment() -> None:
            """Kill the node once a flush hangs and the next WAL has data."""
            while True:
                await asyncio.sleep(0.01)
                if server.shim.counts(slow)[1] and len(_live(server)) > 1:
                    server.kill()
                    return

        life.load(NEVER, None, moment)
        server.shim.clear()
        wal = life.chance.choice(_live(server)[:-1])
        with wal.open("r+b") as file:
            file.truncate(life.chance.randrange(wal.stat().st_size))
        return _refused_or_intact(life, wal.name)
    finally:
        life.end()


def _live(server: FaultServer) -> list[Path]:
    found = sorted((server.data / "db").glob("*.log"), key=lambda wal: int(wal.stem))
    return [wal for wal in found if wal.stat().st_size]


def flipped(folder: Path, seed: str, pattern: str) -> str:
    """Flip one random bit in a random file that matches ``pattern``, and restart. All data had been synced."""
    server = FaultServer(folder, flush_bytes=64 << 10)
    life = Life(server, server.data, seed)
    try:
        life.begin()
        life.load(life.chance.randint(200, 800))
        if life.chance.random() < 0.5:  # Also cover an SST file written by recovery, and an idle WAL.
            server.kill()
            life.begin()
            life.load(life.chance.randint(20, 200))
        server.kill()
        files = [each for each in sorted(server.data.glob(pattern)) if each.stat().st_size]
        if not files:
            raise ContradictionError(f"the load created no file that matches {pattern}")
        path = life.chance.choice(files)
        content = bytearray(path.read_bytes())
        at = life.chance.randrange(len(content))
        content[at] ^= 1 << life.chance.randrange(8)
        path.write_bytes(content)
        return _refused_or_intact(life, path.name)
    finally:
        life.end()


def _refused_or_intact(life: Life, name: str) -> str:
    """Start the node and require a valid outcome: it exits and names the corrupt file, or its data is intact."""
    before = _contents(life.data)
    words = life.launch()
    if words:
        mentions(words, name)
        if "Nothing was changed" not in words:  # The store opened, and a read during startup hit the corruption.
            return TOLD
        if _contents(life.data) != before:
            raise ContradictionError(f"failed start modified the data directory: {words}")
        again = life.launch()
        if again != words:
            raise ContradictionError(f"error changed between starts: {words!r}, then {again!r}")
        return REFUSED
    if life.check_until_it_ends() and life._running():
        if life.report.wrong:
            raise ContradictionError("; ".join(life.report.wrong[:5]))
        try:
            life.go_on()
        except (ContradictionError, BrokenError) as error:
            if life.report.wrong or (life._running() and not isinstance(error, BrokenError)):
                raise
            # A compaction during the last load hit the corruption, and so did the restart.
            mentions(life.last_words(), name)
            return TOLD
        return INTACT
    mentions(life.last_words(), name)
    if life.report.wrong:
        raise ContradictionError("; ".join(life.report.wrong[:5]))
    return TOLD


def _contents(data: Path) -> dict[str, bytes]:
    """Return the content of every data file, excluding RocksDB's info log and the files that opening rewrites."""
    skipped = ("LOG", "LOCK", "rocksdict-config", "lock")
    found = {}
    for folder, _, names in os.walk(data):
        for each in names:
            if not each.startswith(skipped):
                found[each] = (Path(folder) / each).read_bytes()
    return found
