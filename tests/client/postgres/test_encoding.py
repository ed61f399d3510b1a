import itertools
import json
from collections.abc import Collection

import pytest

from durable_streams_client.postgres.encoding import IncompleteChangeError, RowEncoder, decode_events, encode_delete
from durable_streams_client.postgres.pgoutput import UNCHANGED, Column, Delete, Insert, Update
from durable_streams_client.postgres.routing import Route
from durable_streams_client.postgres.type_mapping import TypeMapper
from durable_streams_client.state.events import Change, parse_events
from durable_streams_cluster.features.state.materialize import validate_events

RowMessage = Insert | Update | Delete

COLUMNS = [Column("id", 23), Column("a", 25), Column("b", 25)]
AWKWARD_TEXTS = ["", '"', '""', '"""', ",", '","', "\\", "a", "a,", '["a","a"]']
INVALID_TEXT = b"\xff".decode(errors="surrogateescape")


def build_encoder(*key_columns: str, stream: str = "db", synced: Collection[str] | None = None) -> RowEncoder:
    return RowEncoder("public.t", COLUMNS, key_columns, TypeMapper([]), Route(stream), synced)


def encode(encoder: RowEncoder, change: RowMessage) -> list[tuple[str, bytes]]:
    return encoder.encode_change(change, "7", lambda *report: pytest.fail(f"the row is invalid: {report}"))


def summarize(encoded: list[tuple[str, bytes]]) -> list[str]:
    """Return one text per stream, with its path and the operation and the key of each event."""
    return [
        f"{path}: {', '.join(f'{event.headers.operation} {event.key}' for event in decode_events(data))}"
        for path, data in encoded
    ]


def test_server_and_sdk_accept_the_events() -> None:
    changes: list[RowMessage] = [
        Insert(1, ["1", "x", None]),
        Update(1, None, ["1", "x", "y"]),
        Delete(1, ["1", None, None]),
    ]
    body = b",".join(data for change in changes for _, data in encode(build_encoder("id"), change))
    list(validate_events(body))
    assert parse_events(b"[%b]" % body) == [
        Change("insert", "public.t", "1", {"id": 1, "a": "x", "b": None}, headers={"operation": "insert", "txid": "7"}),
        Change("update", "public.t", "1", {"id": 1, "a": "x", "b": "y"}, headers={"operation": "update", "txid": "7"}),
        Change("delete", "public.t", "1", headers={"operation": "delete", "txid": "7"}),
    ]


ROUTED_CHANGES = {
    "insert": (Insert(1, ["1", "x", ""]), ["org/x: insert 1"]),
    "delete": (Delete(1, ["1", "x", ""]), ["org/x: delete 1"]),
    "update": (Update(1, ["1", "x", ""], ["1", "x", "new"]), ["org/x: update 1"]),
    "new key": (Update(1, ["1", "x", ""], ["2", "x", ""]), ["org/x: delete 1, insert 2"]),
    "new tenant": (Update(1, ["1", "x", ""], ["1", "y", ""]), ["org/x: delete 1", "org/y: insert 1"]),
    "new key and tenant": (Update(1, ["1", "x", ""], ["2", "y", ""]), ["org/x: delete 1", "org/y: insert 2"]),
    "to NULL": (Update(1, ["1", "x", ""], ["1", None, ""]), ["org/x: delete 1"]),
    "from NULL": (Update(1, ["1", None, ""], ["1", "x", ""]), ["org/x: insert 1"]),
    "stays NULL": (Update(1, ["1", None, ""], ["2", None, ""]), []),
    "from an invalid segment": (Update(1, ["1", "..", ""], ["1", "x", ""]), ["org/x: insert 1"]),
    "delete with an invalid segment": (Delete(1, ["1", "x/y", ""]), []),
    "delete with invalid text": (Delete(1, ["1", "x", INVALID_TEXT]), ["org/x: delete 1"]),
}


@pytest.mark.parametrize(("change", "expected"), ROUTED_CHANGES.values(), ids=ROUTED_CHANGES)
def test_routes_change_to_old_and_new_stream(change: RowMessage, expected: list[str]) -> None:
    encoded = encode(build_encoder("id", stream="org/{a}"), change)
    assert summarize(encoded) == expected
    assert all(event.headers.txid == "7" for _, data in encoded for event in decode_events(data))


def test_old_tenant_does_not_see_the_new_values() -> None:
    encoded = dict(encode(build_encoder("id", stream="org/{a}"), Update(1, ["1", "x", ""], ["1", "y", "secret"])))
    assert encoded["org/x"] == encode_delete("public.t", "1", "7")


