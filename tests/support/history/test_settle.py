"""The checker on crash histories, in which reads after a restart settle the unknown outcomes."""

from typing import NamedTuple

import pytest

from tests.support.history.checker import check
from tests.support.history.records import START, Op, Recorder, line
from tests.support.history.settle import settle

SIZE = 40
GENERATIONS = {"a": 1, "f": 2, "g": 2, "b": 3, "e": 4, "i": 5}


def offset_at(path: str, records: int) -> str:
    """Return the offset in ``path`` after this many records."""
    generation = GENERATIONS.get("a" if path in "fg" and records <= 3 else path, 9)
    return f"{generation:016d}_{records * SIZE:016d}" if records else START


def lines(labels: str) -> str:
    return "".join(line(label, SIZE) for label in labels.split())


class StreamState(NamedTuple):
    """The content of a stream after the restart. ``tail`` counts records, and defaults to those in ``body``."""

    body: str = ""
    tail: int | None = None
    closed: bool = False


State = dict[str, StreamState | int]
"""By path, the stream or the HTTP status of its absence."""

A = "a1 a2 a3 a4"
INTACT: State = {
    "a": StreamState(lines(A)),
    "f": StreamState(lines("a1 a2 a3 f1")),
    "g": StreamState(lines("a1 a2 a3 f1")),
    "b": StreamState(lines("b1 b2"), closed=True),
    "c": 410,
    "h": StreamState(),
    "d": 404,
    "e": 404,
    "i": StreamState(lines("i1")),
}


class CrashHistory:
    """A history with every kind of operation, some of them interrupted by a crash."""

    def __init__(self) -> None:
        self.recorder = Recorder()
        self.ops: dict[str, Op] = {}
        self.add("create", "create", "a", 0)
        self.add("a1", "append", "a", 1, "a1")
        self.add("a2", "append", "a", 3, "a2 a3", producer=("w", 0, 0))
        self.add("fork", "create", "f", 3, source="a", at=offset_at("a", 3))
        self.add("a4", "append", "a", 4, "a4")
        self.add("unknown batch", "append", "a", None, "a5 a6", producer=("w", 0, 1))
        self.add("f1", "append", "f", 4, "f1")
        self.add("fork of the fork", "create", "g", 4, source="f", at=offset_at("f", 4))
        self.add("create b", "create", "b", 1, "b1")
        self.add("close b", "append", "b", 2, "b2", closes=True)
        self.add("too late", "append", "b", None, "b3", outcome="rejected", reason="closed")
        self.add("create c", "create", "c", 0)
        self.add("fork c", "create", "h", 0, source="c", at=START)
        self.add("delete c", "delete", "c", None, outcome="acked")
        self.add("create d", "create", "d", 0)
        self.add("delete d", "delete", "d", None, outcome="acked")
        self.add("unknown create", "create", "e", None, "e1")
        self.add("create i", "create", "i", 1, "i1")
        self.add("unknown delete", "delete", "i", None)

    def add(self, name: str, kind: str, path: str, end: int | None, labels: str = "", **fields: object) -> Op:
        """Record an operation, which is acknowledged at record ``end`` unless that is None."""
        op = self.ops[name] = self.recorder.add(Op(kind=kind, path=path, sent=self.recorder.now(0), **fields))
        op.body = lines(labels)
        if end is not None:
            op.outcome = "acked"
            op.next = offset_at(path, end)
        if op.outcome != "unknown":
            op.completed_at = self.recorder.now(0)
        return op

    def restart(self, changes: State) -> list[str]:
        """Read every stream as ``INTACT`` and ``changes`` describe it, and return the violations."""
        reads = {}
        for path, state in (INTACT | changes).items():
            if isinstance(state, int):
                reads[path] = self.add("", "read", path, None, outcome="rejected", reason="gone", status=state)
            else:
                tail = state.body.count("\n") if state.tail is None else state.tail
                reads[path] = self.add("", "read", path, tail, start=START, up_to_date=True, closed=state.closed)
                reads[path].body = state.body
        settle(self.recorder.ops, reads)
        return check(self.recorder.ops)


