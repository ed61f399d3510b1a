"""The ``Kv`` contract, tested on every implementation."""

import tracemalloc
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.storage import memory as memory_module
from durable_streams_cluster.storage.kv import ColumnFamily, Kv, WriteBatch
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from tests.support.kv import has_key

MAX_EXAMPLES = settings().max_examples * 3 // 2
MIB = 1024 * 1024
LOG = ColumnFamily.LOG
DATA = ColumnFamily.DATA
Pair = tuple[bytes, bytes]


def open_rocksdb(path: Path) -> RocksKv:
    return RocksKv.open(path / "kv", memory_budget=16 * MIB)


def open_memory(_path: Path) -> MemoryKv:
    return MemoryKv()


@pytest.fixture(params=[open_memory, open_rocksdb])
def kv(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Kv]:
    factory: Callable[[Path], Kv] = request.param
    store = factory(tmp_path)
    yield store
    store.close()


def put_batch(*puts: Pair, family: ColumnFamily = DATA) -> WriteBatch:
    write_batch = WriteBatch()
    for key, value in puts:
        write_batch.put(family, key, value)
    return write_batch


def numbered_pairs(count: int) -> list[Pair]:
    return [(b"k%06d" % i, b"v%d" % i) for i in range(count)]


def test_get_of_missing_key_returns_none(kv: Kv) -> None:
    assert kv.get(DATA, b"k") is None
    assert kv.get(DATA, b"") is None
    assert not has_key(kv, DATA, b"k")
    assert not has_key(kv, DATA, b"")


@pytest.mark.parametrize("flushed", [False, True])
def test_has_ignores_adjacent_keys(kv: Kv, *, flushed: bool) -> None:
    """A seek for a missing key lands on the next one. Deleted keys and keys of the other column family do not count."""
    kv.write(put_batch((b"", b""), (b"k", b"1"), (b"k\0", b""), (b"kk", b"3"), (b"m", b"4"), (b"n", b"5")))
    kv.write(put_batch((b"l", b""), family=LOG))
    deletions = WriteBatch()
    deletions.delete(DATA, b"k")
    deletions.delete_range(DATA, b"m", b"n")
    kv.write(deletions)
    if flushed:
        kv.sync()
        kv.flush()
    present = [
        key for key in (b"", b"\0", b"j", b"k", b"k\0", b"k\0\0", b"kk", b"l", b"m", b"n") if has_key(kv, DATA, key)
    ]
    assert present == [b"", b"k\0", b"kk", b"n"]
    assert has_key(kv, LOG, b"l")
    assert not has_key(kv, LOG, b"k")


@pytest.mark.parametrize("flushed", [False, True])
def test_has_does_not_copy_the_value(kv: Kv, *, flushed: bool) -> None:
    kv.write(put_batch((b"k", bytes(8 * MIB))))
    if flushed:
        kv.sync()
        kv.flush()
    tracemalloc.start()
    try:
        assert has_key(kv, DATA, b"k")
        assert tracemalloc.get_traced_memory()[1] < MIB
    finally:
        tracemalloc.stop()


def test_write_is_visible_immediately(kv: Kv) -> None:
    kv.write(put_batch((b"k", b"1")))
    assert kv.get(DATA, b"k") == b"1"
    assert list(kv.scan(DATA, b"", b"z")) == [(b"k", b"1")]


def test_column_families_are_isolated(kv: Kv) -> None:
    write_batch = put_batch((b"k", b"data"))
    write_batch.put(LOG, b"k", b"log")
    kv.write(write_batch)
    deletions = WriteBatch()
    deletions.delete_range(LOG, b"", b"z")
    kv.write(deletions)
    assert kv.get(LOG, b"k") is None
    assert kv.get(DATA, b"k") == b"data"


def test_supports_empty_keys_and_values(kv: Kv) -> None:
    kv.write(put_batch((b"", b"empty key"), (b"k", b"")))
    assert kv.get(DATA, b"") == b"empty key"
    assert kv.get(DATA, b"k") == b""
    assert list(kv.scan(DATA, b"", b"z")) == [(b"", b"empty key"), (b"k", b"")]
    assert list(kv.scan(DATA, b"", b"z", reverse=True)) == [(b"k", b""), (b"", b"empty key")]


def test_batch_operations_apply_in_order(kv: Kv) -> None:
    kv.write(put_batch(*numbered_pairs(10)))
    write_batch = WriteBatch()
    write_batch.put(DATA, b"k000003", b"early")
    write_batch.delete_range(DATA, b"k000002", b"k000008")
    write_batch.put(DATA, b"k000005", b"late")
    write_batch.delete(DATA, b"k000009")
    write_batch.delete(DATA, b"absent")
    write_batch.put(DATA, b"k000000", b"first")
    write_batch.put(DATA, b"k000000", b"second")
    kv.write(write_batch)
    assert dict(kv.scan(DATA, b"", b"z")) == {
        b"k000000": b"second",
        b"k000001": b"v1",
        b"k000005": b"late",
        b"k000008": b"v8",
    }


