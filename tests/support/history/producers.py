"""Checks of the responses to idempotent producers."""

from collections.abc import Callable, Iterator, Sequence

from tests.support.history.content import describe
from tests.support.history.records import Op

MayBeGone = Callable[[Op, Op], bool]


def check_producers(ops: Sequence[Op], may_be_gone: MayBeGone) -> Iterator[str]:
    """Check that the batches on one path are accepted in sequence, and rejected only for a valid reason."""
    batches: dict[tuple[str, int], dict[int, list[Op]]] = {}
    for op in ops:
        if op.producer is not None:
            producer_id, epoch, seq = op.producer
            batches.setdefault((producer_id, epoch), {}).setdefault(seq, []).append(op)
    for (producer_id, epoch), by_seq in batches.items():
        newer = [
            op
            for (other, other_epoch), other_batches in batches.items()
            if other == producer_id and other_epoch > epoch
            for op in _flatten(other_batches)
        ]
        for seq, group in by_seq.items():
            for op in group:
                yield from _check_batch(op, by_seq.get(seq - 1, []), newer, may_be_gone)


def _flatten(by_seq: dict[int, list[Op]]) -> list[Op]:
    return [op for group in by_seq.values() for op in group]


def _check_batch(op: Op, previous: Sequence[Op], newer: Sequence[Op], may_be_gone: MayBeGone) -> Iterator[str]:
    assert op.producer is not None
    if op.outcome == "acked":
        if op.duplicate and op.attempts == 1:
            yield f"{describe(op)} was sent once but reported as a duplicate"
        if op.producer[2] > 0 and not any(
            other.outcome != "rejected" and other.sent < _response_time(op) for other in previous
        ):
            yield f"{describe(op)} was accepted, but the previous batch was not"
        fenced = [other for other in newer if other.outcome == "acked" and _response_time(other) < op.sent]
        if fenced and not op.duplicate and not may_be_gone(fenced[0], op):
            yield f"{describe(op)} was accepted, but {describe(fenced[0])} had a newer epoch"
    if op.outcome == "rejected" and op.reason == "gap":
        for other in previous:
            if other.outcome == "acked" and _response_time(other) < op.sent and not may_be_gone(other, op):
                yield f"{describe(op)} was rejected as a sequence gap, but {describe(other)} had been acknowledged"
    if (
        op.outcome == "rejected"
        and op.reason == "fenced"
        and not any(other.sent < _response_time(op) for other in newer)
    ):
        yield f"{describe(op)} was rejected as fenced, but no newer epoch was in use"


def _response_time(op: Op) -> float:
    return float("inf") if op.completed_at is None else op.completed_at
