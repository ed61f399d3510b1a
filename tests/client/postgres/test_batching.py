from hypothesis import given
from hypothesis import strategies as st

from durable_streams_client.postgres.batching import Batch, TransactionBatcher
from durable_streams_client.postgres.position import MAX_POSITION_BYTES, Position

START = Position("system", "fingerprint", 0)
EVENT_BYTES, EVENTS_PER_APPEND = 100, 4
MAX_BYTES = MAX_POSITION_BYTES + EVENTS_PER_APPEND * (EVENT_BYTES + 1)

# A transaction is a list with the number of events of each change.
TRANSACTIONS = st.lists(st.lists(st.integers(0, 2), max_size=10), max_size=6)


def replicate(transactions: list[list[int]], start: Position = START) -> list[Batch]:
    """Feed the batcher the transactions that PostgreSQL sends from ``start``."""
    batcher = TransactionBatcher(start, MAX_BYTES)
    for number, changes in enumerate(transactions):
        if (lsn := 10 * (number + 1)) < start.lsn:
            continue
        batcher.begin(lsn, 1.0)
        for change, count in enumerate(changes):
            if not batcher.skip_written_change():
                batcher.add([f"{number} {change} {event}".encode().ljust(EVENT_BYTES) for event in range(count)])
        batcher.commit(lsn + 10)  # The next commit record follows immediately.
    batcher.seal()
    return list(batcher.ready)


def flatten(batches: list[Batch]) -> list[bytes]:
    return [event for batch in batches for event in batch.events]


@given(TRANSACTIONS)
def test_resuming_after_any_append_writes_each_event_once(transactions: list[list[int]]) -> None:
    batches = replicate(transactions)
    assert flatten(batches) == sorted(set(flatten(batches)))
    assert len(flatten(batches)) == sum(map(sum, transactions))
    for index, batch in enumerate(batches):
        assert flatten(replicate(transactions, batch.position)) == flatten(batches[index + 1 :])


@given(TRANSACTIONS)
def test_splits_only_transactions_that_exceed_one_append(transactions: list[list[int]]) -> None:
    batches = replicate(transactions)
    assert all(len(batch.events) <= EVENTS_PER_APPEND for batch in batches)
    for number, changes in enumerate(transactions):
        parts = sum(any(event.startswith(b"%d " % number) for event in batch.events) for batch in batches)
        assert (parts > 1) == (sum(changes) > EVENTS_PER_APPEND)


def test_joins_small_transactions() -> None:
    (batch,) = replicate([[1], [0], [1, 1]])
    assert (batch.transactions, batch.position.lsn, batch.position.changes) == (2, 40, 0)


def test_seal_keeps_open_transaction() -> None:
    batcher = TransactionBatcher(START, MAX_BYTES)
    batcher.begin(10, 1.0)
    batcher.add([b"1"])
    batcher.seal()
    assert not batcher.ready
    assert batcher.oldest_commit_time_s == 1.0


def test_position_excludes_unfinished_change() -> None:
    batcher = TransactionBatcher(START, MAX_BYTES)
    batcher.begin(10, 1.0)
    batcher.add([b"1"])
    for _ in range(2 * EVENTS_PER_APPEND):
        batcher.add([b"x" * EVENT_BYTES], ends_change=False)
    assert [batch.position.changes for batch in batcher.ready] == [1, 1]
