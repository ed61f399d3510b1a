"""Reads from RocksDB, and the latch that rejects all reads and writes after a failure."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NoReturn, cast

from rocksdict import Rdict, RdictIter, ReadOptions

from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.storage import io_errors
from durable_streams_cluster.storage.kv import ColumnFamily
from durable_streams_cluster.storage.rocksdb.corruption import find_failed_file


class RocksReader:
    """The read side of ``RocksKv``. After any failure, every call raises ``StorageError``."""

    def __init__(self, path: Path, families: tuple[Rdict, ...]) -> None:
        """Initialize the reader.

        Args:
            path: The data directory, for error messages.
            families: The column families, in the order of ``ColumnFamily``.
        """
        self._path = path
        self._families = families
        self._fault: str | None = None

    def get(self, family: ColumnFamily, key: bytes) -> bytes | None:
        """Return the value of ``key``, or None. A read from disk holds the GIL and blocks the entire process.

        Raises:
            CorruptData: The block that holds the key is corrupt.
            StorageError: The store has failed or is closed.
        """
        if self._fault is not None:
            self._raise_fault()
        try:
            value: bytes | None = self._families[family].get(key)
        except Exception as error:
            raise self._record_fault("get", error) from error
        return value

    def is_cached(self, family: ColumnFamily, key: bytes) -> bool:
        """Return whether ``get`` would need only the memtables and the block cache. An empty value never counts.

        Raises:
            StorageError: The store has failed or is closed.
        """
        if self._fault is not None:
            self._raise_fault()
        # rocksdict 0.3.29 leaks 32 bytes whenever it fetches the value of a missing key, so check without it first.
        if not self._families[family].key_may_exist(key):
            return True
        # If RocksDB would have to read a file, it answers that the key may exist. The value is then None for a missing
        # data block, but empty for a missing index block.
        may_exist, value = cast("tuple[bool, bytes | None]", self._families[family].key_may_exist(key, True))
        return bool(value) or not may_exist

    def load(self, family: ColumnFamily, keys: Sequence[bytes]) -> None:
        """Read the blocks of these keys into the block cache. Only the list form of ``get`` releases the GIL."""
        if self._fault is None:
            with suppress(Exception):
                self._families[family].get(list(keys))

    def first_key(self, family: ColumnFamily, start: bytes, end: bytes) -> bytes | None:
        """Return the first key with ``start <= key < end``, or None. Blocks like ``get`` but does not copy the value.

        With 16 MiB values, this takes 2 µs instead of 18 ms in a memtable, and 1.7 ms instead of 2.6 ms in an SST file,
        where the block must be read either way. With 100-byte values, it is 1 µs slower than ``get``.

        Raises:
            CorruptData: The block that covers the range is corrupt.
            StorageError: The store has failed or is closed.
        """
        if self._fault is not None:
            self._raise_fault()
        if start >= end:
            return None
        try:  # This frame keeps ``end`` alive.
            cursor = self._families[family].iter(_read_options(end))
            cursor.seek(start)
        except Exception as error:
            raise self._record_fault("seek", error) from error
        if cursor.valid():
            key: bytes = cursor.key()
            return key
        self._check_cursor(cursor, "seek")
        return None

    def scan(
        self, family: ColumnFamily, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the pairs with ``start <= key < end`` in key order, or in reverse order.

        The iterator reads a snapshot taken at the time of the call. It pins memtables and SST files, so release it when
        done. Advancing it can raise the same errors as ``get``.

        Raises:
            StorageError: The store has failed or is closed.
        """
        if self._fault is not None:
            self._raise_fault()
        if start >= end:
            return iter(())
        try:
            # Create the cursor here to take the snapshot now. A generator would not run until the first ``next``.
            cursor = self._families[family].iter(_read_options(end))
            if reverse:
                cursor.seek_to_last()
            else:
                cursor.seek(start)
        except Exception as error:
            raise self._record_fault("scan", error) from error
        return self._iter_backward(cursor, start, end) if reverse else self._iter_forward(cursor, end)

    # RocksDB keeps a pointer to the bytes of ``end``, but rocksdict holds no reference to them. A cursor that outlives
    # them compares keys with freed memory (measured: 50 of 50 scans were wrong). The frames of ``first_key`` and of the
    # generators below keep ``end`` alive.
    #
    # Cursors are advanced manually. RdictItems is twice as fast but mistakes a corrupt block for the end of the range.

    def _iter_forward(self, cursor: RdictIter, _end: bytes) -> Iterator[tuple[bytes, bytes]]:
        while cursor.valid():
            yield cursor.key(), cursor.value()
            cursor.next()
        self._check_cursor(cursor)

    def _iter_backward(self, cursor: RdictIter, start: bytes, _end: bytes) -> Iterator[tuple[bytes, bytes]]:
        while cursor.valid():
            key = cursor.key()
            if key < start:
                return
            yield key, cursor.value()
            cursor.prev()
        self._check_cursor(cursor)

    def _check_cursor(self, cursor: RdictIter, operation: str = "scan") -> None:
        try:
            cursor.status()
        except Exception as error:
            raise self._record_fault(operation, error) from error

    def _record_fault(self, operation: str, error: BaseException) -> StorageError:
        """Latch a failure and return the exception to raise."""
        file = None if io_errors.names_file(error) else find_failed_file(self._path / "db", operation, error)
        fault = io_errors.to_storage_error(operation, self._path, error, file)
        if self._fault is None:
            # Keep only the text. The exception's traceback would keep cursors, and so the database, alive.
            self._fault = f"the store is unusable: {fault}"
        return fault

    def _raise_fault(self) -> NoReturn:
        raise StorageError(self._fault)


def _read_options(end: bytes) -> ReadOptions:
    """Return options for a cursor that stops before ``end``. The caller must keep ``end`` alive while in use."""
    options = ReadOptions()
    # Do not set a lower bound: in rocksdict 0.3.29, set_iterate_lower_bound sets the upper bound instead.
    options.set_iterate_upper_bound(end)
    options.set_background_purge_on_iterator_cleanup(True)
    return options
