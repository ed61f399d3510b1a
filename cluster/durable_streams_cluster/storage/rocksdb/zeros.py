"""Zeros ahead of what RocksDB writes into its write-ahead log, which make small syncs twice as fast.

A sync of a file that grew has to store its new length and blocks, too; of one that is overwritten, only the bytes.
Three processes that sync 5 kB at a time on ext4 wait 0.50 ms for the first and 0.24 ms for the second, and 0.39 ms with
``fallocate``, whose blocks are still to be marked as written. PostgreSQL does the same (``wal_init_zero``).

RocksDB writes at a position of its own, not at the end of the file, and reads zeros as room that was never used. They
are only ever appended, between two of its writes: however wrong the count here, nothing is overwritten.
"""

import os
from pathlib import Path
from typing import Final

from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.storage.data_dir import named
from durable_streams_cluster.storage.rocksdb.corruption import wals
from durable_streams_cluster.storage.rocksdb.wal_recovery import BLOCK, HEADER

STEP: Final = 256 * KIB
"""Bytes at a time, at most; and what fills the last block."""
SMALL: Final = 32 * KIB
"""Where a sync is of more bytes on average, there are none: all would go to the disk twice, to spare a few waits."""


class Zeros:
    """Of one store; whoever calls sees to it that RocksDB does not write meanwhile."""

    def __init__(self, database: Path, flush_bytes: int) -> None:
        """A file in ``database`` is followed by the next after about ``flush_bytes``."""
        self._database = database
        self._step = min(STEP, (flush_bytes // 4 // BLOCK or 1) * BLOCK)
        self._wal: Path | None = None
        self._written = self._syncs = 0
        """Bytes since the last step, and the count of syncs then."""

    def switch(self) -> None:
        """What comes next may go into another file."""
        self._wal = None

    def wrote(self, size: int, syncs: int) -> None:
        """RocksDB wrote a record of ``size`` bytes, when the store had been synced so often.

        Raises:
            OSError: the file takes no byte more; fatal, as it is when RocksDB finds that.

        """
        self._written += HEADER + size
        if self._written < self._step:
            return
        if self._written <= SMALL * (syncs - self._syncs):
            self._append()
        self._written, self._syncs = 0, syncs

    def _append(self) -> None:
        try:
            self._wal = self._wal or wals(self._database)[-1]
            handle = os.open(self._wal, os.O_WRONLY | os.O_APPEND)
        except OSError:
            return  # No descriptor is left, perhaps: RocksDB has its own, and does without.
        try:
            with named(self._wal):
                # To the end of a block: one to six bytes behind the last record would be a torn header for RocksDB.
                os.write(handle, bytes(self._step + -os.fstat(handle).st_size % BLOCK))
        finally:
            os.close(handle)
