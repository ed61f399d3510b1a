"""The key-value store interface: two column families of ordered keys, written in atomic batches.

``write`` makes a ``WriteBatch`` visible immediately. The batch is durable only after a ``sync`` that started after the
write. ``tests/cluster/storage/test_kv_contract.py`` checks this contract on both implementations.

See docs/design/storage.md#syncing.
"""

from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import NamedTuple, Protocol

import msgspec


class ColumnFamily(IntEnum):
    """The two column families. They share one WAL, so one sync covers both."""

    LOG = 0
    """Raft log entries, which are short-lived, and the hard state."""
    DATA = 1
    """The state machine: streams and their indexes."""


class Put(msgspec.Struct, frozen=True, gc=False):
    """An operation that sets ``key`` to ``value``."""

    family: ColumnFamily
    key: bytes
    value: bytes


class Delete(msgspec.Struct, frozen=True):
    """An operation that removes ``key`` if it exists."""

    family: ColumnFamily
    key: bytes


class DeleteRange(msgspec.Struct, frozen=True):
    """An operation that removes every key with ``start <= key < end``.

    A nonzero ``reclaim_bytes`` estimates the size of the deleted data and asks the store to reclaim its disk space soon
    (``Kv.reclaim``). The caller must then never write to or delete from that range again. Otherwise, compacting the
    range could make RocksDB flush a memtable, and therefore switch the WAL, on its own.
    """

    family: ColumnFamily
    start: bytes
    end: bytes
    reclaim_bytes: int = 0


class ReclaimHint(msgspec.Struct, frozen=True):
    """A request to reclaim the disk space of ``start <= key < end``, which this batch deletes key by key.

    As with a reclaimable ``DeleteRange``, the caller must never touch the range again.
    """

    family: ColumnFamily
    start: bytes
    end: bytes
    reclaim_bytes: int


Op = Put | Delete | DeleteRange | ReclaimHint


class WriteBatch:
    """Operations that are applied atomically and in order. The simulator and tests inspect ``ops`` directly."""

    __slots__ = ("ops", "scanned_bytes", "size")

    def __init__(self) -> None:
        self.ops: list[Op] = []
        self.size = 0
        """Total bytes of keys and values, used for admission control and to decide when to flush memtables."""
        self.scanned_bytes = 0
        """Approximate bytes that were read from the store to find the keys that this batch deletes."""

    def put(self, family: ColumnFamily, key: bytes, value: bytes) -> None:
        """Add a put."""
        self.ops.append(Put(family, key, value))
        self.size += len(key) + len(value)

    def delete(self, family: ColumnFamily, key: bytes) -> None:
        """Add a deletion."""
        self.ops.append(Delete(family, key))
        self.size += len(key)

    def delete_range(self, family: ColumnFamily, start: bytes, end: bytes, reclaim_bytes: int = 0) -> None:
        """Add the deletion of ``start <= key < end``. See ``DeleteRange`` for the meaning of ``reclaim_bytes``."""
        self.ops.append(DeleteRange(family, start, end, reclaim_bytes))
        self.size += len(start) + len(end)

    def add_reclaim_hint(self, family: ColumnFamily, start: bytes, end: bytes, reclaim_bytes: int) -> None:
        """Add a ``ReclaimHint`` for the range ``start <= key < end``, which this batch deletes key by key."""
        self.ops.append(ReclaimHint(family, start, end, reclaim_bytes))
        self.size += len(start) + len(end)

    def __bool__(self) -> bool:
        return bool(self.ops)


