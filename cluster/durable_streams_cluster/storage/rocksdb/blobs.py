"""Blob files, which keep large values out of compactions: their options, garbage collection and startup check.

A flush writes each large value to a blob file and only a reference to the SST file, so compactions move references
instead of values. Compacting a deleted range (``reclaim``) drops its references, and RocksDB removes a blob file once
nothing refers to it. A file that also holds live values is freed by garbage collection, which rewrites those values.

See docs/design/storage.md#large-records.
"""

import re
from pathlib import Path
from typing import Final

from rocksdict import DBCompressionType, Options, Rdict

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.storage.rocksdb.lsm_levels import set_option
from durable_streams_cluster.storage.rocksdb.reclaim import MIN_DEAD_RATIO
from durable_streams_cluster.storage.rocksdb.wal_recovery import RECOVERY_ADVICE

MIN_BLOB_BYTES: Final = 128 * KIB
"""The size from which a value goes to a blob file.

Each blob is a separate, uncached read. With 16 KiB blobs, a full scan took twice as long as without blob files.
"""
GC_WINDOW_FILES: Final = 4
"""The maximum number of blob files that are rewritten at a time, which bounds the extra disk space."""
_GC_STOP_DIVISOR: Final = 4
"""Garbage collection stops at the threshold that starts it, divided by this number."""

_FRAMING_BYTES: Final = 30 + 32
"""The size of the header and the footer of a blob file."""
_LISTED_FILE_PATTERN: Final = re.compile(r"blob_file_number: (\d+) total_blob_count: \d+ total_blob_bytes: (\d+)")


def enable_blob_files(options: Options, file_bytes: int) -> None:
    """Store large values in blob files of about ``file_bytes``. Garbage collection is off until it is needed."""
    options.set_enable_blob_files(True)
    options.set_min_blob_size(MIN_BLOB_BYTES)
    options.set_blob_file_size(file_bytes)
    options.set_blob_compression_type(DBCompressionType.zstd())  # No later compaction would compress them further.
    options.set_enable_blob_gc(True)
    options.set_blob_gc_age_cutoff(0.0)
    # RocksDB collects files oldest first. With a higher threshold, an old file without garbage would block the rest.
    options.set_blob_gc_force_threshold(0.0)


def verify_blob_files(data: Rdict, path: Path) -> None:
    """Verify that every blob file of a column family exists with its full size. RocksDB checks only SST files.

    Raises:
        CorruptData: A file is missing or has the wrong size.
        OSError: A file cannot be accessed.
    """
    for number, blob_bytes in _LISTED_FILE_PATTERN.findall(str(data.property_value("rocksdb.sstables"))):
        file = path / f"{int(number):06}.blob"
        expected = int(blob_bytes) + _FRAMING_BYTES
        if not file.exists():
            raise CorruptData(f"{file} is missing. {RECOVERY_ADVICE}")
        if (size := file.stat().st_size) != expected:
            raise CorruptData(f"{file} is corrupt: it has {size} bytes, expected {expected}. {RECOVERY_ADVICE}")


class BlobCollector:
    """The controller of RocksDB's blob garbage collection in one column family. It runs on the disk thread.

    While it is on, RocksDB's background compactions continuously move the live values of the oldest files to new
    files. If it were always on, every value would be rewritten over and over.
    """

    def __init__(self, data: Rdict, file_bytes: int) -> None:
        self._data = data
        self._window_bytes = GC_WINDOW_FILES * file_bytes
        self._age_cutoff = 0.0
        """The fraction of the blob files, oldest first, that is being collected. 0 means that collection is off."""

    def required_bytes(self, *, is_urgent: bool, is_forced: bool) -> int:
        """Return the free disk space that garbage collection needs, or 0 if there is too little garbage to run it.

        Args:
            is_urgent: Whether the disk is nearly full. If so, a few files' worth of garbage justifies a collection,
                however large the store is.
            is_forced: Whether any garbage justifies a collection.
        """
        blob_bytes = self._property("live-blob-file-size")
        threshold = MIN_DEAD_RATIO * (blob_bytes + self._property("live-sst-files-size"))
        if is_urgent:
            threshold = min(threshold, self._window_bytes)
        if self._age_cutoff:
            threshold /= _GC_STOP_DIVISOR
        garbage_bytes = self._property("live-blob-file-garbage-size")
        return (
            min(self._window_bytes, blob_bytes - garbage_bytes)
            if garbage_bytes > (0 if is_forced else threshold)
            else 0
        )

    def set_enabled(self, *, enabled: bool) -> None:
        """Start, continue or stop garbage collection. Call this periodically, because the number of files changes."""
        age_cutoff = float(enabled)
        # Use powers of two, so that the option rarely changes. Each change writes and syncs an OPTIONS file.
        while age_cutoff * self._property("num-blob-files") > GC_WINDOW_FILES:
            age_cutoff /= 2
        if age_cutoff != self._age_cutoff:
            set_option(self._data, "blob_garbage_collection_age_cutoff", str(age_cutoff))
            self._age_cutoff = age_cutoff

    def _property(self, name: str) -> int:
        return self._data.property_int_value(f"rocksdb.{name}") or 0
