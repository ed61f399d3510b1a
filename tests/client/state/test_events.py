"""Encoding and lenient decoding of State events."""

import json

import pytest

from durable_streams_client.state.events import Change, Control, Malformed, change, read, txid_of

INSERT = {"type": "user", "key": "1", "value": {"n": 1}, "headers": {"operation": "insert", "txid": "t", "from": "x"}}


def test_events() -> None:
    found = read(json.dumps([INSERT, {"headers": {"control": "reset"}}]).encode())
    assert found == [
        Change("insert", "user", "1", {"n": 1}, None, INSERT["headers"]),
        Control("reset", {"control": "reset"}),
    ]  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("headers", "txid"),
    [
        ({"operation": "insert", "txid": "t"}, "t"),
        ({"control": "reset", "txid": "t"}, "t"),
        ({"operation": "merge", "txid": "t"}, "t"),
        ({"operation": "insert", "txid": 1}, None),
        ({"operation": "insert", "txid": ""}, None),
        ({"operation": "insert"}, None),
    ],
)
def test_each_message_may_be_of_a_transaction(headers: dict[str, object], txid: str | None) -> None:
    assert [txid_of(each) for each in read(json.dumps([INSERT | {"headers": headers}]).encode())] == [txid]


@pytest.mark.parametrize(
    ("message", "reason"),
    [
        (1, "not a JSON object"),
        ([], "not a JSON object"),
        ({}, "no headers"),
        ({"headers": "x"}, "no headers"),
        (INSERT | {"headers": {"operation": "merge"}}, "'merge'"),
        (INSERT | {"headers": {"operation": []}}, "operation"),
        (INSERT | {"key": 1}, "key must be non-empty strings"),
        (INSERT | {"type": ""}, "type and key must be non-empty"),
        ({"headers": {"control": "stop"}}, "unknown operation None"),
    ],
)
def test_what_is_no_event_is_told_apart(message: object, reason: str) -> None:
    bad, good = read(json.dumps([message, INSERT]).encode())
    assert isinstance(bad, Malformed)
    assert reason in bad.why
    assert isinstance(good, Change)


def test_half_a_character_is_taken_as_javascript_writes_it() -> None:
    found = read(b'[{"type":"t","key":"1","value":"\\ud83d","more":1,"headers":{"operation":"insert"}},7]')
    assert isinstance(found[0], Change)
    assert found[0].value == "\ud83d"
    assert isinstance(found[1], Malformed)


def test_what_is_written_is_read() -> None:
    made = change("update", "user", "1", {"n": 2}, {"n": 1}, {"operation": "delete", "txid": "t"})
    (found,) = read(json.dumps([made]).encode())
    assert found == Change("update", "user", "1", {"n": 2}, {"n": 1}, {"operation": "update", "txid": "t"})
    assert "value" not in change("delete", "user", "1")


@pytest.mark.parametrize("data", [b"", b"[", b"1", b"{}", b'"[]"'])
def test_what_is_no_array_of_messages_is_refused(data: bytes) -> None:
    with pytest.raises(ValueError, match=r"must be a JSON array|Expecting"):
        read(data)