class KvView(Protocol):
    """The read-only interface of a store."""

    def get(self, family: ColumnFamily, key: bytes) -> bytes | None:
        """Return the value of ``key``, or None if it does not exist."""
        ...

    def first_key(self, family: ColumnFamily, start: bytes, end: bytes) -> bytes | None:
        """Return the first key with ``start <= key < end``, or None. Its value may be read but is not copied."""
        ...

    def scan(
        self, family: ColumnFamily, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the pairs with ``start <= key < end`` in key order, or in reverse order.

        The iterator reads a snapshot taken at the time of the call and pins its data, so release it when done.
        """
        ...


class SpaceReport(NamedTuple):
    """The disk space of a store."""

    free_bytes: int
    total_bytes: int
    """The size of the file system."""
    reserve_bytes: int
    """The free space required to accept writes that consume disk space."""
    memtable_bytes: int
    """Data in memtables. It needs disk space when it is flushed, and again when it is compacted."""
    memtable_allowance_bytes: int
    """The amount of memtable data that ``reserve_bytes`` already allows for."""


class WriteStalled(Exception):
    """A write stall: the store rejected the entire batch, and the caller should retry later."""


class BallastTooSmall(WriteStalled):
    """The ballast file must grow before the store accepts this batch. The caller should call ``sync`` and retry."""


class Kv(KvView, Protocol):
    """A key-value store. Methods run on the event loop thread unless their documentation names another thread."""

    def write(self, batch: WriteBatch) -> None:
        """Apply ``batch`` atomically. It is visible immediately but not yet durable.

        Every successful call is assigned the next batch sequence number, even if the batch is empty.

        Raises:
            WriteStalled: Nothing was written and no sequence number was used. The same batch can be retried.
                After ``BallastTooSmall``, the retry succeeds only once ``sync`` has run.
            StorageError: The outcome is unknown and the store is unusable. The process must exit.
        """
        ...

    def is_cached(self, family: ColumnFamily, key: bytes) -> bool:
        """Return whether ``get`` would find the key, or find that it is missing, without reading from disk."""
        ...

    def load(self, family: ColumnFamily, keys: Sequence[bytes]) -> None:
        """Bring what ``get`` needs for these keys into the cache. Blocks, so it runs on one of several threads.

        The call must end before ``close`` is called. It ignores errors, which the following read reports.
        """
        ...

    def sync(self) -> int:
        """Make every completed ``write`` durable. Blocks, so it runs on the disk thread, one call at a time.

        The call is cheap if there is nothing to sync. Call it once more after a second without writes, so that the
        store persists the last synced sequence number, which the next open verifies.

        Returns:
            The sequence number of the last durable batch. Numbers start at 1 and continue across restarts, so the first
            call after opening returns the recovered number.

        Raises:
            StorageError: The durable state is unknown. The error is fatal and must not be retried.
        """
        ...

    def fsync_latency_ms(self) -> int:
        """Return the duration of the last fsync of only a few bytes, or 0 if there was none."""
        ...

    def flush_due(self) -> bool:
        """Return whether the driver should pause writes and call ``flush``."""
        ...

    def flush(self) -> None:
        """Start flushing the memtables. Runs on the disk thread.

        The caller must pause writes from before its last ``sync`` until this method returns. A
        concurrent ``write`` raises ``WriteStalled``. The call blocks for a few milliseconds, or longer if earlier
        flushes are still in progress.

        Raises:
            StorageError: The flush failed. The error is fatal.

        See docs/design/storage.md#wal-switches.
        """
        ...

    def check_health(self) -> SpaceReport | None:
        """Check for background errors and measure free disk space. Runs on the disk thread about once per second.

        Returns:
            The disk space, or None if the store does not track it.

        Raises:
            StorageError: The check or a background job failed. The error is fatal.
        """
        ...

    def reclaim_due(self) -> bool:
        """Return whether enough deleted data is still on disk to make ``reclaim`` worthwhile."""
        ...

    def reclaim(self) -> None:
        """Reclaim the disk space of deleted ranges. Blocks until the overlapping SST files are compacted.

        Runs on its own thread, concurrently with ``write``, ``sync`` and ``flush``. ``close`` cancels it.

        Raises:
            StorageError: The compaction failed. The error is fatal.
        """
        ...

    def close(self) -> None:
        """Sync, then close the store and unlock its directory. This method is idempotent.

        Raises:
            StorageError: The final sync failed. The store is closed nevertheless.
        """
        ...
