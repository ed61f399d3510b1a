"""Application of events to rows: the result matches the JavaScript library and ignores page boundaries."""

import json
from dataclasses import dataclass
from typing import Any, Literal

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, Field

from durable_streams_client.state import Change, Collection, Control, Malformed
from durable_streams_client.state.events import Event, parse_events
from durable_streams_client.state.materialize import ChangeBatch
from durable_streams_client.state.rows import MISSING


@dataclass(frozen=True)
class User:
    id: str
    a: int = 0
    b: int = 0


class AliasedModel(BaseModel):
    model_config = ConfigDict(strict=True)
    user_id: int = Field(alias="userId")
    b: int = 0


class AllRequired(msgspec.Struct):
    """A model whose fields are all required."""

    id: str
    a: int
    b: dict[int, float] | None


class OmitsDefaults(msgspec.Struct, omit_defaults=True, rename="camel"):
    user_id: str
    is_on: bool = False


def change(operation: Any, key: str, value: Any = None) -> Change:
    return Change(operation, "user", key, value, headers={"operation": operation})


def materialize(events: list[Event], stored: dict[str, Any] | None = None, collection: Any = None) -> dict[str, Any]:
    """Return the rows of one collection after applying the events."""
    batch = ChangeBatch({"user": collection or Collection("user", key="id")}, {"user": stored or {}}, lambda _: None)
    batch.apply_events(events)
    rows = ({} if batch.is_reset else stored or {}) | batch.changed["user"]
    return {key: row for key, row in rows.items() if row is not MISSING}


@pytest.mark.parametrize("operation", ["insert", "update", "upsert"])
def test_keeps_omitted_fields(operation: str) -> None:
    first = change("insert", "1", {"id": "1", "a": 1, "b": 2})
    assert materialize([first, change(operation, "1", {"a": 9})]) == {"1": {"id": "1", "a": 9, "b": 2}}
    users = Collection("user", User, key="id")
    assert materialize([first, change(operation, "1", {"a": 9})], collection=users) == {"1": User("1", 9, 2)}
    assert materialize([first, change("delete", "1"), change(operation, "1", {"a": 9})]) == {"1": {"id": "1", "a": 9}}


def test_event_key_overrides_key_field() -> None:
    assert materialize([change("insert", "1", {"n": 1})]) == {"1": {"n": 1, "id": "1"}}
    assert materialize([change("insert", "1", {"id": "2"})]) == {"1": {"id": "1"}}
    assert materialize([change("insert", "1", {"id": 1})]) == {"1": {"id": 1}}


def test_supports_field_aliases() -> None:
    for model, row in ((AliasedModel, AliasedModel(userId=7, b=1)), (OmitsDefaults, OmitsDefaults("7", is_on=True))):
        users: Any = Collection("user", model, key="user_id")
        event = users.insert(row)
        assert event["key"] == "7"
        assert "userId" in event["value"]
        assert materialize([change("insert", "7", event["value"])], collection=users) == {"7": row}


def test_writes_default_values() -> None:
    users = Collection("user", OmitsDefaults, key="user_id")
    value = users.update(OmitsDefaults("7"))["value"]
    assert value == {"userId": "7", "isOn": False}
    assert materialize([change("update", "7", value)], {"7": OmitsDefaults("7", is_on=True)}, users) == {
        "7": OmitsDefaults("7")
    }


def test_skips_and_reports_invalid_rows() -> None:
    malformed: list[Malformed] = []
    users = Collection("user", User, key="id")
    batch = ChangeBatch({"user": users}, {"user": {"1": User("1")}}, malformed.append)
    bad = [change("update", "1", value) for value in (None, 1, [], {"a": "x"})]
    batch.apply_events(
        [*bad, Malformed("not an object", 1), Change("insert", "other", "1", 1), change("update", "1", {"a": 2})]
    )
    assert batch.changed == {"user": {"1": User("1", 2)}}
    assert [problem.reason.partition(": ")[2] or problem.reason for problem in malformed] == [
        *["value is not a JSON object"] * 3,
        "Expected `int`, got `str` - at `$.a`",
        "not an object",
    ]


