from collections import deque
from itertools import groupby

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_client.postgres import batching
from durable_streams_client.postgres.batching import TARGET_BATCH_BYTES, RowChange, TransactionBuffer, count_batch

CHANGE_BYTES = 100
CHANGES_PER_APPEND = 4
MAX_BYTES = CHANGES_PER_APPEND * (CHANGE_BYTES + 1)


def build_queue(transaction_sizes: list[int], change_bytes: int = CHANGE_BYTES) -> deque[RowChange]:
    return deque(
        RowChange(b"x" * change_bytes, lsn, number + 1)
        for lsn, size in enumerate(transaction_sizes, 1)
        for number in range(size)
    )


@given(st.lists(st.integers(1, 10), max_size=6))
def test_splits_only_transactions_that_exceed_one_append(sizes: list[int]) -> None:
    queue = build_queue(sizes)
    batches = []
    while queue:
        count = count_batch(queue, MAX_BYTES)
        assert 1 <= count <= CHANGES_PER_APPEND
        batches.append({queue.popleft().lsn for _ in range(count)})
    for lsn, size in enumerate(sizes, 1):
        assert (sum(lsn in batch for batch in batches) > 1) == (size > CHANGES_PER_APPEND)


def test_joins_small_transactions() -> None:
    assert count_batch(build_queue([1, 2, 1, 1]), MAX_BYTES) == 4


def test_takes_no_further_transaction_above_target_size() -> None:
    assert count_batch(build_queue([3, 1], TARGET_BATCH_BYTES), 10 * TARGET_BATCH_BYTES) == 3


def test_snapshot_rows_do_not_form_a_transaction() -> None:
    assert count_batch([RowChange(b"x" * (TARGET_BATCH_BYTES // 2))] * 5, 10 * TARGET_BATCH_BYTES) == 2


def test_oversized_change_is_alone_in_its_append() -> None:
    small = RowChange(b"x", 1, 1)
    large = RowChange(b"x" * 2 * MAX_BYTES, 1, 2)
    assert (count_batch([small, large], MAX_BYTES), count_batch([large, small], MAX_BYTES)) == (1, 1)


@pytest.mark.parametrize("max_memory_bytes", [0, 1_000, 1_000_000], ids=["on disk", "partly on disk", "in memory"])
def test_buffer_groups_changes_by_stream_in_order(monkeypatch: pytest.MonkeyPatch, max_memory_bytes: int) -> None:
    monkeypatch.setattr(batching, "MAX_MEMORY_BYTES", max_memory_bytes)
    added = [(f"org/{n % 3}", RowChange(b"\xff%d" % n, 2**40, n, is_partial=n % 2 == 0)) for n in range(1, 41)]
    buffer = TransactionBuffer()
    for count, (path, change) in enumerate(added, 1):
        buffer.add(path, change)
        if count in (20, 40):  # A TRUNCATE reads the buffer in the middle of a transaction.
            found = [(path, change) for path, changes in buffer for change in changes]
            assert sorted(found, key=lambda each: each[0]) == sorted(added[:count], key=lambda each: each[0])
            assert len(list(groupby(path for path, _ in found))) == 3
    buffer.clear()
    buffer.add("next", RowChange(b"1"))
    assert [(path, list(changes)) for path, changes in buffer] == [("next", [RowChange(b"1")])]
    buffer.clear()
