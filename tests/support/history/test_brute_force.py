"""Comparison of the checker with a brute-force linearizability search."""

from collections.abc import Sequence
from random import Random

from tests.support.history.checker import check
from tests.support.history.records import START, Op, line


def offset_at(position: int) -> str:
    return f"{1:016d}_{position:016d}" if position else START


def is_linearizable(ops: Sequence[Op], text: str = "", exists: bool = False) -> bool:
    """Return whether some order of the operations, each taking effect while in flight, explains their responses.

    An operation with an unknown outcome may take effect at any time after it was sent, or never.
    """
    completed = [op for op in ops if op.outcome != "unknown"]
    if not completed:
        return True
    first_response = min(op.completed_at or 0 for op in completed)
    for op in ops:
        if op.sent > first_response:
            continue
        rest = [other for other in ops if other is not op]
        if op.outcome == "unknown" and is_linearizable(rest, text, exists):
            return True
        after = _apply(op, text, exists)
        if after is not None and is_linearizable(rest, *after):
            return True
    return False


def _apply(op: Op, text: str, exists: bool) -> tuple[str, bool] | None:
    if op.kind == "create":
        return (text, True) if not exists else None
    if op.outcome == "rejected":
        return (text, exists) if not exists else None
    if not exists:
        return None
    if op.kind == "append":
        grown = text + op.body
        return (grown, True) if op.outcome == "unknown" or op.next == offset_at(len(grown)) else None
    return (text, True) if op.body == text else None


def random_history(random: Random) -> list[Op]:
    """Return a short, valid history of one stream."""
    ops: list[Op] = []
    text = ""
    exists = False
    for number in range(random.randint(3, 6)):
        kind = "create" if number == random.choice((0, 0, 1)) and not exists else random.choice(("append", "read"))
        op = Op(kind=kind, path="s", client=f"c{number}", sent=number - random.uniform(0, 1), outcome="acked")  # type: ignore[arg-type]
        op.completed_at = number + random.uniform(0, 1)
        if kind == "create":
            exists = True
            op.next = START
        elif not exists:
            op.outcome = "rejected"
            op.reason = "gone"
            op.body = line(f"x{number}") if kind == "append" else ""
        elif kind == "append":
            op.body = line(f"x{number}")
            text += op.body
            op.next = offset_at(len(text))
        else:
            op.body = text
            op.start = START
            op.next = offset_at(len(text))
            op.up_to_date = True
        if kind == "append" and random.random() < 0.2:
            op.outcome = "unknown"
            op.next = ""
            op.reason = ""
            op.completed_at = None
        ops.append(op)
    return ops


def mutate(random: Random, ops: list[Op]) -> None:
    """Shift an operation in time, or alter the result of a read."""
    op = random.choice(ops)
    reads = [other for other in ops if other.kind == "read" and other.outcome == "acked"]
    if reads and random.random() < 0.5:
        read = random.choice(reads)
        lines = read.body.splitlines(keepends=True)
        if lines and random.random() < 0.5:
            lines.pop()
        else:
            lines += [other.body for other in ops if other.kind == "append" and other.body not in lines][:1]
        read.body = "".join(lines)
        read.next = offset_at(len(read.body))
    elif op.completed_at is not None:
        shift = random.uniform(-6, 6)
        op.sent = op.sent + shift
        op.completed_at = op.completed_at + shift


def test_accepts_all_linearizable_histories_and_rejects_most_others() -> None:
    random = Random(5)
    valid = invalid = caught = 0
    for _ in range(1500):
        ops = random_history(random)
        if random.random() < 0.7:
            mutate(random, ops)
        violations = check(ops)
        if is_linearizable(sorted(ops, key=lambda op: op.sent)):
            valid += 1
            assert violations == [], ops
        else:
            invalid += 1
            caught += bool(violations)
    assert valid > 500
    assert invalid > 200
    assert caught > 0.97 * invalid
