"""Simulated disk with configurable fsync latency, loss of unsynced writes, and corruption."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from random import Random
from zlib import crc32

from durable_streams_cluster.common.errors import CorruptData, StorageError
from durable_streams_cluster.storage import keys
from durable_streams_cluster.storage.codecs import decode_install_epochs
from durable_streams_cluster.storage.kv import (
    ColumnFamily,
    Delete,
    DeleteRange,
    Put,
    SpaceReport,
    WriteBatch,
    WriteStalled,
)
from durable_streams_cluster.storage.memory import MemoryKv

DoneCallback = Callable[[BaseException | None], None]
WriteObserver = Callable[[int, WriteBatch], None]
NORMAL_SYNC_S = (0.0003, 0.002)


CACHED_KEYS = 16
"""The size of a cold cache. It is so small that a key can be evicted before its reader has run."""
LOAD_S = (0.0005, 0.02)
"""Minimum and maximum duration of a load into the cache."""


class SimKv(MemoryKv):
    """One process's view of its disk. Writes are visible immediately, before they are durable."""

    def __init__(self, disk: NodeDisk) -> None:
        super().__init__()
        self._disk = disk
        self._cached_keys: dict[bytes, None] = {}
        for batch in disk.batches:
            super().write(batch)

    def write(self, batch: WriteBatch) -> None:
        disk = self._disk
        assert disk.kv is self, "write by a dead process"
        if disk.rejects_writes or (disk.write_rejection_rate and disk.random.random() < disk.write_rejection_rate):
            raise WriteStalled
        assert not disk.flushing, "write during an fsync that precedes a flush"
        disk.on_write(len(disk.batches), batch)
        super().write(batch)
        disk.batches.append(batch)
        disk.unflushed_bytes += batch.size
        disk.on_written(self, batch)

    def is_cached(self, family: ColumnFamily, key: bytes) -> bool:
        return not self._disk.has_cold_cache or key in self._cached_keys

    def load(self, family: ColumnFamily, keys: Sequence[bytes]) -> None:
        self._cached_keys |= dict.fromkeys(keys)
        while len(self._cached_keys) > CACHED_KEYS:
            del self._cached_keys[next(iter(self._cached_keys))]

    def sync(self) -> int:
        raise AssertionError("fsync must go through SimDisk")

    def flush_due(self) -> bool:
        return self._disk.unflushed_bytes > self._disk.flush_bytes

    def raw_data(self) -> Iterator[tuple[bytes, bytes]]:
        """Return all pairs of the DATA column family as they were written, ignoring injected corruption."""
        return MemoryKv.scan(self, ColumnFamily.DATA, b"", b"\xff")


