"""A newer build writes the old encoding of every value that uses nothing new, and knows which level a value needs."""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Any, NamedTuple

import msgspec
import pytest

from durable_streams_cluster.common import formats
from durable_streams_cluster.common.errors import UnknownFormat
from durable_streams_cluster.common.formats import EncodedStruct, decode_json, find_addition, omit_unused_fields


class Color(Enum):
    OLD = 1
    NEW = 2


class Row(EncodedStruct, frozen=True, array_like=True, tag=7):
    old: int = 0
    second: int = 0
    third: tuple[int, ...] = ()


class NewRow(EncodedStruct, frozen=True, array_like=True, tag=8):
    pass


class Pair(NamedTuple):
    old: int
    new: int = 1_000


@dataclass(frozen=True)
class Info:
    pair: Pair
    new: str = ""


class Document(EncodedStruct, frozen=True):
    rows: dict[str, list[Row | NewRow]]
    color: Color = Color.OLD
    new: bool = False


ADDITIONS = {
    "Row.second": 2,
    "Row.third": 3,
    "NewRow": 2,
    "Color.NEW": 2,
    "Pair.new": 2,
    "Info.new": 2,
    "Document.new": 2,
}


@pytest.fixture(autouse=True)
def additions(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(formats, "ADDED_AT_LEVEL", ADDITIONS)
    yield
    formats._fields_to_visit.cache_clear()


@pytest.mark.parametrize(
    ("value", "encoded", "level"),
    [
        (Row(), [7, 0], 1),
        (Row(1, 2), [7, 1, 2], 2),
        (Row(1, third=(3,)), [7, 1, 0, [3]], 3),
        (Info(Pair(1, int("1000"))), {"pair": [1]}, 1),
        (Info(Pair(1, 2)), {"pair": [1, 2]}, 2),
        (Info(Pair(1), "x"), {"pair": [1], "new": "x"}, 2),
        (Document({"a": [Row()]}), {"rows": {"a": [[7, 0]]}, "color": 1}, 1),
        (Document({"a": [Row(1, 2)]}), {"rows": {"a": [[7, 1, 2]]}, "color": 1}, 2),
        (Document({"a": [NewRow()]}), {"rows": {"a": [[8]]}, "color": 1}, 2),
        (Document({}, Color.NEW), {"rows": {}, "color": 2}, 2),
        (Document({}, new=True), {"rows": {}, "color": 1, "new": True}, 2),
    ],
)
def test_value_has_encoding_of_lowest_level_that_it_needs(value: Any, encoded: object, level: int) -> None:
    data = msgspec.msgpack.encode(omit_unused_fields(value))
    assert data == msgspec.msgpack.encode(encoded)
    assert msgspec.msgpack.decode(data, type=type(value)) == value
    assert find_addition(value, level) is None
    assert (find_addition(value, 1) is None) == (level == 1)
    assert level == 1 or find_addition(value, level - 1) is not None


@pytest.mark.parametrize(
    ("name", "is_field"), [("Row.second", True), ("_Row.x", True), ("Row", False), ("Color.NEW", False), ("a.b", False)]
)
def test_only_added_field_slows_encoders(monkeypatch: pytest.MonkeyPatch, name: str, is_field: bool) -> None:
    monkeypatch.setattr(formats, "ADDED_AT_LEVEL", {name: 2})
    assert (formats._make_encoder(msgspec.msgpack.encode) is not msgspec.msgpack.encode) == is_field


def test_distinguishes_newer_record_from_malformed_one() -> None:
    with pytest.raises(UnknownFormat, match=r"the record has the format of a newer version .*`later`.*upgrade"):
        decode_json(b'{"rows": {}, "later": 1}', Document, "the record")
    with pytest.raises(msgspec.ValidationError):
        decode_json(b'{"rows": 1}', Document, "the record")
