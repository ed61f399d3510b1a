"""The cost of lookups that pass tombstones, and the cache of fork points."""

from collections.abc import Iterator
from random import Random

import pytest

from durable_streams_cluster.storage import fork_points, keys
from durable_streams_cluster.storage.kv import ColumnFamily, Delete, WriteBatch
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.storage.stream_store import StreamStore
from durable_streams_cluster.streams.commands import Trim
from durable_streams_cluster.streams.metadata import ForkParent, StreamRef
from durable_streams_cluster.streams.writes import DropForkPoint, PutForkPoint
from tests.cluster.streams.harness import Machine
from tests.support.virtual_time_node import append, create

SOURCE = StreamRef(1, 1)
FORKS = 300


class TombstoneKv(MemoryKv):
    """A store that counts the tombstones that RocksDB would skip in backward scans."""

    def __init__(self) -> None:
        super().__init__()
        self._tombstones: set[bytes] = set()
        self.skipped = 0

    def write(self, batch: WriteBatch) -> None:
        self._tombstones.update(op.key for op in batch.ops if isinstance(op, Delete))
        super().write(batch)

    def scan(
        self, family: ColumnFamily, start: bytes, end: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        pairs = super().scan(family, start, end, reverse=reverse)
        return self._count_skipped(pairs, start, end) if reverse else pairs

    def _count_skipped(
        self, pairs: Iterator[tuple[bytes, bytes]], start: bytes, end: bytes
    ) -> Iterator[tuple[bytes, bytes]]:
        for key, value in pairs:
            self.skipped += sum(key < tombstone < end for tombstone in self._tombstones)
            end = key
            yield key, value
        self.skipped += sum(start <= tombstone < end for tombstone in self._tombstones)


class ForkIndex:
    """A store's index of fork points, whose lookups are compared with a model."""

    def __init__(self) -> None:
        self.kv = TombstoneKv()
        self.forks: dict[int, ForkParent] = {}
        self._committed_forks: dict[int, ForkParent] = {}
        self.restart()

    def restart(self) -> None:
        """Discard the caches and the uncommitted batch."""
        self.store = StreamStore(self.kv)
        self._batch = WriteBatch()
        self.forks = dict(self._committed_forks)

    def add(self, fork_id: int, point: int, source: StreamRef = SOURCE) -> None:
        self.forks[fork_id] = ForkParent(source, "source", point, (), point)
        self.store.stage(self._batch, [PutForkPoint(self.forks[fork_id], fork_id)])

    def delete(self, fork_id: int) -> None:
        parent = self.forks.pop(fork_id)
        expected = max((other.pinned_upto for other in self.forks.values() if other.ref == parent.ref), default=0)
        assert self.store.pinned_upto(parent.ref, fork_id) == expected
        self.store.stage(self._batch, [DropForkPoint(parent, fork_id)])

    def commit(self) -> None:
        self.kv.write(self._batch)
        self.store.commit()
        self._batch = WriteBatch()
        self._committed_forks = dict(self.forks)

    def install_snapshot(self, forks: dict[int, ForkParent]) -> None:
        self.commit()
        epoch = self.store.committed.epoch + 1
        self.store.switch_epoch(self.store.applied, epoch)
        self.forks = dict(forks)
        for fork_id, parent in forks.items():
            key = keys.fork_point(parent.ref.slot, epoch, parent.ref.id, parent.pinned_upto, fork_id)
            self._batch.put(ColumnFamily.DATA, key, b"")
        self.commit()


@pytest.mark.parametrize("order", ["oldest first", "newest first", "random"])
@pytest.mark.parametrize("point_count", [1, 10, FORKS])
@pytest.mark.parametrize("restarts", [False, True])
def test_deleting_forks_skips_each_tombstone_once_per_run(order: str, point_count: int, restarts: bool) -> None:
    index = ForkIndex()
    fork_ids = list(range(FORKS))
    for fork_id in fork_ids:
        index.add(fork_id, 1 + fork_id * point_count // FORKS)
    index.commit()
    if order == "newest first":
        fork_ids.reverse()
    elif order == "random":
        Random(0).shuffle(fork_ids)
    for count, fork_id in enumerate(fork_ids):
        if restarts and count == FORKS // 2:
            index.restart()
        index.delete(fork_id)
        index.commit()
    assert index.kv.skipped <= FORKS * (2 if restarts else 1)


def test_short_lived_forks_do_not_scan_the_tombstones_of_earlier_ones() -> None:
    index = ForkIndex()
    index.add(0, 1)
    for fork_id in range(1, FORKS):
        index.add(fork_id, 1 + fork_id)
        index.commit()
        index.delete(fork_id)
        index.commit()
    assert index.kv.skipped <= FORKS


@pytest.mark.parametrize("cache_size", [0, 2, 1000])
def test_highest_fork_point_does_not_depend_on_the_cache(
    seed: int, cache_size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fork_points, "MAX_CACHED_SOURCES", cache_size)
    monkeypatch.setattr(fork_points, "MAX_CACHED_KEYS", 2 * cache_size)
    rng = Random(seed)
    index = ForkIndex()
    for fork_id in range(2000):
        if len(index.forks) < rng.randrange(1, 20):
            index.add(fork_id, rng.randrange(8), StreamRef(1, rng.randrange(1, 4)))
        else:
            index.delete(rng.choice(list(index.forks)))
        if rng.random() < 0.3:
            index.commit()
        elif rng.random() < 0.02:
            index.restart()


def test_snapshot_replaces_the_cached_fork_points() -> None:
    index = ForkIndex()
    for fork_id in (1, 2, 3):
        index.add(fork_id, 10 * fork_id)
    snapshot = {fork_id: index.forks[fork_id] for fork_id in (1, 3)}
    index.commit()
    index.delete(3)
    index.install_snapshot(snapshot)
    assert index.store.pinned_upto(SOURCE, 3) == 10


def test_search_in_first_append_does_not_scan_trimmed_records() -> None:
    machine = Machine()
    machine.kv = TombstoneKv()
    machine.store = StreamStore(machine.kv)
    machine.apply(create("log"))
    for _ in range(10):
        machine.apply(append("log", b"ab"))
    ref = machine.store.find("log")
    assert ref is not None
    machine.apply(Trim("log", ref.id, 16))
    machine.kv.skipped = 0
    reader = StreamReader(machine.kv)
    assert [reader.last_end(ref, position) for position in (16, 17, 18)] == [None, None, 18]
    assert machine.kv.skipped == 0
