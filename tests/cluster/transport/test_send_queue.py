"""Tests for the send queue: ordering, limits, and what is dropped on overflow."""

import random
from collections import deque

import pytest

from durable_streams_cluster.common.limits import MAX_APPEND_BYTES, MAX_ENTRY_BYTES, MIB, PeerLimits
from durable_streams_cluster.transport.send_queue import Lane, SendQueue

SMALL_LIMITS = PeerLimits(
    batch_bytes=100,
    batch_payloads=6,
    raft_queue_bytes=1000,
    queue_payloads=20,
)


def drain(queue: SendQueue) -> list[list[bytes]]:
    return list(iter(queue.pop_batch, []))


def test_batches_payloads_in_order_up_to_size_limit() -> None:
    queue = SendQueue(Lane.RAFT, SMALL_LIMITS)
    payloads = [bytes([number]) * size for number, size in enumerate((60, 40, 1, 99, 1, 150, 10))]
    assert all(queue.put(payload) for payload in payloads)
    assert [list(map(len, batch)) for batch in drain(queue)] == [[60, 40], [1, 99], [1], [150], [10]]
    assert queue.queued_bytes == len(queue) == queue.dropped == 0


def test_limits_payloads_per_batch() -> None:
    queue = SendQueue(Lane.RAFT, SMALL_LIMITS)
    for _ in range(15):
        queue.put(b"")
    assert list(map(len, drain(queue))) == [6, 6, 3]


def test_full_queue_rejects_payloads_until_half_empty() -> None:
    queue = SendQueue(Lane.RAFT, SMALL_LIMITS)
    accepted = [queue.put(b"x" * 100) for _ in range(12)]
    assert accepted == [True] * 10 + [False] * 2
    assert not queue.put(b""), "a small payload must not overtake dropped ones"
    assert (queue.full, queue.dropped) == (True, 3)
    while queue.queued_bytes > 500:
        assert queue.full
        queue.pop_batch()
    assert not queue.full
    assert queue.put(b"")


def test_payload_count_limit_fills_queue() -> None:
    queue = SendQueue(Lane.RAFT, SMALL_LIMITS)
    assert sum(queue.put(b"") for _ in range(100)) == 20
    queue.pop_batch()
    assert queue.full
    queue.pop_batch()
    assert not queue.full


def test_last_payload_may_exceed_capacity() -> None:
    """Regression: a large payload was rejected unless the queue was empty, so a snapshot restarted forever."""
    queue = SendQueue(Lane.BULK, PeerLimits())
    assert queue.put(bytes(1000))
    assert queue.put(bytes(16 * MIB))
    assert not queue.put(b"x")
    assert [list(map(len, batch)) for batch in drain(queue)] == [[1000], [16 * MIB]]


def test_empty_queue_accepts_payload_larger_than_capacity() -> None:
    limits = PeerLimits()
    queue = SendQueue(Lane.BULK, limits)
    large = bytes(MAX_APPEND_BYTES)
    assert len(large) > limits.bulk_queue_bytes
    assert queue.put(large)
    assert not queue.put(b"x")
    assert queue.pop_batch() == [large]
    assert queue.put(b"x")


@pytest.mark.parametrize(
    ("lane", "size"),
    [(Lane.HEARTBEAT, 2 * MIB), (Lane.RAFT, 2 * MIB), (Lane.BULK, MAX_APPEND_BYTES + MIB)],
    ids=lambda value: getattr(value, "name", None),
)
def test_oversized_payload_raises_value_error(lane: Lane, size: int) -> None:
    queue = SendQueue(lane, PeerLimits())
    assert queue.put(bytes(size))
    with pytest.raises(ValueError, match=f"{lane.value} payload of {size + 1} bytes exceeds the limit of {size} bytes"):
        queue.put(bytes(size + 1))


def test_clear_counts_dropped_payloads() -> None:
    queue = SendQueue(Lane.RAFT, SMALL_LIMITS)
    for _ in range(25):
        queue.put(b"x")
    queue.clear()
    assert (len(queue), queue.queued_bytes, queue.dropped, queue.full) == (0, 0, 25, False)


def test_matches_reference_queue(seed: int) -> None:
    """Random puts and pops must keep the order, duplicate nothing, and account for every payload."""
    rng = random.Random(seed)
    queue = SendQueue(Lane.RAFT, SMALL_LIMITS)
    expected = deque[bytes]()
    put_count = 0
    popped_count = 0
    for number in range(2000):
        if rng.random() < 0.7:
            payload = b"%04d" % number + bytes(rng.randrange(120))
            put_count += 1
            if queue.put(payload):
                expected.append(payload)
        else:
            batch = queue.pop_batch()
            popped_count += len(batch)
            assert len(batch) <= SMALL_LIMITS.batch_payloads
            assert len(batch) <= 1 or sum(map(len, batch)) <= SMALL_LIMITS.batch_bytes
            for payload in batch:
                assert payload == expected.popleft()
        assert queue.queued_bytes <= SMALL_LIMITS.raft_queue_bytes + 124
        assert put_count == popped_count + queue.dropped + len(queue)
    popped_count += sum(map(len, drain(queue)))
    assert queue.queued_bytes == 0
    assert put_count == popped_count + queue.dropped


def test_payload_limits_exceed_largest_append_and_entry() -> None:
    limits = PeerLimits()
    assert limits.bulk_payload_bytes > MAX_APPEND_BYTES
    assert limits.raft_payload_bytes > MAX_ENTRY_BYTES
