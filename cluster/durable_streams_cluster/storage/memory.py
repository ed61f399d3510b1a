"""A pure-Python, non-durable ``Kv`` for ``--in-memory`` nodes and unit tests."""

from bisect import bisect_left
from collections.abc import Iterator
from typing import Final

from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.storage.kv import Delete, DeleteRange, Family, Put, WriteBatch

_BLOCK: Final = 512
"""Maximum keys per block. This bounds the work of an insertion and of the copy-on-write after a scan."""


class _Block:
    """A sorted run of keys and their values. ``age`` shows whether a scan may still be reading the block."""

    __slots__ = ("age", "keys", "values")

    def __init__(self, keys: list[bytes], values: list[bytes], age: int) -> None:
        self.keys = keys
        self.values = values
        self.age = age


class _Table:
    """One column family: a sorted list of blocks, indexed by the last key of each block.

    With a million keys, a single sorted list would move megabytes per insertion, and a scan would have to copy its
    entire range to get a stable view. Blocks are copied on write instead, and only if a scan may have seen them. Every
    scan increments ``age``, and a block with a lower value is replaced rather than modified.
    """

    __slots__ = ("age", "blocks", "lasts")

    def __init__(self) -> None:
        self.age = 0
        self.blocks: list[_Block] = []
        self.lasts: list[bytes] = []

    def get(self, key: bytes) -> bytes | None:
        at = bisect_left(self.lasts, key)
        if at == len(self.lasts):
            return None
        block = self.blocks[at]
        place = bisect_left(block.keys, key)
        return block.values[place] if block.keys[place] == key else None

    def put(self, key: bytes, value: bytes) -> None:
        at = bisect_left(self.lasts, key)
        if at == len(self.lasts):
            self._append(key, value)
            return
        block = self._own(at)
        place = bisect_left(block.keys, key)
        if block.keys[place] == key:
            block.values[place] = value
            return
        block.keys.insert(place, key)
        block.values.insert(place, value)
        if len(block.keys) > _BLOCK:
            self._split(at, block)

    def delete(self, key: bytes) -> None:
        at = bisect_left(self.lasts, key)
        if at == len(self.lasts):
            return
        place = bisect_left(self.blocks[at].keys, key)
        if self.blocks[at].keys[place] == key:
            self._cut(at, place, place + 1)

    def delete_range(self, start: bytes, end: bytes) -> None:
        if start >= end:
            return
        first = bisect_left(self.lasts, start)
        if first == len(self.lasts):
            return
        last = bisect_left(self.lasts, end)
        if last < len(self.lasts):
            place = bisect_left(self.blocks[last].keys, end)
            if first == last:
                self._cut(first, bisect_left(self.blocks[first].keys, start), place)
                return
            self._cut(last, 0, place)
        # The range covers all blocks between the first and the last, and the first block from ``start`` onward.
        place = bisect_left(self.blocks[first].keys, start)
        del self.blocks[first + 1 : last], self.lasts[first + 1 : last]
        self._cut(first, place, len(self.blocks[first].keys))

    def scan(self, start: bytes, end: bytes) -> list[_Block]:
        """Return the blocks that cover the range. Later writes do not modify them."""
        first = bisect_left(self.lasts, start)
        last = bisect_left(self.lasts, end)
        self.age += 1
        return self.blocks[first : last + 1]

    def _append(self, key: bytes, value: bytes) -> None:
        """Add a key after the last key. Fill the last block instead of splitting it, so that a log has full blocks."""
        if self.blocks and len(self.blocks[-1].keys) < _BLOCK:
            block = self._own(len(self.blocks) - 1)
            block.keys.append(key)
            block.values.append(value)
            self.lasts[-1] = key
        else:
            self.blocks.append(_Block([key], [value], self.age))
            self.lasts.append(key)

    def _own(self, at: int) -> _Block:
        """Return the block at ``at`` for writing. Copy it first if a scan may be reading it."""
        block = self.blocks[at]
        if block.age != self.age:
            block = self.blocks[at] = _Block(block.keys.copy(), block.values.copy(), self.age)
        return block

    def _split(self, at: int, block: _Block) -> None:
        half = len(block.keys) // 2
        upper = _Block(block.keys[half:], block.values[half:], self.age)
        del block.keys[half:], block.values[half:]
        self.blocks.insert(at + 1, upper)
        self.lasts.insert(at, block.keys[-1])

    def _cut(self, at: int, start: int, end: int) -> None:
        """Remove the slice ``start:end`` from a block, and remove the block if it becomes empty."""
        if start == 0 and end == len(self.blocks[at].keys):
            del self.blocks[at], self.lasts[at]
        elif start < end:
            block = self._own(at)
            del block.keys[start:end], block.values[start:end]
            self.lasts[at] = block.keys[-1]


