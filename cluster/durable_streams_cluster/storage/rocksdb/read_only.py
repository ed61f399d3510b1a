"""Read-only access to a store from another process than the node. Synced data is never modified.

``ReadOnlyStore`` needs a stopped node and a writable directory. Opening it takes the lock, rewrites
``rocksdict-config.json`` with the same content, may probe corrupt files in a temporary ``inspect`` directory, and
truncates unsynced bytes as a normal start would.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, Self

from rocksdict import DBRecoveryMode, Rdict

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
        _close(self._database, self._families)
        self._directory.close()


@contextlib.contextmanager
def peek_store(path: Path) -> Iterator[RocksReader]:
    """Yield an unverified view of the store in the data directory ``path``, without locking or writing to it.

    Raises:
        StorageError: The store cannot be read. This can be transient, because a running node deletes old files.
    """
    with TemporaryDirectory() as scratch_dir:
        try:
            for file in (path / "db").absolute().iterdir():
                if file.suffix != ".json" and not file.name.startswith("LO"):  # Opening may write these files.
                    Path(scratch_dir, file.name).symlink_to(file)
            database = _CONFIG.open(Path(scratch_dir), DBRecoveryMode.point_in_time(), read_only=True)
        except Exception as error:
            raise StorageError(
                f"cannot read the store in {path}: {error}. Next step: stop the node, and run durable-streams admin "
                "verify on the directory"
            ) from error
        families = tuple(database.get_column_family(FAMILY_NAMES[family]) for family in ColumnFamily)
        try:
            yield RocksReader(path, families)
        finally:
            _close(database, families)


def _close(database: Rdict, families: tuple[Rdict, ...]) -> None:
    for family in (*families, database):
        with contextlib.suppress(Exception):  # Closing attempts a flush, which fails in read-only mode.
            family.close()
