"""Collections with each kind of model, and the events that they build."""

from dataclasses import dataclass
from typing import Any, TypedDict

import msgspec
import pytest
from pydantic import BaseModel

from durable_streams_client.state import Collection, InvalidRowError, StateSchema
from durable_streams_client.state.rows import MISSING


@dataclass
class DataclassRow:
    id: str
    n: int = 0


class StructRow(msgspec.Struct):
    id: str
    n: int = 0


class PydanticRow(BaseModel):
    id: str
    n: int = 0


class TypedDictRow(TypedDict):
    id: str
    n: int


def require_even(value: Any) -> Any:
    if value["n"] % 2:
        raise ValueError("odd")
    return value


@pytest.mark.parametrize("model", [DataclassRow, StructRow, PydanticRow])
def test_builds_events_for_class_models(model: Any) -> None:
    users = Collection("user", model, key="id")
    event = users.insert(model(id="a", n=2), headers={"txid": "t"})
    assert event == {
        "type": "user",
        "key": "a",
        "value": {"id": "a", "n": 2},
        "headers": {"txid": "t", "operation": "insert"},
    }
    assert users.parse_row(event["value"]) == model(id="a", n=2)
    with pytest.raises(InvalidRowError, match=r"n|int"):
        users.parse_row({"id": "a", "n": "many"})
    changed = users.update(model(id="a", n=4), old=model(id="a", n=2))
    assert changed["old_value"] == {"id": "a", "n": 2}
    assert users.delete("a") == {"type": "user", "key": "a", "headers": {"operation": "delete"}}
    assert users.delete(model(id="b"))["old_value"] == {"id": "b", "n": 0}


@pytest.mark.parametrize("model", [DataclassRow, StructRow, PydanticRow, TypedDictRow])
def test_reads_bigint_from_string(model: Any) -> None:
    users = Collection("user", model, key="id")
    value = {"id": "1", "n": "9223372036854775807"}
    for encoded in (value, msgspec.Raw(msgspec.json.encode(value))):
        assert users.merge(MISSING, "1", encoded) == model(id="1", n=2**63 - 1)


def test_does_not_write_string_to_numeric_field() -> None:
    users: Collection[Any] = Collection("user", TypedDictRow, key="id")
    with pytest.raises(InvalidRowError, match="Expected `int`"):
        users.insert({"id": "1", "n": "2"})


def test_builds_events_for_dict_rows() -> None:
    for model in (None, TypedDictRow, require_even):
        users: Collection[Any] = Collection("user", model, key="id")
        assert users.upsert({"id": 7, "n": 2} if model is not TypedDictRow else {"id": "7", "n": 2})["key"] == "7"
        with pytest.raises(InvalidRowError, match="pass key="):
            users.insert({"id": "", "n": 2})
        assert users.insert({"id": "", "n": 2}, key="k")["key"] == "k"
    with pytest.raises(InvalidRowError, match="insert of user: odd"):
        Collection("user", require_even, key="id").insert({"id": "1", "n": 1})


def test_schema_inherits_collections_and_rejects_duplicate_types() -> None:
    class Base(StateSchema):
        users = Collection[Any]("user", key="id")

    class Derived(Base):
        rooms = Collection[Any]("room", key="id")

    assert list(Derived.collections) == ["users", "rooms"]
    with pytest.raises(TypeError, match="more than one collection of type user"):
        type("Twice", (Base,), {"again": Collection[Any]("user", key="id")})
