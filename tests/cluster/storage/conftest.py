"""Fixtures: a RocksDB store in a temporary directory, and its manual clock."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from durable_streams_cluster.storage.rocksdb.store import RocksKv
from tests.cluster.storage.crashes import ManualClock, reopen


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock()


@pytest.fixture
def kv(tmp_path: Path, clock: ManualClock) -> Iterator[RocksKv]:
    store = reopen(tmp_path / "kv", clock)
    yield store
    store.close()
