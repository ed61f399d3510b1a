"""Encoding and lenient decoding of State events."""

import json

import pytest

from durable_streams_client.state.events import Change, Control, Malformed, build_change, get_txid, parse_events

INSERT = {"type": "user", "key": "1", "value": {"n": 1}, "headers": {"operation": "insert", "txid": "t", "from": "x"}}


def test_decodes_change_and_control_events() -> None:
    events = parse_events(json.dumps([INSERT, {"headers": {"control": "reset"}}]).encode())
    assert events == [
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
def test_extracts_txid_from_any_event(headers: dict[str, object], txid: str | None) -> None:
    assert [get_txid(event) for event in parse_events(json.dumps([INSERT | {"headers": headers}]).encode())] == [txid]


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
def test_reports_invalid_message_as_malformed(message: object, reason: str) -> None:
    bad, good = parse_events(json.dumps([message, INSERT]).encode())
    assert isinstance(bad, Malformed)
    assert reason in bad.reason
    assert isinstance(good, Change)


def test_accepts_lone_surrogate() -> None:
    events = parse_events(b'[{"type":"t","key":"1","value":"\\ud83d","more":1,"headers":{"operation":"insert"}},7]')
    assert isinstance(events[0], Change)
    assert events[0].value == "\ud83d"
    assert isinstance(events[1], Malformed)


def test_change_event_round_trips() -> None:
    built = build_change("update", "user", "1", {"n": 2}, {"n": 1}, {"operation": "delete", "txid": "t"})
    (decoded,) = parse_events(json.dumps([built]).encode())
    assert decoded == Change("update", "user", "1", {"n": 2}, {"n": 1}, {"operation": "update", "txid": "t"})
    assert "value" not in build_change("delete", "user", "1")


@pytest.mark.parametrize("data", [b"", b"[", b"1", b"{}", b'"[]"'])
def test_rejects_non_array(data: bytes) -> None:
    with pytest.raises(ValueError, match=r"must be a JSON array|Expecting"):
        parse_events(data)