@pytest.mark.parametrize("reverse", [False, True])
def test_scan_range_is_half_open(kv: Kv, *, reverse: bool) -> None:
    pairs = numbered_pairs(10)
    kv.write(put_batch(*pairs))
    scanned = list(kv.scan(DATA, b"k000002", b"k000007", reverse=reverse))
    assert scanned == (pairs[6:1:-1] if reverse else pairs[2:7])
    # Bounds that are not existing keys.
    assert list(kv.scan(DATA, b"k0000020", b"k0000061", reverse=reverse)) == (pairs[6:2:-1] if reverse else pairs[3:7])


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize(("start", "end"), [(b"k5", b"k5"), (b"k5", b"k1"), (b"", b""), (b"x", b"y"), (b"a", b"b")])
def test_scan_of_empty_range_yields_nothing(kv: Kv, start: bytes, end: bytes, *, reverse: bool) -> None:
    assert list(kv.scan(DATA, start, end, reverse=reverse)) == []
    kv.write(put_batch(*((b"k%d" % i, b"") for i in range(10))))
    assert list(kv.scan(DATA, start, end, reverse=reverse)) == []


def test_deleting_empty_range_has_no_effect(kv: Kv) -> None:
    kv.write(put_batch((b"k5", b"")))
    write_batch = WriteBatch()
    write_batch.delete_range(DATA, b"k5", b"k5")
    write_batch.delete_range(DATA, b"k9", b"k1")
    kv.write(write_batch)
    assert kv.get(DATA, b"k5") == b""


@pytest.mark.parametrize("reverse", [False, True])
def test_scan_reads_snapshot_at_call_time(kv: Kv, *, reverse: bool) -> None:
    pairs = numbered_pairs(3000)
    kv.write(put_batch(*pairs))
    unstarted = kv.scan(DATA, b"", b"z", reverse=reverse)
    started = kv.scan(DATA, b"", b"z", reverse=reverse)
    first = next(started)
    write_batch = WriteBatch()
    write_batch.delete_range(DATA, b"k000100", b"k002000")
    write_batch.put(DATA, b"k000001", b"changed")
    write_batch.delete(DATA, b"k002999")
    for i in range(0, 3000, 3):
        write_batch.put(DATA, b"k%06d+" % i, b"new")
    kv.write(write_batch)
    expected = pairs[::-1] if reverse else pairs
    assert list(unstarted) == expected
    assert [first, *started] == expected


@pytest.mark.parametrize("reverse", [False, True])
def test_scan_keeps_its_bounds_alive(kv: Kv, *, reverse: bool) -> None:
    """RocksDB keeps a pointer to the caller's bound. If it were freed, a later allocation would overwrite it."""
    pad = b"k" * 300
    kv.write(put_batch(*((pad + b"%04d" % i, b"") for i in range(1000))))

    def bound(i: int) -> bytes:
        return pad + b"%04d" % i

    for _ in range(20):
        scanned = kv.scan(DATA, bound(200), bound(500), reverse=reverse)
        others = [bound(100 + i % 7) for i in range(2000)]
        assert sum(1 for _ in scanned) == 300
        del others


def test_each_scan_has_its_own_snapshot(kv: Kv) -> None:
    scans = []
    for i in range(5):
        kv.write(put_batch((b"k", b"%d" % i)))
        scans.append(kv.scan(DATA, b"", b"z"))
    kv.write(put_batch((b"k", b"last")))
    assert [list(item) for item in scans] == [[(b"k", b"%d" % i)] for i in range(5)]


def test_sync_returns_last_seq(kv: Kv) -> None:
    assert kv.sync() == 0
    kv.write(put_batch((b"k", b"1")))
    assert kv.sync() == 1
    kv.write(put_batch((b"k", b"2")))
    kv.write(put_batch((b"k", b"3")))
    assert kv.sync() == 3
    assert kv.sync() == 3


def test_empty_batch_gets_a_seq(kv: Kv) -> None:
    kv.write(WriteBatch())
    assert kv.sync() == 1


