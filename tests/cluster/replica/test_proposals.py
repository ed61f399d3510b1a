"""The proposal queue loses no write, whichever writes are rejected and in whichever order rejections arrive."""

from durable_streams_cluster.replica.proposals import WINDOW_BYTES, Proposals
from durable_streams_cluster.streams.commands import Delete

PLENTY = 10_000


def some(count: int) -> Proposals:
    proposals = Proposals(incarnation=7)
    for number in range(1, count + 1):
        proposals.add(Delete(f"path {number}"), number, 100, now_ms=number)
    return proposals


def given(proposals: Proposals) -> list[object]:
    return [own.token for own in proposals.take(PLENTY)]


def test_they_are_given_in_order_and_once() -> None:
    proposals = some(3)
    assert given(proposals) == [1, 2, 3]
    assert given(proposals) == []


def test_nothing_stays_of_what_was_given_up_before_a_leader_got_it() -> None:
    """Regression test: after an hour without a leader, all timed-out writes were still in memory."""
    proposals = some(4)
    assert proposals.give_up(before_ms=3) == ([1, 2], [])
    assert len(proposals._unsent) == 2
    assert given(proposals) == [3, 4]


def test_what_was_refused_is_given_again_with_all_behind_it() -> None:
    proposals = some(4)
    assert given(proposals) == [1, 2, 3, 4]
    proposals.give_again(3)
    assert given(proposals) == [3, 4]


def test_a_late_refusal_takes_nothing_from_those_that_wait() -> None:
    """Regression test: writes were never resent if the leader changed between two rejections.

    During a leadership transfer, the leader rejected two batches. The writes of the first were already requeued for the
    new leader when the second rejection removed them from the queue.
    """
    proposals = some(4)
    assert given(proposals) == [1, 2, 3, 4]
    proposals.give_all_again()
    proposals.give_again(3)
    assert given(proposals) == [1, 2, 3, 4]


def test_a_late_refusal_counts_only_what_still_waits() -> None:
    proposals = some(4)
    assert given(proposals) == [1, 2, 3, 4]
    proposals.give_all_again()
    assert proposals.applied(1) is not None
    proposals.give_again(4)
    assert given(proposals) == [2, 3, 4]
    assert proposals.applied(4) is not None
    proposals.give_again(4)
    assert given(proposals) == []


def test_no_more_is_under_way_than_a_connection_keeps() -> None:
    """Regression test: the connection dropped the excess, and all writes were resent indefinitely."""
    proposals = Proposals(incarnation=7)
    for number in range(1, 11):
        proposals.add(Delete(f"path {number}"), number, WINDOW_BYTES // 4, now_ms=number)

    def under_way() -> list[object]:
        taken: list[object] = []
        while proposals.waits and not proposals.is_held(WINDOW_BYTES):
            taken += [own.token for own in proposals.take(1)]
        return taken

    assert under_way() == [1, 2, 3, 4]
    assert proposals.applied(1) is not None
    assert proposals.refused([2], proposals.run, for_good=True)
    assert under_way() == [5, 6]
    proposals.give_again(5)
    assert proposals.applied(6) is not None, "the previous leader committed write 6"
    assert under_way() == [5, 7]
    proposals.give_up(before_ms=9)
    assert under_way() == [9, 10]


def test_what_a_leader_refused_at_once_is_certainly_not_stored() -> None:
    proposals = some(3)
    assert given(proposals) == [1, 2, 3]
    assert [own.token for own in proposals.refused([1, 3], 1, for_good=True)] == [1, 3]
    assert len(proposals) == 1


def test_what_was_given_before_is_not_called_refused() -> None:
    """Regression test: a write was stored twice after the client was wrongly told that nothing was stored.

    The new leader rejected the write, but already had it in its log from the previous leader.
    """
    proposals = some(3)
    assert given(proposals) == [1, 2, 3]
    proposals.give_all_again()
    assert given(proposals) == [1, 2, 3]
    proposals.add(Delete("path 4"), 4, 100, now_ms=4)
    assert given(proposals) == [4]
    assert [own.token for own in proposals.refused([2, 4], 2, for_good=True)] == [4]
    proposals.give_again(2)
    assert given(proposals) == [2, 3], "write 2 should still be pending"
    assert proposals.give_up(before_ms=9) == ([], [1, 2, 3])
