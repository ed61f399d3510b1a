"""A pure-Python, non-durable ``Kv`` for ``--in-memory`` nodes and unit tests."""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from typing import Final

from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.storage.kv import ColumnFamily, Delete, DeleteRange, Put, WriteBatch

_MAX_BLOCK_KEYS: Final = 512
"""Maximum keys per block. This bounds the work of an insertion and of the copy-on-write after a scan."""


class _Block:
    """A sorted run of keys and their values. ``version`` shows whether a scan may still be reading the block."""

    __slots__ = ("keys", "values", "version")

    def __init__(self, keys: list[bytes], values: list[bytes], version: int) -> None:
        self.keys = keys
        self.values = values
        self.version = version


class _Table:
    """One column family: a sorted list of blocks, indexed by the last key of each block.

    With a million keys, a single sorted list would move megabytes per insertion, and a scan would have to copy its
    entire range to get a stable view. Blocks are copied on write instead, and only if a scan may have seen them. Every
    scan increments ``version``, and a block with a lower value is replaced rather than modified.
    """

    __slots__ = ("blocks", "last_keys", "version")

    def __init__(self) -> None:
        self.version = 0
        self.blocks: list[_Block] = []
        self.last_keys: list[bytes] = []

    def get(self, key: bytes) -> bytes | None:
        block_index = bisect_left(self.last_keys, key)
        if block_index == len(self.last_keys):
            return None
        block = self.blocks[block_index]
        key_index = bisect_left(block.keys, key)
        return block.values[key_index] if block.keys[key_index] == key else None

    def put(self, key: bytes, value: bytes) -> None:
        block_index = bisect_left(self.last_keys, key)
        if block_index == len(self.last_keys):
            self._append(key, value)
            return
        block = self._writable_block(block_index)
        key_index = bisect_left(block.keys, key)
        if block.keys[key_index] == key:
            block.values[key_index] = value
            return
        block.keys.insert(key_index, key)
        block.values.insert(key_index, value)
        if len(block.keys) > _MAX_BLOCK_KEYS:
            self._split(block_index, block)

    def delete(self, key: bytes) -> None:
        block_index = bisect_left(self.last_keys, key)
        if block_index == len(self.last_keys):
            return
        key_index = bisect_left(self.blocks[block_index].keys, key)
        if self.blocks[block_index].keys[key_index] == key:
            self._remove_slice(block_index, key_index, key_index + 1)

    def delete_range(self, start: bytes, end: bytes) -> None:
        if start >= end:
            return
        first = bisect_left(self.last_keys, start)
        if first == len(self.last_keys):
            return
        last = bisect_left(self.last_keys, end)
        if last < len(self.last_keys):
            key_index = bisect_left(self.blocks[last].keys, end)
            if first == last:
                self._remove_slice(first, bisect_left(self.blocks[first].keys, start), key_index)
                return
            self._remove_slice(last, 0, key_index)
        # The range covers all blocks between the first and the last, and the first block from ``start`` onward.
        key_index = bisect_left(self.blocks[first].keys, start)
        del self.blocks[first + 1 : last], self.last_keys[first + 1 : last]
        self._remove_slice(first, key_index, len(self.blocks[first].keys))

    def scan(self, start: bytes, end: bytes) -> list[_Block]:
        """Return the blocks that cover the range. Later writes do not modify them."""
        first = bisect_left(self.last_keys, start)
        last = bisect_left(self.last_keys, end)
        self.version += 1
        return self.blocks[first : last + 1]

    def _append(self, key: bytes, value: bytes) -> None:
        """Add a key after the last key. Fill the last block instead of splitting it, so that a log has full blocks."""
        if self.blocks and len(self.blocks[-1].keys) < _MAX_BLOCK_KEYS:
            block = self._writable_block(len(self.blocks) - 1)
            block.keys.append(key)
            block.values.append(value)
            self.last_keys[-1] = key
        else:
            self.blocks.append(_Block([key], [value], self.version))
            self.last_keys.append(key)

    def _writable_block(self, block_index: int) -> _Block:
        """Return the block at ``block_index`` for writing. Copy it first if a scan may be reading it."""
        block = self.blocks[block_index]
        if block.version != self.version:
            block = self.blocks[block_index] = _Block(block.keys.copy(), block.values.copy(), self.version)
        return block

    def _split(self, block_index: int, block: _Block) -> None:
        half = len(block.keys) // 2
        upper = _Block(block.keys[half:], block.values[half:], self.version)
        del block.keys[half:], block.values[half:]
        self.blocks.insert(block_index + 1, upper)
        self.last_keys.insert(block_index, block.keys[-1])

    def _remove_slice(self, block_index: int, start: int, end: int) -> None:
        """Remove the slice ``start:end`` from a block, and remove the block if it becomes empty."""
        if start == 0 and end == len(self.blocks[block_index].keys):
            del self.blocks[block_index], self.last_keys[block_index]
        elif start < end:
            block = self._writable_block(block_index)
            del block.keys[start:end], block.values[start:end]
            self.last_keys[block_index] = block.keys[-1]