class MemoryKv:
    """An in-memory ``Kv``. All data is lost when the process exits, and ``sync`` provides no durability."""

    def __init__(self) -> None:
        self._tables = tuple(_Table() for _ in Family)
        self._writes = 0
        self._closed = False

    @property
    def last_seq(self) -> int:
        """The sequence number of the last batch, or 0 before the first."""
        return self._writes

    def get(self, family: Family, key: bytes) -> bytes | None:
        """Return the value of ``key``, or None if it does not exist.

        Raises:
            StorageError: The store is closed.
        """
        self._check()
        return self._tables[family].get(key)

    def first_key(self, family: Family, start: bytes, end: bytes) -> bytes | None:
        """Return the first key with ``start <= key < end``, or None.

        Raises:
            StorageError: The store is closed.
        """
        return next((key for key, _ in self.scan(family, start, end)), None)

    def scan(self, family: Family, start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the pairs with ``start <= key < end`` in key order, or in reverse order.

        The iterator reads a snapshot taken at the time of the call and pins its data, so release it when done.

        Raises:
            StorageError: The store is closed.
        """
        self._check()
        if start >= end:
            return iter(())
        # Capture the blocks here. A generator's body does not run until the first ``next``, which would be too late for
        # the snapshot.
        blocks = self._tables[family].scan(start, end)
        return _backward(blocks, start, end) if reverse else _forward(blocks, start, end)

    def write(self, batch: WriteBatch) -> None:
        """Apply ``batch``.

        Raises:
            StorageError: The store is closed.
        """
        self._check()
        tables = self._tables
        for op in batch.ops:
            if isinstance(op, Put):
                tables[op.family].put(op.key, op.value)
            elif isinstance(op, Delete):
                tables[op.family].delete(op.key)
            elif isinstance(op, DeleteRange):
                tables[op.family].delete_range(op.start, op.end)
        self._writes += 1

    def sync(self) -> int:
        """Return the sequence number of the last batch.

        Raises:
            StorageError: The store is closed.
        """
        self._check()
        return self._writes

    def flush_due(self) -> bool:
        """Return False, because this store has no memtables to flush."""
        return False

    def flush(self) -> None:
        """Do nothing, or raise ``StorageError`` if the store is closed."""
        self._check()

    def tend(self) -> None:
        """Do nothing, or raise ``StorageError`` if the store is closed."""
        self._check()

    def reclaim_due(self) -> bool:
        """Return False, because deletions free their memory immediately."""
        return False

    def reclaim(self) -> None:
        """Do nothing."""

    def close(self) -> None:
        """Discard all data. This method is idempotent."""
        self._closed = True
        self._tables = tuple(_Table() for _ in Family)

    def _check(self) -> None:
        if self._closed:
            raise StorageError("the store is closed")


def _forward(blocks: list[_Block], start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
    final = len(blocks) - 1
    for at, block in enumerate(blocks):
        # Only the outermost blocks can hold keys outside the range.
        low = bisect_left(block.keys, start) if at == 0 else 0
        high = bisect_left(block.keys, end) if at == final else len(block.keys)
        for place in range(low, high):
            yield block.keys[place], block.values[place]


def _backward(blocks: list[_Block], start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
    final = len(blocks) - 1
    for at in range(final, -1, -1):
        block = blocks[at]
        low = bisect_left(block.keys, start) if at == 0 else 0
        high = bisect_left(block.keys, end) if at == final else len(block.keys)
        for place in range(high - 1, low - 1, -1):
            yield block.keys[place], block.values[place]
