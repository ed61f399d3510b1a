import itertools
import json

import pytest

from durable_streams_client.postgres.encoding import RowEncoder, encode_delete
from durable_streams_client.postgres.pgoutput import UNCHANGED, Column, Values
from durable_streams_client.postgres.type_mapping import TypeMapper
from durable_streams_client.state.events import Change, parse_events
from durable_streams_cluster.features.state.materialize import validate_events

COLUMNS = [Column("id", 23), Column("a", 25), Column("b", 25)]
AWKWARD_TEXTS = ["", '"', '""', '"""', ",", '","', "\\", "a", "a,", '["a","a"]']


def build_encoder(*key_columns: str) -> RowEncoder:
    return RowEncoder("public.t", COLUMNS, key_columns, TypeMapper([]))


def test_server_and_sdk_accept_the_events() -> None:
    encoder = build_encoder("id")
    events = [
        encoder.encode("insert", ["1", "x", None]),
        *encoder.encode_update(None, ["1", UNCHANGED, "y"], "7"),
        encode_delete("public.t", "1", "8"),
    ]
    body = b",".join(events)
    list(validate_events(body))
    assert parse_events(b"[%b]" % body) == [
        Change("insert", "public.t", "1", {"id": 1, "a": "x", "b": None}, headers={"operation": "insert"}),
        Change("update", "public.t", "1", {"id": 1, "b": "y"}, headers={"operation": "update", "txid": "7"}),
        Change("delete", "public.t", "1", headers={"operation": "delete", "txid": "8"}),
    ]


@pytest.mark.parametrize(("new_id", "expected"), [("1", [("update", "1")]), ("2", [("delete", "1"), ("insert", "2")])])
def test_update_becomes_delete_and_insert_only_if_key_changes(new_id: str, expected: list[tuple[str, str]]) -> None:
    events = map(json.loads, build_encoder("id").encode_update(["1", "x", None], [new_id, "y", None], "7"))
    assert [(event["headers"], event["key"]) for event in events] == [
        ({"operation": operation, "txid": "7"}, key) for operation, key in expected
    ]


def test_composite_key_is_json_array_in_key_order() -> None:
    assert build_encoder("b", "id").key(["1", None, "é"]) == '["é","1"]'


def test_distinct_rows_have_distinct_non_empty_keys() -> None:
    single = {build_encoder("a").key(["1", a, None]) for a in AWKWARD_TEXTS}
    composite = {build_encoder("a", "b").key(["1", a, b]) for a, b in itertools.product(AWKWARD_TEXTS, repeat=2)}
    assert "" not in single
    assert (len(single), len(composite)) == (len(AWKWARD_TEXTS), len(AWKWARD_TEXTS) ** 2)


def test_key_equals_the_converted_value_if_that_is_a_string() -> None:
    encoder = RowEncoder("t", [Column("at", 1184)], ["at"], TypeMapper([]))
    event = json.loads(encoder.encode("insert", ["2024-01-02 03:04:05+00"]))
    assert event["key"] == event["value"]["at"] == "2024-01-02T03:04:05.000000Z"


@pytest.mark.parametrize("values", [[None, "x", "y"], [UNCHANGED, "x", "y"]])
def test_rejects_row_without_key_value(values: Values) -> None:
    with pytest.raises(ValueError, match="did not send the key column 'id'"):
        build_encoder("id").encode("update", values)


@pytest.mark.parametrize("key_columns", [(), ("id", "missing")])
def test_rejects_columns_without_primary_key(key_columns: tuple[str, ...]) -> None:
    with pytest.raises(ValueError, match="must include a primary key"):
        build_encoder(*key_columns)
