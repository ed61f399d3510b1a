"""Offline, read-only access to the store of a stopped node. Synced data is never modified.

The directory must still be writable. Opening it takes the lock, rewrites ``rocksdict-config.json`` with the same
content, may probe corrupt files in a temporary ``inspect`` directory, and truncates unsynced bytes as a normal start
would.
"""

import contextlib
from pathlib import Path
from typing import Final, Self

from rocksdict import Rdict

from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.storage import io_errors
from durable_streams_cluster.storage.data_dir import DataDir
from durable_streams_cluster.storage.kv import ColumnFamily
from durable_streams_cluster.storage.rocksdb.open import FAMILY_NAMES, RocksConfig, open_read_only
from durable_streams_cluster.storage.rocksdb.reader import RocksReader
from durable_streams_cluster.storage.rocksdb.wal_recovery import SyncedBatchFile

_CONFIG: Final = RocksConfig(cache_bytes=32 * MIB, flush_bytes=4 * MIB)


class ReadOnlyStore(RocksReader):
    """A ``KvView`` of a data directory, which stays locked until ``close`` is called."""

    def __init__(self, directory: DataDir, database: Rdict) -> None:
        families = tuple(database.get_column_family(FAMILY_NAMES[family]) for family in ColumnFamily)
        super().__init__(directory.path, families)
        self._directory = directory
        self._database = database

    @classmethod
    def open(cls, path: Path) -> Self:
        """Lock the data directory ``path`` and open its store.

        Raises:
            DataDirLocked: Another process holds the lock.
            CorruptData: Synced data is missing or corrupt, or the store was never used.
            StorageError: The directory cannot be accessed.
        """
        directory = DataDir.open(path)
        try:
            with contextlib.closing(SyncedBatchFile.open(directory.synced_batch, directory.db)) as synced_file:
                return cls(directory, open_read_only(directory.db, _CONFIG, synced_file.expected_seq))
        except OSError as error:
            directory.close()
            raise StorageError(f"cannot use the data directory {path}: {error}. {io_errors.ACCESS_ADVICE}") from error
        except BaseException:
            directory.close()
            raise

    def close(self) -> None:
        """Close the store and unlock the directory. This method is idempotent."""
        self._fault = self._fault or "the store is closed"
        for family in (*self._families, self._database):
            with contextlib.suppress(Exception):  # Closing attempts a flush, which fails in read-only mode.
                family.close()
        self._directory.close()
