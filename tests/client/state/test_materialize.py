"""Application of events to rows: the result matches the JavaScript library and ignores page boundaries."""

import json
from dataclasses import dataclass
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, ConfigDict, Field

from durable_streams_client.state import Change, Collection, Control, Malformed
from durable_streams_client.state.events import Event, read
from durable_streams_client.state.materialize import Fold
from durable_streams_client.state.rows import GONE


@dataclass(frozen=True)
class User:
    id: str
    a: int = 0
    b: int = 0


class Model(BaseModel):
    model_config = ConfigDict(strict=True)
    user_id: int = Field(alias="userId")
    b: int = 0


class Whole(msgspec.Struct):
    """A model whose fields are all required."""

    id: str
    a: int
    b: dict[int, float] | None


class Short(msgspec.Struct, omit_defaults=True, rename="camel"):
    user_id: str
    is_on: bool = False


def change(operation: Any, key: str, value: Any = None) -> Change:
    return Change(operation, "user", key, value, headers={"operation": operation})


def folded(events: list[Event], stored: dict[str, Any] | None = None, collection: Any = None) -> dict[str, Any]:
    """Return the rows of one collection after applying the events."""
    fold = Fold({"user": collection or Collection("user", key="id")}, {"user": stored or {}}, lambda _: None)
    fold.take(events)
    rows = ({} if fold.anew else stored or {}) | fold.changed["user"]
    return {key: row for key, row in rows.items() if row is not GONE}


@pytest.mark.parametrize("operation", ["insert", "update", "upsert"])
def test_fields_that_an_event_does_not_name_stay(operation: str) -> None:
    first = change("insert", "1", {"id": "1", "a": 1, "b": 2})
    assert folded([first, change(operation, "1", {"a": 9})]) == {"1": {"id": "1", "a": 9, "b": 2}}
    users = Collection("user", User, key="id")
    assert folded([first, change(operation, "1", {"a": 9})], collection=users) == {"1": User("1", 9, 2)}
    assert folded([first, change("delete", "1"), change(operation, "1", {"a": 9})]) == {"1": {"id": "1", "a": 9}}


def test_the_key_of_an_event_is_that_of_its_row() -> None:
    assert folded([change("insert", "1", {"n": 1})]) == {"1": {"n": 1, "id": "1"}}
    assert folded([change("insert", "1", {"id": "2"})]) == {"1": {"id": "1"}}
    assert folded([change("insert", "1", {"id": 1})]) == {"1": {"id": 1}}


def test_fields_may_have_other_names_in_json() -> None:
    for model, row in ((Model, Model(userId=7, b=1)), (Short, Short("7", is_on=True))):
        users: Any = Collection("user", model, key="user_id")
        made = users.insert(row)
        assert made["key"] == "7"
        assert "userId" in made["value"]
        assert folded([change("insert", "7", made["value"])], collection=users) == {"7": row}


def test_a_row_is_written_with_all_its_fields() -> None:
    users = Collection("user", Short, key="user_id")
    off = users.update(Short("7"))["value"]
    assert off == {"userId": "7", "isOn": False}
    assert folded([change("update", "7", off)], {"7": Short("7", is_on=True)}, users) == {"7": Short("7")}


def test_what_is_no_row_changes_nothing_and_is_told() -> None:
    told: list[Malformed] = []
    users = Collection("user", User, key="id")
    fold = Fold({"user": users}, {"user": {"1": User("1")}}, told.append)
    bad = [change("update", "1", value) for value in (None, 1, [], {"a": "x"})]
    fold.take([*bad, Malformed("not an object", 1), Change("insert", "other", "1", 1), change("update", "1", {"a": 2})])
    assert fold.changed == {"user": {"1": User("1", 2)}}
    assert [each.why.partition(": ")[2] or each.why for each in told] == [
        *["value is not a JSON object"] * 3,
        "Expected `int`, got `str` - at `$.a`",
        "not an object",
    ]


def test_a_snapshot_repeats_what_is_known() -> None:
    fold = Fold({"user": Collection("user", key="id")}, {"user": {"1": {"id": "1"}}}, lambda _: None)
    snapshot = [change("upsert", key, {"id": key}) for key in "12"]
    fold.take([Control("snapshot-start"), *snapshot, Control("snapshot-end")])
    assert fold.changed == {"user": {"2": {"id": "2"}}}


KEYS = st.sampled_from("12")
FIELDS = st.dictionaries(st.sampled_from("ab"), st.integers(0, 2))
WRITES = st.builds(change, st.sampled_from(["insert", "update", "upsert"]), KEYS, FIELDS)
DELETES = st.builds(change, st.just("delete"), KEYS)
CONTROLS = st.sampled_from([Control("reset"), Control("snapshot-start"), Control("snapshot-end")])


@given(st.lists(WRITES | DELETES | CONTROLS, max_size=12), st.integers(0, 12))
def test_pages_may_end_anywhere(events: list[Event], split: int) -> None:
    assert folded(events[split:], folded(events[:split])) == folded(events)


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
USUAL = st.builds(
    lambda key, value, headers: {"type": "user", "key": key, "value": {"id": key, **value}, "headers": headers},
    *(KEYS, FIELDS | VALUES, HEADERS),
)
ODD = st.fixed_dictionaries(
    {},
    optional={
        "type": st.sampled_from(["user", "other", "", 1]),
        "key": KEYS | JSON,
        "value": JSON,
        "headers": HEADERS | JSON | st.just({"control": "reset"}) | st.just({"control": "snapshot-start"}),
    },
)


@pytest.mark.slow
@pytest.mark.parametrize(("model", "key"), [(None, "id"), (User, "id"), (Whole, "id"), (Model, "user_id")])
@given(st.lists(USUAL | USUAL | ODD | JSON, max_size=8))
def test_pages_are_read_fast_as_they_are_with_patience(model: Any, key: str, messages: list[Any]) -> None:
    page = json.dumps(messages).encode()
    found = []
    for take in (Fold.read, lambda fold, page: fold.take(read(page))):
        told: list[Malformed] = []
        fold = Fold({"user": Collection("user", model, key=key)}, {"user": {}}, told.append)
        take(fold, page)
        found.append((fold.changed, fold.anew, list(fold.txids), told))
    assert found[0] == found[1]
