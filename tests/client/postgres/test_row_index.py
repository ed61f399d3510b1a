import contextlib
import json
from collections.abc import Iterator

import pytest

from durable_streams_client.postgres.row_index import RowIndex, encode_synced_types


def event(key: str, operation: str = "insert", type_: str = "todos", **value: object) -> bytes:
    return json.dumps({"type": type_, "key": key, "value": value, "headers": {"operation": operation}}).encode()


@pytest.fixture
def index() -> Iterator[RowIndex]:
    with contextlib.closing(RowIndex()) as opened:
        yield opened


def test_compares_with_last_value_and_keeps_unvisited_rows(index: RowIndex) -> None:
    index.apply([event("1", a=0), event("1", "update", a=1), event("2", a=1), event("3", a=1), event("4", a=1)])
    index.apply([event("3", "delete")])
    assert [index.pop(event(key, a=1)) for key in "13"] == ["equal", "missing"]
    assert index.pop(event("2", a=1, b=2)) == "changed"
    assert list(index.iter_keys("todos")) == ["4"]


def test_field_remains_until_row_is_deleted(index: RowIndex) -> None:
    index.apply([event("1", a=1, b=1), event("1", "update", a=2)])
    index.apply([event("2", a=1, b=1), event("2", "delete"), event("2", a=2)])
    assert [index.pop(event(key, a=2)) for key in "12"] == ["has_extra_fields", "equal"]


def test_skips_other_messages_and_applies_reset(index: RowIndex) -> None:
    index.apply([event("1"), b'{"headers":{"control":"reset"}}', b"7", b"{}", event("2", "merge"), event("3")])
    assert list(index.iter_keys("todos")) == ["3"]


def test_remembers_last_synced_types(index: RowIndex) -> None:
    index.apply([encode_synced_types({"a", "b"}), encode_synced_types({"b"})])
    assert index.synced_types == ["b"]


def test_indexes_only_requested_types() -> None:
    with contextlib.closing(RowIndex(["todos"])) as index:
        index.apply([event("1"), event("1", type_="users")])
        assert (index.has_rows("todos"), index.has_rows("users")) == (True, False)