INVALID_CHANGES = {
    "insert with an invalid segment": (Insert(1, ["1", "../y", ""]), []),
    "insert with invalid text": (Insert(1, ["1", "x", INVALID_TEXT]), []),
    "update to an invalid segment": (Update(1, ["1", "x", ""], ["1", "", ""]), ["org/x: delete 1"]),
    "update to an undecodable segment": (Update(1, ["1", "x", ""], ["1", INVALID_TEXT, ""]), ["org/x: delete 1"]),
    "update to invalid text": (Update(1, ["1", "x", ""], ["1", "x", INVALID_TEXT]), ["org/x: delete 1"]),
    "move with invalid text": (Update(1, ["2", "x", ""], ["1", "y", INVALID_TEXT]), ["org/x: delete 2"]),
}


@pytest.mark.parametrize(("change", "expected"), INVALID_CHANGES.values(), ids=INVALID_CHANGES)
def test_invalid_row_is_reported_and_treated_as_absent(change: RowMessage, expected: list[str]) -> None:
    reports: list[tuple[str, ...]] = []
    encoded = build_encoder("id", stream="org/{a}").encode_change(change, "7", lambda *each: reports.append(each))
    assert summarize(encoded) == expected
    assert [report[:2] for report in reports] == [("public.t", "1")]


@pytest.mark.parametrize(("key_columns", "description"), [(["a"], "\\udcff"), (["id", "a"], "1, \\udcff")])
def test_report_of_invalid_key_is_printable(key_columns: list[str], description: str) -> None:
    reports: list[tuple[str, ...]] = []
    encoder = build_encoder(*key_columns, synced=["id"])
    assert encoder.encode_change(Insert(1, ["1", INVALID_TEXT, ""]), "7", lambda *each: reports.append(each)) == []
    assert [report[1] for report in reports] == [description]


@pytest.mark.parametrize("excluded", ["secret", UNCHANGED, INVALID_TEXT], ids=["text", "TOAST", "invalid"])
def test_column_list_omits_other_columns_even_those_of_the_route(excluded: str) -> None:
    encoder = build_encoder("id", stream="org/{a}", synced=["id"])
    ((path, data),) = encode(encoder, Update(1, ["1", "x", "secret"], ["1", "x", excluded]))
    assert (path, json.loads(data)["value"]) == ("org/x", {"id": 1})


@pytest.mark.parametrize(
    "change",
    [
        Update(1, None, [None, "x", "y"]),
        Update(1, None, [UNCHANGED, "x", "y"]),
        Update(1, None, ["1", UNCHANGED, "y"]),
        Update(1, None, ["1", "x", UNCHANGED]),
        Delete(1, [None, "x", None]),
    ],
)
def test_rejects_change_with_omitted_value(change: RowMessage) -> None:
    with pytest.raises(IncompleteChangeError):
        encode(build_encoder("id", stream="org/{a}"), change)


def test_decodes_events_next_to_a_lone_surrogate_without_changing_them() -> None:
    value = rb'{"pair":"\uD83D\ude00","backslash":"\\ud800"}'
    event = b'{"type":"t","key":"1","value":%b,"headers":{"operation":"insert"}}' % value
    assert [bytes(each.value) for each in decode_events(rb'"\udc00\ud800",%b,{"a":"\uD800"}' % event)] == [value]


def test_composite_key_is_json_array_in_key_order() -> None:
    assert build_encoder("b", "id").key(["1", None, "é"]) == '["é","1"]'


def test_distinct_rows_have_distinct_non_empty_keys() -> None:
    single = {build_encoder("a").key(["1", a, None]) for a in AWKWARD_TEXTS}
    composite = {build_encoder("a", "b").key(["1", a, b]) for a, b in itertools.product(AWKWARD_TEXTS, repeat=2)}
    assert "" not in single
    assert (len(single), len(composite)) == (len(AWKWARD_TEXTS), len(AWKWARD_TEXTS) ** 2)


def test_key_equals_the_converted_value_if_that_is_a_string() -> None:
    encoder = RowEncoder("t", [Column("at", 1184)], ["at"], TypeMapper([]), Route("db"))
    event = json.loads(encode(encoder, Insert(1, ["2024-01-02 03:04:05+00"]))[0][1])
    assert event["key"] == event["value"]["at"] == "2024-01-02T03:04:05.000000Z"


@pytest.mark.parametrize(("key_columns", "stream"), [((), "db"), (("id", "missing"), "db"), (("id",), "org/{missing}")])
def test_rejects_columns_without_key_or_route(key_columns: tuple[str, ...], stream: str) -> None:
    with pytest.raises(ValueError, match="must include a primary key and the columns of the stream's path"):
        build_encoder(*key_columns, stream=stream)
