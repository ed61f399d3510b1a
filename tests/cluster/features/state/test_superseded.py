"""Tests that dropping superseded events yields the same rows, from whichever offset a reader resumes."""

import json
from itertools import accumulate
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from durable_streams_client.state.events import build_change
from durable_streams_cluster.features.state.materialize import MaterializedRows
from durable_streams_cluster.features.state.superseded import SupersededIndex
from tests.cluster.features.state.test_materialize import EVENTS, RESET, to_dict

SPECIAL_MESSAGES = st.sampled_from(
    [RESET, {"say": "hi"}, {"headers": {"control": "snapshot-end"}}, build_change("update", "t", "1", 5)]
)
APPENDS = st.lists(st.lists(EVENTS | SPECIAL_MESSAGES, min_size=1, max_size=3), min_size=1, max_size=12)
Appends = list[tuple[int, bytes]]
"""Appends as pairs of end position and body."""


def to_appends(appends: list[list[Any]]) -> Appends:
    bodies = [",".join(map(json.dumps, events)).encode() for events in appends]
    return list(zip(accumulate(map(len, bodies)), bodies, strict=True))


def compact(appends: Appends, first_indexed: int, upto: int, expired_upto: int = 0) -> tuple[Appends, bool, bool]:
    """Compact the first ``upto`` appends, indexing those from ``first_indexed`` on.

    Returns:
        All appends after compaction, whether an expired deletion was dropped, and whether the surviving records can
        safely be placed after ``expired_upto``.
    """
    index = SupersededIndex(b"salt")
    for _, body in appends[first_indexed:upto]:
        for _ in index.add(body):
            pass
    index.start_pass(expired_upto)
    kept: Appends = []
    new_end = expired_upto
    can_move = True
    has_dropped_deletion = False
    for number, (end, body) in enumerate(appends[:upto]):
        *_, surviving = index.filter_append(end, body, is_indexed=number >= first_indexed)
        assert surviving is not None
        has_dropped_deletion |= index.has_deletion and end <= expired_upto
        if surviving:
            new_end = max(end, new_end + 1)
            can_move = can_move and (new_end == end or not index.has_non_event)
            kept.append((new_end, surviving))
    fits = can_move and (not kept or new_end <= appends[upto - 1][0])
    return [*kept, *appends[upto:]], has_dropped_deletion, fits


def replay(*parts: Appends) -> MaterializedRows:
    state = MaterializedRows()
    for part in parts:
        for _, body in part:
            for _ in state.apply(body):
                pass
    return state


@pytest.mark.slow
@given(APPENDS, st.integers(0, 12), st.integers(0, 12), st.integers(0, 12))
@settings(max_examples=500)
@example([[build_change("upsert", "t", "1", {"a": 1})], [build_change("delete", "t", "1")], [{"say": "hi"}]], 1, 2, 1)
def test_readers_at_any_offset_get_same_rows(events: list[list[Any]], first: int, second: int, oldest: int) -> None:
    before = to_appends(events)
    expected = to_dict(replay(before))
    first, oldest = min(first, len(before)), min(oldest, len(before), first)
    once, _, _ = compact(before, 0, first)
    # Compact again. The first result is filtered but not indexed, and deletions up to some position are dropped.
    first_indexed = len(once) - (len(before) - first)
    expired_upto = before[oldest - 1][0] if oldest else 0
    upto = min(max(second, first_indexed), len(once))
    twice, _, fits = compact(once, first_indexed, upto, expired_upto)
    for after, head in ((once, 0), (twice, expired_upto)):
        if head and not fits:
            continue
        assert to_dict(replay(after)) == expected
        assert replay(after).non_event_count == replay(before).non_event_count, "non-event messages are kept"
        for read_count, (end, _) in enumerate(before, 1):
            if end >= head:
                remaining = [append for append in after if append[0] > end]
                resumed = replay(before[:read_count], remaining)
                assert to_dict(resumed) == expected, f"reader that resumes at {end}"
                assert resumed.non_event_count == replay(before).non_event_count, (
                    "non-event messages are read exactly once"
                )


def test_overwritten_events_are_superseded() -> None:
    events = [[build_change("upsert", "t", str(number % 3), {"n": number})] for number in range(30)]
    kept, _, _ = compact(to_appends(events), 0, 30)
    assert {key: value["n"] for key, value in to_dict(replay(kept)).items()} == {"0": 27, "1": 28, "2": 29}
    assert len(kept) == 3


def test_drops_expired_deletion() -> None:
    before = to_appends(
        [[build_change("insert", "t", "1", {"a": 1})], [build_change("delete", "t", "1")], [{"say": "hi"}]]
    )
    assert compact(before, 0, 3)[0] == before[1:]
    assert not compact(before, 0, 3, expired_upto=before[0][0])[1]
    assert compact(before, 0, 3, expired_upto=before[1][0]) == (before[2:], True, True)
    before = to_appends([[{"say": "hi"}], [build_change("delete", "t", "1")]])
    assert not compact(before, 0, 2, expired_upto=before[1][0])[2], "a non-event message must not be read twice"


def test_keeps_events_with_fields_not_overwritten() -> None:
    before = to_appends(
        [[build_change("update", "t", "1", fields)] for fields in ({"a": 1}, {"b": 1}, {"a": 2}, {"a": 3, "c": 1})]
    )
    assert compact(before, 0, 4)[0] == [before[1], before[3]]


def test_large_append_is_processed_in_batches() -> None:
    (append,) = to_appends([[build_change("insert", "t", str(number), {"x": "x" * 1000}) for number in range(1000)]])
    index = SupersededIndex(b"salt")
    assert 10 < sum(1 for _ in index.add(append[1])) < 40
    assert 10 < sum(1 for _ in index.filter_append(*append, is_indexed=True)) < 40
    assert 1000 * 28 <= index.size_bytes < 1000 * 30


def test_distinguishes_rows_that_share_a_bucket() -> None:
    events = [[build_change("upsert", "t", str(key), {"n": n}) for key in range(2000)] for n in range(2)]
    before = to_appends([events[0], events[1][::2]])
    assert [json.loads(b"[%b]" % body) for _, body in compact(before, 0, 2)[0]] == [events[0][1::2], events[1][::2]]


def test_deletion_supersedes_events_despite_many_later_changes() -> None:
    changes = [[build_change("update", "t", "1", {f"field {number}": 1})] for number in range(100)]
    before = to_appends([[build_change("insert", "t", "1", {"a": 1})], [build_change("delete", "t", "1")], *changes])
    assert compact(before, 0, len(before))[0] == before[1:]
