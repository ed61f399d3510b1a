"""Tests that dropping superseded events yields the same rows, from whichever offset a reader resumes."""

import json
from itertools import accumulate
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from durable_streams_client.state.events import change
from durable_streams_cluster.features.state.materialize import Folded
from durable_streams_cluster.features.state.superseded import Void
from tests.cluster.features.state.test_materialize import EVENTS, RESET, rows

OTHERS = st.sampled_from(
    [RESET, {"say": "hi"}, {"headers": {"control": "snapshot-end"}}, change("update", "t", "1", 5)]
)
APPENDS = st.lists(st.lists(EVENTS | OTHERS, min_size=1, max_size=3), min_size=1, max_size=12)
Appends = list[tuple[int, bytes]]
"""Appends as pairs of end position and body."""


def stored(appends: list[list[Any]]) -> Appends:
    bodies = [",".join(map(json.dumps, events)).encode() for events in appends]
    return list(zip(accumulate(map(len, bodies)), bodies, strict=True))


def left(appends: Appends, learned: int, upto: int, old: int = 0) -> tuple[Appends, bool, bool]:
    """Compact the first ``upto`` appends, indexing those from ``first_indexed`` on.

    Returns:
        All appends after compaction, whether an expired deletion was dropped, and whether the surviving records can
        safely be placed after ``expired_upto``.
    """
    void = Void()
    for _, body in appends[learned:upto]:
        for _ in void.learn(body):
            pass
    void.begin(old)
    found: Appends = []
    behind, moves = old, True
    for number, (end, body) in enumerate(appends[:upto]):
        *_, rest = void.rest(end, body, learned=number >= learned)
        assert rest is not None
        if rest:
            behind = max(end, behind + len(rest))
            moves = moves and (behind == end or not void.is_strange)
            found.append((behind, rest))
    fits = moves and (not found or behind <= appends[upto - 1][0])
    return [*found, *appends[upto:]], void.forgot, fits


def seen(*parts: Appends) -> Folded:
    found = Folded()
    for part in parts:
        for _, body in part:
            for _ in found.take(body):
                pass
    return found


@pytest.mark.slow
@given(APPENDS, st.integers(0, 12), st.integers(0, 12), st.integers(0, 12))
@settings(max_examples=500)
@example([[change("upsert", "t", "1", {"a": 1})], [change("delete", "t", "1")], [{"say": "hi"}]], 1, 2, 1)
def test_all_come_to_the_same_rows(events: list[list[Any]], first: int, second: int, oldest: int) -> None:
    before = stored(events)
    truth = rows(seen(before))
    first, oldest = min(first, len(before)), min(oldest, len(before), first)
    once, _, _ = left(before, 0, first)
    # Compact again. The first result is filtered but not indexed, and deletions up to some position are dropped.
    learned = len(once) - (len(before) - first)
    old = before[oldest - 1][0] if oldest else 0
    upto = min(max(second, learned), len(once))
    twice, _, fits = left(once, learned, upto, old)
    for after, head in ((once, 0), (twice, old)):
        if head and not fits:
            continue
        assert rows(seen(after)) == truth
        assert seen(after).foreign == seen(before).foreign, "non-event messages are kept"
        for place, (end, _) in enumerate(before, 1):
            if end >= head:
                rest = [each for each in after if each[0] > end]
                all_read = seen(before[:place], rest)
                assert rows(all_read) == truth, f"reader that resumes at {end}"
                assert all_read.foreign == seen(before).foreign, "non-event messages are read exactly once"


def test_what_was_changed_since_is_void() -> None:
    events = [[change("upsert", "t", str(number % 3), {"n": number})] for number in range(30)]
    found, _, _ = left(stored(events), 0, 30)
    assert {key: value["n"] for key, value in rows(seen(found)).items()} == {"0": 27, "1": 28, "2": 29}
    assert len(found) == 3


def test_a_deletion_goes_once_it_is_old() -> None:
    before = stored([[change("insert", "t", "1", {"a": 1})], [change("delete", "t", "1")], [{"say": "hi"}]])
    assert left(before, 0, 3)[0] == before[1:]
    assert not left(before, 0, 3, old=before[0][0])[1]
    assert left(before, 0, 3, old=before[1][0]) == (before[2:], True, True)
    before = stored([[{"say": "hi"}], [change("delete", "t", "1")]])
    assert not left(before, 0, 2, old=before[1][0])[2], "a non-event message must not be read twice"


def test_fields_that_nobody_names_again_stay() -> None:
    before = stored([[change("update", "t", "1", each)] for each in ({"a": 1}, {"b": 1}, {"a": 2}, {"a": 3, "c": 1})])
    assert left(before, 0, 4)[0] == [before[1], before[3]]


def test_much_is_looked_at_in_steps() -> None:
    (append,) = stored([[change("insert", "t", str(number), "x" * 1000) for number in range(1000)]])
    void = Void()
    assert 10 < sum(1 for _ in void.learn(append[1])) < 20
    assert 10 < sum(1 for _ in void.rest(*append, learned=True)) < 20
    assert void.size >= 1000 * 250
