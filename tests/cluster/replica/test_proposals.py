"""The proposal queue loses no write, whichever writes are rejected and in whichever order rejections arrive."""

from durable_streams_cluster.replica.proposals import WINDOW_BYTES, ProposalQueue
from durable_streams_cluster.streams.commands import Delete

MAX_BYTES = 10_000


def make_queue(count: int) -> ProposalQueue:
    proposals = ProposalQueue(run_id=7)
    for number in range(1, count + 1):
        proposals.add(Delete(f"path {number}"), number, 100, now_ms=number)
    return proposals


def take_tokens(proposals: ProposalQueue) -> list[object]:
    return [pending.token for pending in proposals.take(MAX_BYTES)]


def test_sends_writes_once_and_in_order() -> None:
    proposals = make_queue(3)
    assert take_tokens(proposals) == [1, 2, 3]
    assert take_tokens(proposals) == []


def test_abandoned_unsent_writes_do_not_leak() -> None:
    """Regression test: after an hour without a leader, all timed-out writes were still in memory."""
    proposals = make_queue(4)
    assert proposals.abandon(before_ms=3) == ([1, 2], [])
    assert len(proposals._unsent) == 2
    assert take_tokens(proposals) == [3, 4]


def test_requeues_rejected_write_and_all_later_ones() -> None:
    proposals = make_queue(4)
    assert take_tokens(proposals) == [1, 2, 3, 4]
    proposals.requeue_from(3)
    assert take_tokens(proposals) == [3, 4]


def test_late_rejection_keeps_queued_writes() -> None:
    """Regression test: writes were never resent if the leader changed between two rejections.

    During a leadership transfer, the leader rejected two batches. The writes of the first were already requeued for the
    new leader when the second rejection removed them from the queue.
    """
    proposals = make_queue(4)
    assert take_tokens(proposals) == [1, 2, 3, 4]
    proposals.requeue_all()
    proposals.requeue_from(3)
    assert take_tokens(proposals) == [1, 2, 3, 4]


def test_late_rejection_skips_applied_writes() -> None:
    proposals = make_queue(4)
    assert take_tokens(proposals) == [1, 2, 3, 4]
    proposals.requeue_all()
    assert proposals.on_applied(1) is not None
    proposals.requeue_from(4)
    assert take_tokens(proposals) == [2, 3, 4]
    assert proposals.on_applied(4) is not None
    proposals.requeue_from(4)
    assert take_tokens(proposals) == []


def test_inflight_bytes_stay_within_window() -> None:
    """Regression test: the connection dropped the excess, and all writes were resent indefinitely."""
    proposals = ProposalQueue(run_id=7)
    for number in range(1, 11):
        proposals.add(Delete(f"path {number}"), number, WINDOW_BYTES // 4, now_ms=number)

    def fill_window() -> list[object]:
        tokens: list[object] = []
        while proposals.has_unsent and not proposals.must_wait(WINDOW_BYTES):
            tokens += [pending.token for pending in proposals.take(1)]
        return tokens

    assert fill_window() == [1, 2, 3, 4]
    assert proposals.on_applied(1) is not None
    assert proposals.on_rejected([2], proposals.attempt, is_final=True)
    assert fill_window() == [5, 6]
    proposals.requeue_from(5)
    assert proposals.on_applied(6) is not None, "the previous leader committed write 6"
    assert fill_window() == [5, 7]
    proposals.abandon(before_ms=9)
    assert fill_window() == [9, 10]


def test_rejection_of_first_attempt_is_final() -> None:
    proposals = make_queue(3)
    assert take_tokens(proposals) == [1, 2, 3]
    assert [pending.token for pending in proposals.on_rejected([1, 3], 1, is_final=True)] == [1, 3]
    assert len(proposals) == 1


def test_rejection_is_not_final_if_write_was_sent_before() -> None:
    """Regression test: a write was stored twice after the client was wrongly told that nothing was stored.

    The new leader rejected the write, but already had it in its log from the previous leader.
    """
    proposals = make_queue(3)
    assert take_tokens(proposals) == [1, 2, 3]
    proposals.requeue_all()
    assert take_tokens(proposals) == [1, 2, 3]
    proposals.add(Delete("path 4"), 4, 100, now_ms=4)
    assert take_tokens(proposals) == [4]
    assert [pending.token for pending in proposals.on_rejected([2, 4], 2, is_final=True)] == [4]
    proposals.requeue_from(2)
    assert take_tokens(proposals) == [2, 3], "write 2 should still be pending"
    assert proposals.abandon(before_ms=9) == ([], [1, 2, 3])