@pytest.mark.parametrize("value", [None, 1, []])
def test_value_that_is_not_an_object_replaces_all_fields(value: Any) -> None:
    events = [change("insert", "1", {"a": 1}), change("update", "1", value)]
    assert materialize(events) == {}
    assert materialize([*events, change("update", "1", {"b": 2})]) == {"1": {"id": "1", "b": 2}}


@dataclass
class Choice:
    b: Literal["yes", "no"]


@pytest.mark.parametrize(
    ("model", "problem"),
    [
        (User, "field b: Expected `int`, got `str`"),
        (Choice, "field b: invalid value"),
        (AliasedModel, "field b: int_type"),
        (lambda value: int(value["b"]), "ValueError"),
    ],
)
def test_redacted_reason_has_no_key_or_value(model: Any, problem: str) -> None:
    malformed: list[Malformed] = []
    batch = ChangeBatch({"user": Collection("user", model, key="id")}, {"user": {}}, malformed.append)
    batch.apply_events([change("insert", "ann@example.com", {"userId": 1, "b": "secret"})])
    assert [each.redacted_reason for each in malformed] == [f"a row of user does not match its model: {problem}"]


def test_snapshot_skips_unchanged_rows() -> None:
    batch = ChangeBatch({"user": Collection("user", key="id")}, {"user": {"1": {"id": "1"}}}, lambda _: None)
    snapshot = [change("upsert", key, {"id": key}) for key in "12"]
    batch.apply_events([Control("snapshot-start"), *snapshot, Control("snapshot-end")])
    assert batch.changed == {"user": {"2": {"id": "2"}}}


KEYS = st.sampled_from("12")
FIELDS = st.dictionaries(st.sampled_from("ab"), st.integers(0, 2))
WRITES = st.builds(change, st.sampled_from(["insert", "update", "upsert"]), KEYS, FIELDS)
DELETES = st.builds(change, st.just("delete"), KEYS)
CONTROLS = st.sampled_from([Control("reset"), Control("snapshot-start"), Control("snapshot-end")])


@given(st.lists(WRITES | DELETES | CONTROLS, max_size=12), st.integers(0, 12))
def test_result_is_independent_of_page_boundaries(events: list[Event], split: int) -> None:
    assert materialize(events[split:], materialize(events[:split])) == materialize(events)


JSON = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text()
    | st.just("\ud800"),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.text(max_size=2) | st.just("1"), inner, max_size=2),
    max_leaves=4,
)
VALUES = st.fixed_dictionaries(
    {}, optional={"id": KEYS | JSON, "userId": st.integers(0, 2), "a": st.integers(0, 2) | JSON, "b": st.none() | JSON}
)
HEADERS = st.fixed_dictionaries(
    {"operation": st.sampled_from(["insert", "update", "upsert", "delete"])}, optional={"txid": st.text(max_size=1)}
)
WELL_FORMED = st.builds(
    lambda key, value, headers: {"type": "user", "key": key, "value": {"id": key, **value}, "headers": headers},
    *(KEYS, FIELDS | VALUES, HEADERS),
)
IRREGULAR = st.fixed_dictionaries(
    {},
    optional={
        "type": st.sampled_from(["user", "other", "", 1]),
        "key": KEYS | JSON,
        "value": JSON,
        "headers": HEADERS | JSON | st.just({"control": "reset"}) | st.just({"control": "snapshot-start"}),
    },
)


@pytest.mark.slow
@pytest.mark.parametrize(("model", "key"), [(None, "id"), (User, "id"), (AllRequired, "id"), (AliasedModel, "user_id")])
@given(st.lists(WELL_FORMED | WELL_FORMED | IRREGULAR | JSON, max_size=8))
def test_fast_path_matches_slow_path(model: Any, key: str, messages: list[Any]) -> None:
    page = json.dumps(messages).encode()
    results = []
    for apply in (ChangeBatch.apply_page, lambda batch, page: batch.apply_events(parse_events(page))):
        malformed: list[Malformed] = []
        batch = ChangeBatch({"user": Collection("user", model, key=key)}, {"user": {}}, malformed.append)
        apply(batch, page)
        results.append((batch.changed, batch.is_reset, list(batch.txids), malformed))
    assert results[0] == results[1]