class CorruptKv(SimKv):
    """A store with corrupt values: a log entry is returned with a flipped bit, and any other value raises."""

    def get(self, family: ColumnFamily, key: bytes) -> bytes | None:
        value = super().get(family, key)
        return None if value is None else self._read_value(family, key, value)

    def scan(
        self, family: ColumnFamily, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        pairs = super().scan(family, start, end, reverse=reverse)
        return ((key, self._read_value(family, key, value)) for key, value in pairs)

    def write(self, batch: WriteBatch) -> None:
        super().write(batch)
        for op in batch.ops:
            if isinstance(op, Put | Delete):
                self._disk.corrupt_keys.discard((op.family, op.key))
            elif isinstance(op, DeleteRange):
                self._disk.corrupt_keys -= {
                    (op.family, key) for _, key in self._disk.corrupt_keys if op.start <= key < op.end
                }

    def _read_value(self, family: ColumnFamily, key: bytes, value: bytes) -> bytes:
        if (family, key) not in self._disk.corrupt_keys:
            return value
        if key.startswith(b"E") and value:
            middle = len(value) // 2
            return value[:middle] + bytes([value[middle] ^ 4]) + value[middle + 1 :]
        raise CorruptData(f"a block of {family.name} does not match its checksum")


class NodeDisk:
    """A node's disk, which survives restarts. ``kv`` is the running process's view of it."""

    def __init__(self, random: Random, on_write: WriteObserver) -> None:
        self.random = random
        self.on_write = on_write
        self.on_written: Callable[[SimKv, WriteBatch], None] = lambda kv, batch: None
        """Called after a write, whereas ``on_write`` is called before it."""
        self.batches: list[WriteBatch] = []
        """All written batches, in order. The first ``durable`` of them survive a power loss."""
        self.durable = 0
        self.corrupt_keys: set[tuple[ColumnFamily, bytes]] = set()
        """Keys whose values are corrupt. Overwriting or deleting a key repairs it."""
        self.kv: SimKv | None = None
        self.sync_s = NORMAL_SYNC_S
        """Minimum and maximum duration of an fsync."""
        self.has_cold_cache = False
        """Whether keys must be loaded before they count as cached."""
        self.stalled = 0
        """Number of active faults that keep fsyncs from completing."""
        self.rejects_writes = False
        """Whether every write raises ``WriteStalled``."""
        self.write_rejection_rate = 0.0
        """Probability that a write raises ``WriteStalled``."""
        self.fail_next_sync = False
        """Whether the next fsync fails."""
        self.flushing = False
        self.unflushed_bytes = 0
        self.flush_bytes = 10**9
        self.flushes = 0

    def open(self) -> SimKv:
        """Open the store for a new process. Recovery flushes existing writes to SST files, making them durable."""
        self.durable = len(self.batches)
        self.kv = CorruptKv(self) if self.corrupt_keys else SimKv(self)
        self.flushing = False
        self.unflushed_bytes = 0
        return self.kv

    def checksum(self) -> int | None:
        """Return a CRC of the visible data, independent of the install epoch, or None if no process is running."""
        if self.kv is None:
            return None
        pairs = list(self.kv.raw_data())
        epoch = max((decode_install_epochs(value).current for key, value in pairs if key[:1] == b"I"), default=0)
        visible = [
            keys.with_epoch(key, 0) + value
            for key, value in pairs
            if keys.epoch_of(key) in (None, epoch) and key[:1] != b"I"
        ]
        return crc32(b"".join(visible))

    def kill(self) -> None:
        """Simulate a process crash. All writes survive in the kernel's page cache."""
        self.kv = None

    def cut_power(self) -> int:
        """Simulate a power loss: drop a random suffix of the unsynced batches, and return its length."""
        self.kv = None
        min_kept = min(self.durable, len(self.batches))
        keep = self.random.choice((min_kept, self.random.randint(min_kept, len(self.batches))))
        lost = len(self.batches) - keep
        del self.batches[keep:]
        return lost

    def wipe(self) -> None:
        """Erase the disk."""
        self.kv = None
        self.batches.clear()
        self.durable = 0
        self.corrupt_keys.clear()

    def corrupt(self) -> bool:
        """Corrupt a random value while no process is running. Return False if the disk is empty."""
        assert self.kv is None
        store = MemoryKv()
        for batch in self.batches:
            store.write(batch)
        keys_by_prefix: dict[bytes, list[tuple[ColumnFamily, bytes]]] = {}
        for family in ColumnFamily:
            for key, _ in store.scan(family, b"", b"\xff"):
                keys_by_prefix.setdefault(key[:1], []).append((family, key))
        if keys_by_prefix:
            self.corrupt_keys.add(self.random.choice(keys_by_prefix[self.random.choice(sorted(keys_by_prefix))]))
        return bool(keys_by_prefix)


class SimDisk:
    """Replacement for ``driver.disk_io.Disk`` that runs disk jobs in sequence on the event loop."""

    def __init__(self, kv: SimKv, loop: asyncio.AbstractEventLoop) -> None:
        self._kv = kv
        self._loop = loop
        self._disk = kv._disk
        self._jobs: deque[tuple[Callable[[], None], DoneCallback]] = deque()
        self._busy = False

    def sync(self, done: DoneCallback, *, then_flush: bool = False, after: Callable[[], None] | None = None) -> None:
        assert after is None
        disk = self._disk
        batches_at_start: list[int] = []

        def begin() -> None:
            batches_at_start.append(len(disk.batches))
            disk.flushing = then_flush

        def end(failure: BaseException | None) -> None:
            if failure is None:
                disk.durable = max(disk.durable, batches_at_start[0])
            if then_flush:
                disk.flushing = False
                disk.unflushed_bytes = 0
            done(failure)

        if then_flush:
            disk.flushing = True
            disk.flushes += 1
        self._submit(begin, end)

    def load(self, keys: Sequence[bytes], done: DoneCallback) -> None:
        def finish() -> None:
            self._kv.load(ColumnFamily.DATA, keys)
            done(None)

        self._loop.call_later(self._disk.random.uniform(*LOAD_S), finish)

    def check_health(self, done: Callable[[SpaceReport | None, BaseException | None], None]) -> None:
        self._submit(lambda: None, lambda failure: done(None, failure))

    def close(self) -> bool:
        return True

    def close_store(self) -> bool:
        self._kv.close()
        return True

    def _submit(self, begin: Callable[[], None], end: DoneCallback) -> None:
        self._jobs.append((begin, end))
        if not self._busy:
            self._start_next()

    def _start_next(self) -> None:
        self._busy = bool(self._jobs)
        if self._busy:
            begin, end = self._jobs.popleft()
            begin()
            self._loop.call_later(self._disk.random.uniform(*self._disk.sync_s), self._finish, end)

    def _finish(self, end: DoneCallback) -> None:
        disk = self._disk
        if disk.stalled:
            self._loop.call_later(0.02, self._finish, end)
            return
        failure = StorageError("the disk failed") if disk.fail_next_sync else None
        disk.fail_next_sync = False
        end(failure)
        self._start_next()
