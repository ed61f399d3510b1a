"""Encoding and decoding of Durable State events, without I/O.

A change event inserts, updates or deletes one row::

    {"type": "user", "key": "1", "value": {...}, "headers": {"operation": "insert", "txid": "..."}}

A control event, such as ``{"headers": {"control": "reset"}}``, applies to all rows. Decoding is lenient: an invalid
message or an unknown operation becomes a ``Malformed`` and does not affect the other messages.
"""

import json
from collections.abc import Mapping
from typing import Annotated, Any, Literal

import msgspec

Operation = Literal["insert", "update", "upsert", "delete"]
OPERATIONS = frozenset(("insert", "update", "upsert", "delete"))
CONTROLS = frozenset(("snapshot-start", "snapshot-end", "reset"))

Message = dict[str, Any]
"""An event in the JSON form that is appended to a stream."""


class Change(msgspec.Struct, frozen=True):
    """An event that inserts, updates or deletes one row."""

    operation: Operation
    type: str
    key: str
    value: Any = None
    old_value: Any = None
    headers: Mapping[str, Any] = {}


class Control(msgspec.Struct, frozen=True):
    """An event that applies to all rows. ``reset`` deletes them; the snapshot markers change nothing."""

    control: Literal["snapshot-start", "snapshot-end", "reset"]
    headers: Mapping[str, Any] = {}


class Malformed(msgspec.Struct, frozen=True):
    """A message that is not a valid event or does not match its collection, with the reason."""

    reason: str
    message: Any
    headers: Mapping[str, Any] = {}
    redacted_reason: str = "the message is not a valid event"
    """A reason that is safe to log. Unlike ``reason``, it has neither the row's key nor its values."""


Event = Change | Control | Malformed


def get_txid(event: Event) -> str | None:
    """Return an event's transaction ID, or None unless it is a non-empty string."""
    txid = event.headers.get("txid")
    return txid if type(txid) is str and txid else None


NonEmptyStr = Annotated[str, msgspec.Meta(min_length=1)]


class FastHeaders(msgspec.Struct, gc=False):
    """The headers that are needed to apply a change."""

    operation: Operation
    txid: str = ""


class FastChange(msgspec.Struct, gc=False):
    """A well-formed change event, reduced to the fields that are needed to apply it."""

    type: NonEmptyStr
    key: NonEmptyStr
    headers: FastHeaders
    value: msgspec.Raw = msgspec.Raw(b"null")


decode_fast_changes = msgspec.json.Decoder(list[FastChange]).decode
"""The fast path of ``parse_events``, about four times as fast.

It raises msgspec.DecodeError unless all events are valid changes.
"""


class _RawEvent(msgspec.Struct, gc=False):
    """The unvalidated fields of an event. Decoding to a struct is about three times as fast as to a ``dict``."""

    type: Any = None
    key: Any = None
    value: Any = None
    old_value: Any = None
    headers: Any = None


_decode = msgspec.json.Decoder(list[_RawEvent | list[Any] | str | float | bool | None]).decode


def parse_events(data: bytes) -> list[Event]:
    """Decode a JSON array of State events.

    Args:
        data: The JSON text, such as the ``data`` of a page.

    Returns:
        One ``Change``, ``Control`` or ``Malformed`` per element, in order.

    Raises:
        ValueError: The data is not a JSON array.
    """
    try:
        raw_events = _decode(data)
    except msgspec.DecodeError:  # For example a lone surrogate, which JavaScript writes and JSON allows.
        messages = json.loads(data)
        if not isinstance(messages, list):
            raise ValueError("events must be a JSON array") from None  # noqa: TRY004  # The argument's type is correct.
        return [_validate_event(_RawEvent(**_event_fields(raw)) if isinstance(raw, dict) else raw) for raw in messages]
    return [_validate_event(raw) for raw in raw_events]


def _event_fields(message: Mapping[str, Any]) -> dict[str, Any]:
    return {name: message[name] for name in _RawEvent.__struct_fields__ if name in message}


def _validate_event(raw: object) -> Event:
    if type(raw) is not _RawEvent:
        return Malformed("event is not a JSON object", raw)
    headers = raw.headers
    if type(headers) is not dict:
        return Malformed("event has no headers object", _to_message(raw))
    operation = headers.get("operation")
    if type(operation) is str and operation in OPERATIONS:
        if type(raw.type) is str and raw.type and type(raw.key) is str and raw.key:
            return Change(operation, raw.type, raw.key, raw.value, raw.old_value, headers)  # type: ignore[arg-type]
        return Malformed("type and key must be non-empty strings", _to_message(raw), headers)
    control = headers.get("control")
    if type(control) is str and control in CONTROLS:
        return Control(control, headers)  # type: ignore[arg-type]
    return Malformed(f"unknown operation {operation!r}", _to_message(raw), headers)


def _to_message(raw: _RawEvent) -> Message:
    return {name: value for name, value in msgspec.structs.asdict(raw).items() if value is not None}


def build_change(
    operation: Operation, type_: str, key: str, value: Any = None, old_value: Any = None, headers: Message | None = None
) -> Message:
    """Build a change event. ``headers`` are extra headers, which cannot override the operation."""
    event: Message = {"type": type_, "key": key}
    if operation != "delete":
        event["value"] = value
    if old_value is not None:
        event["old_value"] = old_value
    event["headers"] = {**(headers or {}), "operation": operation}
    return event


RESET: Message = {"headers": {"control": "reset"}}
"""The control event that deletes all rows."""
