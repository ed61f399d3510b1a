"""Erasure of deleted keys and values from all of RocksDB's files.

A manual compaction of live keys would let RocksDB switch the WAL on its own, and would ignore a full disk. This module
therefore only steers the automatic compactions, and reads their result from the list of live files.

See docs/design/storage.md#erasure.
"""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from rocksdict import Rdict

from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.storage.data_dir import DataDir
from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch
from durable_streams_cluster.storage.rocksdb.corruption import list_wals
from durable_streams_cluster.storage.rocksdb.lsm_levels import level_sizes, set_option
from durable_streams_cluster.storage.rocksdb.open import MAX_MANIFEST_BYTES
from durable_streams_cluster.storage.rocksdb.wal_recovery import read_current

_TABLE_PATTERN: Final = re.compile(r"^ \d+:\d+\[(\d+) \.\. (\d+)\]", re.MULTILINE)
"""Matches an SST file in ``rocksdb.sstables``, and captures its lowest and highest RocksDB sequence number."""
_BLOB_PATTERN: Final = re.compile(r"blob_file_number: (\d+) .* garbage_blob_count: (\d+)")
_TTL_FRACTION: Final = 0.9
"""The ``ttl`` as a fraction of the erasure's age. It is below 1 so that files expire even if the clock was set back."""
_BACKOFF_DIVISOR: Final = 8
"""The pause between checks is the erasure's age divided by this number. Listing the files holds the GIL."""


class FileErasure:
    """One pass that erases everything that was deleted or overwritten before it started.

    The store calls ``advance`` on the disk thread. Any thread can read the attributes.

    Attributes:
        progress: The current step, for the operator. It is empty once the pass is complete.
        batch_to_flush: A batch that the store must write and flush, before it resets this attribute to None. Even an
            empty batch writes to every memtable, and RocksDB would skip the flush of an empty memtable.
        needs_blob_gc: Whether the store must run blob garbage collection, however little garbage there is.
    """

    def __init__(self, directory: DataDir, database: Rdict, families: tuple[Rdict, ...], clock: Clock) -> None:
        self.progress = "starting"
        self.batch_to_flush: WriteBatch | None = None
        self.needs_blob_gc = False
        self._directory = directory
        self._database = database
        self._families = families
        self._clock = clock
        self._started_ms = clock.monotonic_ms()
        self._steps = self._run()

    def advance(self) -> None:
        """Continue until the pass has to wait. RocksDB errors and ``OSError`` propagate."""
        self.progress = next(self._steps, "")

    def _run(self) -> Iterator[str]:
        sequence = self._database.latest_sequence_number()
        yield from self._flush(WriteBatch(), "flushing memtables")
        yield from self._compact_tables(sequence)
        yield from self._collect_blobs()
        yield from self._replace_manifest()
        yield from self._await_removal()

    def _flush(self, batch: WriteBatch, progress: str) -> Iterator[str]:
        wal_files = list_wals(self._directory.db)
        self.batch_to_flush = batch
        while self.batch_to_flush is not None or any(file.exists() for file in wal_files):
            yield progress

    def _compact_tables(self, sequence: int) -> Iterator[str]:
        """Merge all writes up to ``sequence`` into the bottom of the LSM tree, where deletions take effect.

        RocksDB then sets their sequence numbers to 0. A file with no higher number has no tombstone or shadowed value.
        """
        while remaining := sum(
            int(lowest) <= sequence and int(highest) > 0 for lowest, highest in self._list(_TABLE_PATTERN)
        ):
            # RocksDB moves data that is older than ``ttl`` down to the last level. The value grows with the erasure's
            # age, because otherwise every later flush would follow that data through all levels.
            self._set_ttl(max(1, int(_TTL_FRACTION * (self._age_ms() / 1000 - 1))))
            # A file that overlaps no other is moved down unchanged. Releasing a snapshot has RocksDB rewrite it.
            self._database.snapshot()
            if any(list(level_sizes(family)) == [0] for family in self._families):
                # RocksDB ignores ``ttl`` while level 0 is the only level, so add files until it compacts them.
                self.batch_to_flush = WriteBatch()
            yield from self._pause(f"compacting tables ({remaining} left)")
        self._set_ttl(0)

    def _collect_blobs(self) -> Iterator[str]:
        """Collect blob files, oldest first, up to the newest one that has garbage now."""
        newest = max((int(number) for number, garbage in self._list(_BLOB_PATTERN) if int(garbage)), default=0)
        while remaining := sum(int(number) <= newest for number, _ in self._list(_BLOB_PATTERN)):
            self.needs_blob_gc = True
            yield from self._pause(f"rewriting blob files ({remaining} left)")
        self.needs_blob_gc = False

    def _replace_manifest(self) -> Iterator[str]:
        """Make RocksDB replace the MANIFEST, which has the first and last key of every file that it ever listed.

        RocksDB does that only at a size limit, so flush a file whose first key is a tombstone of that size. A tiny
        limit would be simpler, but pausing compactions would then need a new file, and fail on a full disk.
        """
        progress = "replacing the MANIFEST"
        padding = bytes(MAX_MANIFEST_BYTES)
        batch = WriteBatch()
        batch.delete(ColumnFamily.LOG, padding)
        yield from self._flush(batch, progress)
        # Every new MANIFEST is too large until level 0 has enough files for a compaction, which drops the tombstone.
        while any(info["start_key"] == padding for info in self._database.live_files()):
            self.batch_to_flush = WriteBatch()
            yield progress
        yield from self._flush(WriteBatch(), progress)

    def _await_removal(self) -> Iterator[str]:
        """Wait for the removal of obsolete files, which an iterator or the hard links of a checkpoint can delay."""
        files = {file for pattern in ("*.sst", "*.blob", "MANIFEST-*") for file in self._directory.db.glob(pattern)}
        files.add(self._directory.checkpoint)
        # Check for live files every time, because the output of a running compaction is not live yet.
        while files := {file for file in files - self._live_files() if file.exists()}:
            yield from self._pause("waiting for a backup, snapshot or compaction to release files")

    def _live_files(self) -> set[Path]:
        path = self._directory.db
        tables = {path / info["name"].lstrip("/") for info in self._database.live_files()}
        blobs = {path / f"{int(number):06}.blob" for number, _ in self._list(_BLOB_PATTERN)}
        return {*tables, *blobs, read_current(path)}

    def _list(self, pattern: re.Pattern[str]) -> list[tuple[str, str]]:
        return pattern.findall("".join(str(family.property_value("rocksdb.sstables")) for family in self._families))

    def _set_ttl(self, ttl_s: int) -> None:
        for family in self._families:
            set_option(family, "ttl", str(ttl_s))

    def _pause(self, progress: str) -> Iterator[str]:
        until_ms = self._age_ms() + self._age_ms() // _BACKOFF_DIVISOR
        while self._age_ms() <= until_ms:
            yield progress

    def _age_ms(self) -> int:
        return self._clock.monotonic_ms() - self._started_ms
