from typing import Any

import pytest

from durable_streams_client.postgres import SyncConfig, TableConfig
from durable_streams_client.postgres.config import default_slot_name


def build_config(**overrides: Any) -> SyncConfig:
    return SyncConfig(**{"dsn": "dbname=app", "stream": "app/db", "tables": [TableConfig("todos")], **overrides})


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("todos", ("public", "todos", "todos")),
        ("Shop.Orders", ("shop", "orders", "shop.orders")),
        ('public."My.""Table"', ("public", 'My."Table', 'My."Table')),
    ],
)
def test_table_name_follows_sql_quoting(name: str, expected: tuple[str, str, str]) -> None:
    table = TableConfig(name)
    assert (table.schema, table.table, table.event_type) == expected


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"name": "a.b.c"}, "SCHEMA.TABLE"),
        ({"name": "a", "columns": "id"}, "non-empty list"),
        ({"name": "a", "where": " "}, "is empty"),
        ({"name": "_postgres"}, "set another type"),
        ({"name": "a", "stream": "{org_id}/db"}, "must start with a fixed segment"),
    ],
)
def test_rejects_invalid_table(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        TableConfig(**settings)


@pytest.mark.parametrize(
    ("overrides", "message"),
    [
        ({"tables": []}, "at least one table"),
        ({"tables": [TableConfig("a"), TableConfig("public.A")]}, "listed 2 times"),
        ({"tables": [TableConfig("a"), TableConfig("b", type="a")]}, "event type 'a'"),
        ({"slot": "My-Slot"}, "lowercase"),
        ({"max_append_bytes": 1}, "at least 4096"),
        ({"stream": "/"}, "must be a stream path"),
        ({"stream": "org/{id}"}, "placeholders belong in a table's stream"),
        ({"stream": "app/db/-/sync"}, "invalid segment '-'"),
        ({"tables": [TableConfig("a", stream="app/{name}")]}, "matches the main stream"),
        ({"tables": [TableConfig("a", stream="org/{id}"), TableConfig("b", stream="org/admin")]}, "matches the stream"),
    ],
)
def test_rejects_invalid_config(overrides: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        build_config(**overrides)


def test_paths_ignore_outer_slashes() -> None:
    config = build_config(stream="/app/db/")
    assert (config.path, config.control_path, config.slot_name) == ("app/db", "app/db/-/sync", build_config().slot_name)


def test_fingerprint_changes_with_each_setting_that_selects_rows() -> None:
    tables = [
        TableConfig("a"),
        TableConfig("b", type="a"),
        TableConfig("other.a", type="a"),
        TableConfig("a", ["id"]),
        TableConfig("a", where="id > 0"),
        TableConfig("a", type="b"),
        TableConfig("a", json_as_text=True),
        TableConfig("a", stream="org/{id}"),
    ]
    assert len({build_config(tables=[table]).fingerprint for table in tables}) == len(tables)


def test_fingerprint_ignores_order_spelling_and_connection() -> None:
    first = build_config(tables=[TableConfig("a", ["id", "x"]), TableConfig("b")])
    tables = [TableConfig("public.B"), TableConfig("a", ["x", "id"])]
    assert build_config(tables=tables, dsn="host=other", takeover_timeout_s=5).fingerprint == first.fingerprint


def test_repr_omits_password() -> None:
    assert "hunter2" not in repr(build_config(dsn="postgresql://app:hunter2@db/app"))


def test_default_slot_names_are_valid_and_distinct() -> None:
    names = {default_slot_name(path) for path in ("a/b", "a_b", "A/b", "é" * 200, "x" * 200, "x" * 201)}
    assert len({build_config(slot=name).slot_name for name in names}) == 6