VALID: dict[str, State] = {
    "no unknown operation was applied": {},
    "unknown batch was applied": {"a": StreamState(lines(f"{A} a5 a6"))},
    "unknown create was applied": {"e": StreamState(lines("e1"))},
    "unknown delete was applied": {"i": 404},
}
INVALID: dict[str, State] = {
    "last append lost": {"a": StreamState(lines("a1 a2 a3"))},
    "first append lost": {"a": StreamState(lines("a2 a3 a4"), 4)},
    "part of a batch lost": {"a": StreamState(lines("a1 a2 a4"), 4)},
    "all records lost": {"a": StreamState()},
    "append duplicated": {"a": StreamState(lines(f"{A} a4"))},
    "batch duplicated": {"a": StreamState(lines(f"{A} a2 a3"))},
    "appends reordered": {"a": StreamState(lines("a2 a3 a1 a4"))},
    "batch split": {"a": StreamState(lines("a2 a1 a3 a4"))},
    "batch reversed": {"a": StreamState(lines("a1 a3 a2 a4"))},
    "unknown batch partly applied": {"a": StreamState(lines(f"{A} a5"))},
    "unknown batch before an earlier append": {"a": StreamState(lines("a1 a5 a6 a2 a3 a4"))},
    "record that was never sent": {"a": StreamState(lines(f"{A} z1"))},
    "record of another stream": {"a": StreamState(lines(f"{A} b1"))},
    "torn record": {"a": StreamState(lines(A)[:-4], 4)},
    "altered record": {"a": StreamState(lines(A).replace("a4|.", "a4|!"))},
    "tail before the end": {"a": StreamState(lines(A), 3)},
    "tail beyond the end": {"f": StreamState(lines("a1 a2 a3 f1"), 5)},
    "stream lost": {"a": 404},
    "close lost": {"b": StreamState(lines("b1 b2"))},
    "close and its record lost": {"b": StreamState(lines("b1"))},
    "record after the close": {"b": StreamState(lines("b1 b2 b3"), closed=True)},
    "closed at another offset": {"b": StreamState(lines("b1 b2"), 3, closed=True)},
    "closed without a request": {"a": StreamState(lines(A), closed=True)},
    "rejected append stored": {"b": StreamState(lines("b1 b3 b2"), closed=True)},
    "deleted stream resurrected": {"d": StreamState()},
    "soft-deleted stream resurrected": {"c": StreamState()},
    "404 despite a fork": {"c": 404},
    "410 without a fork": {"d": 410},
    "fork lost": {"f": 404},
    "fork lost its inherited records": {"f": StreamState(lines("f1"), 4)},
    "fork lost some inherited records": {"f": StreamState(lines("a1 f1"), 4)},
    "fork without appends lost all records": {"g": StreamState()},
    "fork inherited too much": {"f": StreamState(lines(f"{A} f1"))},
    "fork's record before inherited ones": {"f": StreamState(lines("a1 f1 a2 a3"))},
    "fork's append lost": {"f": StreamState(lines("a1 a2 a3"))},
    "nested fork lost a record": {"g": StreamState(lines("a2 a3 f1"), 4)},
    "nested fork reordered": {"g": StreamState(lines("a2 a3 a1 f1"))},
    "unknown create lost its record": {"e": StreamState()},
    "unknown delete removed only the records": {"i": StreamState()},
}


@pytest.mark.parametrize("name", VALID)
def test_accepts_valid_state_across_restarts(name: str) -> None:
    history = CrashHistory()
    assert history.restart(VALID[name]) == []
    assert history.restart(VALID[name]) == []


@pytest.mark.parametrize("name", INVALID)
def test_rejects_invalid_state(name: str) -> None:
    assert CrashHistory().restart(INVALID[name])


@pytest.mark.parametrize(
    ("name", "field", "value"),
    [
        ("a4", "outcome", "rejected"),
        ("create b", "outcome", "rejected"),
        ("a4", "next", offset_at("a", 3)),
        ("a1", "next", offset_at("a", 4)),
        ("close b", "closes", False),
        ("close b", "sent", 1_000),
        ("too late", "reason", "gone"),
    ],
)
def test_rejects_response_that_contradicts_the_state(name: str, field: str, value: object) -> None:
    history = CrashHistory()
    setattr(history.ops[name], field, value)
    assert history.restart({})


@pytest.mark.parametrize(("records", "closed"), [(f"{A} a5 a6", False), (A, True)])
def test_unknown_closing_append_is_atomic(records: str, closed: bool) -> None:
    history = CrashHistory()
    history.ops["unknown batch"].closes = True
    assert history.restart({"a": StreamState(lines(records), closed=closed)})


@pytest.mark.parametrize("applied_first", [False, True])
@pytest.mark.parametrize("name", [name for name in VALID if VALID[name]])
def test_settled_outcome_cannot_change(name: str, applied_first: bool) -> None:
    history = CrashHistory()
    assert history.restart(VALID[name] if applied_first else {}) == []
    assert history.restart({} if applied_first else VALID[name])
