"""Reading from RocksDB, and the latch that ends all reading and writing after a failure."""

from collections.abc import Iterator
from pathlib import Path
from typing import NoReturn

from rocksdict import Rdict, RdictIter, ReadOptions

from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.storage import io_errors
from durable_streams_cluster.storage.kv import Family
from durable_streams_cluster.storage.rocksdb.corruption import find_file


class RocksReader:
    """The reading half of ``RocksKv``. After any failure every call raises ``StorageError``."""

    def __init__(self, path: Path, families: tuple[Rdict, ...]) -> None:
        """``path`` is the data directory, for messages; ``families`` are in the order of ``Family``."""
        self._path = path
        self._families = families
        self._fault: str | None = None

    def get(self, family: Family, key: bytes) -> bytes | None:
        """The value of ``key``, or None; a read from disk holds up the whole process.

        Raises:
            CorruptData: the block that holds it is damaged.
            StorageError: the store failed or is closed.
        """
        if self._fault is not None:
            self._refuse()
        try:
            value: bytes | None = self._families[family].get(key)
        except Exception as error:
            raise self._fail("get", error) from error
        return value

    def first_key(self, family: Family, start: bytes, end: bytes) -> bytes | None:
        """The first key with ``start <= key < end``; holds up the process as ``get`` does, but copies no value.

        Measured with values of 16 MiB: 2 µs against 18 ms in a memtable, 1.7 ms against 2.6 in a table file, whose
        block is read either way. With values of 100 bytes it is 1 µs slower than ``get``.

        Raises:
            CorruptData: the block that holds it, or would, is damaged.
            StorageError: the store failed or is closed.
        """
        if self._fault is not None:
            self._refuse()
        if start >= end:
            return None
        try:  # This frame keeps ``end``.
            cursor = self._families[family].iter(_read_options(end))
            cursor.seek(start)
        except Exception as error:
            raise self._fail("seek", error) from error
        if cursor.valid():
            key: bytes = cursor.key()
            return key
        self._check_cursor(cursor, "seek")
        return None

    def scan(self, family: Family, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Pairs with ``start <= key < end`` in key order (or backwards), as of the moment of the call.

        The iterator keeps that view alive, and with it memtables and files: drop it when done. Its ``next`` may raise
        what ``get`` raises.

        Raises:
            StorageError: the store failed or is closed.
        """
        if self._fault is not None:
            self._refuse()
        if start >= end:
            return iter(())
        try:
            # Made here, not in the generator, whose body starts only at the first ``next``: the view is as of now.
            cursor = self._families[family].iter(_read_options(end))
            if reverse:
                cursor.seek_to_last()
            else:
                cursor.seek(start)
        except Exception as error:
            raise self._fail("scan", error) from error
        return self._backward(cursor, start, end) if reverse else self._forward(cursor, end)

    # RocksDB gets the address of the bytes of ``end``, and rocksdict does not keep them: a cursor that outlives them
    # compares with whatever comes to be there (measured: 50 wrong scans of 50). The frames of ``first_key`` and of
    # the generators keep them.
    # Cursors are walked by hand: RdictItems costs half as much, and takes a damaged block for the end of the range.

    def _forward(self, cursor: RdictIter, _end: bytes) -> Iterator[tuple[bytes, bytes]]:
        while cursor.valid():
            yield cursor.key(), cursor.value()
            cursor.next()
        self._check_cursor(cursor)

    def _backward(self, cursor: RdictIter, start: bytes, _end: bytes) -> Iterator[tuple[bytes, bytes]]:
        while cursor.valid():
            key = cursor.key()
            if key < start:
                return
            yield key, cursor.value()
            cursor.prev()
        self._check_cursor(cursor)

    def _check_cursor(self, cursor: RdictIter, call: str = "scan") -> None:
        try:
            cursor.status()
        except Exception as error:
            raise self._fail(call, error) from error

    def _fail(self, call: str, error: BaseException) -> StorageError:
        """Latch a failure, and give back what to raise."""
        file = None if io_errors.names_file(error) else find_file(self._path / "db", call, error)
        fault = io_errors.while_running(call, self._path, error, file)
        if self._fault is None:
            # Not the exception: its traceback would keep cursors alive, and they the database.
            self._fault = f"the store is unusable: {fault}"
        return fault

    def _refuse(self) -> NoReturn:
        raise StorageError(self._fault)


def _read_options(end: bytes) -> ReadOptions:
    """For a cursor that stops before ``end``, which the caller keeps as long as the cursor."""
    options = ReadOptions()
    # No lower bound: set_iterate_lower_bound sets the upper one (0.3.29).
    options.set_iterate_upper_bound(end)
    options.set_background_purge_on_iterator_cleanup(True)
    return options