class MemoryKv:
    """An in-memory ``Kv``. All data is lost when the process exits, and ``sync`` provides no durability."""

    def __init__(self) -> None:
        self._tables = tuple(_Table() for _ in ColumnFamily)
        self._last_seq = 0
        self._closed = False

    @property
    def last_seq(self) -> int:
        """The sequence number of the last batch, or 0 before the first."""
        return self._last_seq

    def get(self, family: ColumnFamily, key: bytes) -> bytes | None:
        """Return the value of ``key``, or None if it does not exist.

        Raises:
            StorageError: The store is closed.
        """
        self._check_open()
        return self._tables[family].get(key)

    def first_key(self, family: ColumnFamily, start: bytes, end: bytes) -> bytes | None:
        """Return the first key with ``start <= key < end``, or None.

        Raises:
            StorageError: The store is closed.
        """
        return next((key for key, _ in self.scan(family, start, end)), None)

    def scan(
        self, family: ColumnFamily, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the pairs with ``start <= key < end`` in key order, or in reverse order.

        The iterator reads a snapshot taken at the time of the call and pins its data, so release it when done.

        Raises:
            StorageError: The store is closed.
        """
        self._check_open()
        if start >= end:
            return iter(())
        # Capture the blocks here. A generator's body does not run until the first ``next``, which would be too late for
        # the snapshot.
        blocks = self._tables[family].scan(start, end)
        return _iter_pairs(blocks, start, end, reverse=reverse)

    def write(self, batch: WriteBatch) -> None:
        """Apply ``batch``.

        Raises:
            StorageError: The store is closed.
        """
        self._check_open()
        tables = self._tables
        for op in batch.ops:
            if isinstance(op, Put):
                tables[op.family].put(op.key, op.value)
            elif isinstance(op, Delete):
                tables[op.family].delete(op.key)
            elif isinstance(op, DeleteRange):
                tables[op.family].delete_range(op.start, op.end)
        self._last_seq += 1

    def is_cached(self, family: ColumnFamily, key: bytes) -> bool:
        """Return True, because all data is in memory."""
        return True

    def load(self, family: ColumnFamily, keys: Sequence[bytes]) -> None:
        """Do nothing."""

    def sync(self) -> int:
        """Return the sequence number of the last batch.

        Raises:
            StorageError: The store is closed.
        """
        self._check_open()
        return self._last_seq

    def fsync_latency_ms(self) -> int:
        """Return 0, because this store has no disk."""
        return 0

    def flush_due(self) -> bool:
        """Return False, because this store has no memtables to flush."""
        return False

    def flush(self) -> None:
        """Do nothing, or raise ``StorageError`` if the store is closed."""
        self._check_open()

    def check_health(self) -> None:
        """Do nothing, or raise ``StorageError`` if the store is closed."""
        self._check_open()

    def reclaim_due(self) -> bool:
        """Return False, because deletions free their memory immediately."""
        return False

    def reclaim(self) -> None:
        """Do nothing."""

    def close(self) -> None:
        """Discard all data. This method is idempotent."""
        self._closed = True
        self._tables = tuple(_Table() for _ in ColumnFamily)

    def _check_open(self) -> None:
        if self._closed:
            raise StorageError("the store is closed")


def _iter_pairs(blocks: list[_Block], start: bytes, end: bytes, *, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
    for block in reversed(blocks) if reverse else blocks:
        key_indexes = range(bisect_left(block.keys, start), bisect_left(block.keys, end))
        for key_index in reversed(key_indexes) if reverse else key_indexes:
            yield block.keys[key_index], block.values[key_index]