def test_flush_does_not_affect_reads(kv: Kv) -> None:
    pairs = numbered_pairs(500)
    kv.write(put_batch(*pairs))
    before = kv.scan(DATA, b"", b"z")
    kv.sync()
    kv.flush()
    write_batch = WriteBatch()
    write_batch.delete_range(DATA, b"k000010", b"k000490")
    kv.write(write_batch)
    kv.sync()
    kv.flush()
    assert list(before) == pairs
    assert list(kv.scan(DATA, b"", b"z")) == pairs[:10] + pairs[490:]
    assert not kv.flush_due()


def test_operations_fail_after_close(kv: Kv) -> None:
    kv.write(put_batch((b"k", b"1")))
    kv.close()
    kv.close()
    for call in (
        lambda: kv.get(DATA, b"k"),
        lambda: has_key(kv, DATA, b"k"),
        lambda: kv.scan(DATA, b"", b"z"),
        lambda: kv.write(WriteBatch()),
        kv.sync,
        kv.flush,
    ):
        with pytest.raises(StorageError, match="closed"):
            call()


# --- Random batches against a dict

Op = tuple[str, ColumnFamily, bytes, bytes | None]
Step = list[Op] | tuple[ColumnFamily, bytes, bytes, bool] | str

# Use a few short keys, so that they collide and range bounds often equal existing keys.
KEYS = st.binary(max_size=2).map(lambda key: bytes(byte & 3 for byte in key))
BOUNDS = KEYS | st.just(b"\xff")
OPS = st.one_of(
    st.tuples(st.just("put"), st.sampled_from(ColumnFamily), KEYS, st.binary(max_size=3)),
    st.tuples(st.just("delete"), st.sampled_from(ColumnFamily), KEYS, st.none()),
    st.tuples(st.just("delete_range"), st.sampled_from(ColumnFamily), BOUNDS, BOUNDS),
)
STEPS = st.lists(
    st.one_of(
        st.lists(OPS, max_size=12),
        st.tuples(st.sampled_from(ColumnFamily), BOUNDS, BOUNDS, st.booleans()),
        st.sampled_from(["sync", "flush"]),
    ),
    max_size=12,
)


def model_scan(model: dict[bytes, bytes], start: bytes, end: bytes, *, reverse: bool) -> list[Pair]:
    return sorted((pair for pair in model.items() if start <= pair[0] < end), reverse=reverse)


def apply_ops(kv: Kv, models: dict[ColumnFamily, dict[bytes, bytes]], ops: list[Op]) -> None:
    write_batch = WriteBatch()
    for name, family, key, argument in ops:
        model = models[family]
        match name:
            case "put":
                assert argument is not None
                write_batch.put(family, key, argument)
                model[key] = argument
            case "delete":
                write_batch.delete(family, key)
                model.pop(key, None)
            case _:
                assert argument is not None
                write_batch.delete_range(family, key, argument)
                for item in [item for item in model if key <= item < argument]:
                    del model[item]
    kv.write(write_batch)


def check_steps(kv: Kv, steps: list[Step]) -> None:
    """Run the steps. Consume scans only at the end, and compare each with the model at the time of its call."""
    models: dict[ColumnFamily, dict[bytes, bytes]] = {LOG: dict(kv.scan(LOG, b"", b"\xff")), DATA: {}}
    models[DATA].update(kv.scan(DATA, b"", b"\xff"))
    scans: list[tuple[Iterator[Pair], list[Pair]]] = []
    for step in steps:
        if isinstance(step, list):
            apply_ops(kv, models, step)
        elif isinstance(step, tuple):
            family, start, end, reverse = step
            expected = model_scan(models[family], start, end, reverse=reverse)
            scans.append((kv.scan(family, start, end, reverse=reverse), expected))
        else:
            kv.sync()
            if step == "flush":
                kv.flush()
    for scan, expected in scans:
        assert list(scan) == expected
    for family, model in models.items():
        assert list(kv.scan(family, b"", b"\xff")) == model_scan(model, b"", b"\xff", reverse=False)
        for key in model:
            assert kv.get(family, key) == model[key]
        for key in (bytes(key) for size in range(3) for key in product(range(4), repeat=size)):
            assert has_key(kv, family, key) is (key in model)


@given(steps=STEPS)
@settings(max_examples=MAX_EXAMPLES, suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_random_batches_agree_with_a_dict(kv: Kv, steps: list[Step]) -> None:
    """The store is not reset between examples, so each one starts from the state that the previous one left."""
    check_steps(kv, steps)


@given(steps=STEPS)
@settings(max_examples=MAX_EXAMPLES)
def test_random_batches_match_dict_model_with_small_blocks(steps: list[Step]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(memory_module, "_MAX_BLOCK_KEYS", 3)
        kv = MemoryKv()
        kv.write(put_batch(*((bytes((i & 3, i >> 2 & 3)), b"") for i in range(16)), family=LOG))
        check_steps(kv, steps)
