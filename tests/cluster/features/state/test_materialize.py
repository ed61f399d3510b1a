"""Tests of event validation and materialization."""

import contextlib
import json
import tracemalloc
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from durable_streams_client.state import Collection
from durable_streams_client.state.events import build_change, parse_events
from durable_streams_client.state.materialize import ChangeBatch
from durable_streams_client.state.rows import MISSING
from durable_streams_cluster.features.state.materialize import (
    MAX_LENIENT_BYTES,
    EventTooLargeError,
    MaterializedRows,
    parse_event,
    validate_events,
)

RESET = {"headers": {"control": "reset"}}


def materialize(*messages: Any) -> MaterializedRows:
    state = MaterializedRows()
    for _ in state.apply(",".join(map(json.dumps, messages)).encode()):
        pass
    return state


def to_dict(state: MaterializedRows) -> dict[str, Any]:
    return {event["key"]: event["value"] for event in map(json.loads, state.events())}


def test_update_keeps_omitted_fields() -> None:
    first = build_change("insert", "t", "1", {"a": 1, "b": 2})
    assert to_dict(materialize(first, build_change("update", "t", "1", {"a": 9}))) == {"1": {"a": 9, "b": 2}}
    assert to_dict(
        materialize(first, build_change("delete", "t", "1"), build_change("upsert", "t", "1", {"a": 9}))
    ) == {"1": {"a": 9}}
    assert to_dict(materialize(first, RESET, build_change("insert", "t", "2", {}))) == {"2": {}}
    assert to_dict(materialize(first, build_change("update", "t", "1", [1]))) == {"1": [1]}


@pytest.mark.parametrize(
    "message",
    [1, [], {}, {"headers": 1}, {"headers": {}}, {"headers": {"operation": "merge"}, "type": "t", "key": "1"}]
    + [{"headers": {"operation": "insert"}, "type": "t", "key": key} for key in (1, "", None)],
)
def test_counts_non_event_messages(message: Any) -> None:
    state = materialize(message, build_change("insert", "t", "1", {}))
    assert (state.non_event_count, to_dict(state)) == (1, {"1": {}})


def test_preserves_number_formatting_and_lone_surrogates() -> None:
    state = MaterializedRows()
    body = rb'{"type":"t","key":"1","value":{"n":1.10,"s":"\ud83d"},"headers":{"operation":"insert"}} , 7'
    for _ in state.apply(body):
        pass
    assert (state.non_event_count, len(to_dict(state))) == (1, 1)
    assert to_dict(state)["1"]["s"] == "\ud83d"
    plain = MaterializedRows()
    for _ in plain.apply(b'{"type":"t","key":"1","value":{"n":1.10},"headers":{"operation":"insert"}}'):
        pass
    assert b'{"n":1.10}' in next(plain.events())


def test_accepts_lone_surrogates_only_in_small_events() -> None:
    template = rb'{"type":"t","key":"\ud83d","value":{"s":"%b"},"headers":{"operation":"insert"}}'
    list(validate_events(b",".join([template % (b"x" * 1000)] * 300)))
    with pytest.raises(ValueError, match=r"surrogate.* at `\$\[0\]`"):
        list(validate_events(template % (b"x" * MAX_LENIENT_BYTES)))


def test_large_append_is_applied_in_batches() -> None:
    event = json.dumps(build_change("insert", "t", "1", "x" * 1000)).encode()
    assert 10 < sum(1 for _ in MaterializedRows().apply(b",".join([event] * 1000))) < 40


KEYS = st.sampled_from(["1", "2", "\ud83d", "ä"])
VALUES = st.dictionaries(st.sampled_from("ab"), st.integers(0, 2) | st.just("\ud83d"))
EVENTS = st.builds(build_change, st.sampled_from(["insert", "update", "upsert", "delete"]), st.just("t"), KEYS, VALUES)


@given(st.lists(EVENTS | st.just(RESET), max_size=10))
def test_rows_round_trip_and_match_sdk(events: list[Any]) -> None:
    state = materialize(*events)
    assert state.non_event_count == 0
    replayed = MaterializedRows()
    for row in state.events():
        for _ in replayed.apply(row):
            pass
    assert to_dict(replayed) == to_dict(state)
    reader = ChangeBatch({"t": Collection("t", key="id")}, {"t": {}}, lambda _: None)
    reader.apply_events(parse_events(json.dumps(events).encode()))
    sdk_rows = {key: row for key, row in reader.changed["t"].items() if row is not MISSING}
    assert sdk_rows == {key: {**value, "id": key} for key, value in to_dict(state).items()}


@pytest.mark.parametrize("template", [b'{"headers":{"operation":[%b0]}}', b'{"key":"\\ud800","headers":{},"a":[%b0]}'])
def test_does_not_build_objects_for_large_message(template: bytes) -> None:
    message = template % ((b"[" * 50 + b"]" * 50 + b",") * 3_000)
    tracemalloc.start()
    try:
        with contextlib.suppress(EventTooLargeError):
            assert parse_event(message) is None
        assert tracemalloc.get_traced_memory()[1] < len(message)
    finally:
        tracemalloc.stop()
