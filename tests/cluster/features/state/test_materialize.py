"""Tests of event validation and materialization."""

import json
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_client.state import Collection
from durable_streams_client.state.events import change, read
from durable_streams_client.state.materialize import Fold
from durable_streams_client.state.rows import GONE
from durable_streams_cluster.features.state.materialize import MOST_LENIENT, Folded, check

RESET = {"headers": {"control": "reset"}}


def folded(*messages: Any) -> Folded:
    found = Folded()
    for _ in found.take(",".join(map(json.dumps, messages)).encode()):
        pass
    return found


def rows(found: Folded) -> dict[str, Any]:
    return {each["key"]: each["value"] for each in map(json.loads, found.events())}


def test_fields_that_an_event_does_not_name_stay() -> None:
    first = change("insert", "t", "1", {"a": 1, "b": 2})
    assert rows(folded(first, change("update", "t", "1", {"a": 9}))) == {"1": {"a": 9, "b": 2}}
    assert rows(folded(first, change("delete", "t", "1"), change("upsert", "t", "1", {"a": 9}))) == {"1": {"a": 9}}
    assert rows(folded(first, RESET, change("insert", "t", "2", {}))) == {"2": {}}
    assert rows(folded(first, change("update", "t", "1", [1]))) == {"1": [1]}


@pytest.mark.parametrize(
    "message",
    [1, [], {}, {"headers": 1}, {"headers": {}}, {"headers": {"operation": "merge"}, "type": "t", "key": "1"}]
    + [{"headers": {"operation": "insert"}, "type": "t", "key": key} for key in (1, "", None)],
)
def test_what_is_no_event_is_counted(message: Any) -> None:
    found = folded(message, change("insert", "t", "1", {}))
    assert (found.foreign, rows(found)) == (1, {"1": {}})


def test_the_digits_of_a_number_and_half_a_character_are_kept() -> None:
    found = Folded()
    body = rb'{"type":"t","key":"1","value":{"n":1.10,"s":"\ud83d"},"headers":{"operation":"insert"}} , 7'
    for _ in found.take(body):
        pass
    assert (found.foreign, len(rows(found))) == (1, 1)
    assert rows(found)["1"]["s"] == "\ud83d"
    plain = Folded()
    for _ in plain.take(b'{"type":"t","key":"1","value":{"n":1.10},"headers":{"operation":"insert"}}'):
        pass
    assert b'{"n":1.10}' in next(plain.events())


def test_half_a_character_is_taken_where_each_message_can_be_looked_at() -> None:
    """Regression: lenient validation of half a million small messages blocked the node for a second."""
    event = rb'{"type":"t","key":"1","value":{"s":"\ud83d"},"headers":{"operation":"insert"}}'
    check(event)
    with pytest.raises(ValueError, match="hex escape"):
        check(b",".join([event] * (MOST_LENIENT // len(event) + 1)))


def test_much_is_looked_at_in_steps() -> None:
    event = json.dumps(change("insert", "t", "1", "x" * 1000)).encode()
    assert 10 < sum(1 for _ in Folded().take(b",".join([event] * 1000))) < 20


KEYS = st.sampled_from(["1", "2", "\ud83d", "ä"])
VALUES = st.dictionaries(st.sampled_from("ab"), st.integers(0, 2) | st.just("\ud83d"))
EVENTS = st.builds(change, st.sampled_from(["insert", "update", "upsert", "delete"]), st.just("t"), KEYS, VALUES)


@given(st.lists(EVENTS | st.just(RESET), max_size=10))
def test_rows_say_what_their_events_did_and_so_do_readers(events: list[Any]) -> None:
    found = folded(*events)
    assert found.foreign == 0
    again = Folded()
    for row in found.events():
        for _ in again.take(row):
            pass
    assert rows(again) == rows(found)
    reader = Fold({"t": Collection("t", key="id")}, {"t": {}}, lambda _: None)
    reader.take(read(json.dumps(events).encode()))
    theirs = {key: row for key, row in reader.changed["t"].items() if row is not GONE}
    assert theirs == {key: {**value, "id": key} for key, value in rows(found).items()}
