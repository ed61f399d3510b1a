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

    why: str
    message: Any
    headers: Mapping[str, Any] = {}


Event = Change | Control | Malformed


def txid_of(event: Event) -> str | None:
    """Return an event's transaction ID, or None unless it is a non-empty string."""
    txid = event.headers.get("txid")
    return txid if type(txid) is str and txid else None


Name = Annotated[str, msgspec.Meta(min_length=1)]


class UsualHeaders(msgspec.Struct, gc=False):
    """The headers that are needed to apply a change."""

    operation: Operation
    txid: str = ""


class Usual(msgspec.Struct, gc=False):
    """A well-formed change event, reduced to the fields that are needed to apply it."""

    type: Name
    key: Name
    headers: UsualHeaders
    value: msgspec.Raw = msgspec.Raw(b"null")


read_usual = msgspec.json.Decoder(list[Usual]).decode
"""The fast path of ``read``, about four times as fast.

It raises msgspec.DecodeError unless all events are valid changes.
"""


class _Read(msgspec.Struct, gc=False):
    """The unvalidated fields of an event. Decoding to a struct is about three times as fast as to a ``dict``."""

    type: Any = None
    key: Any = None
    value: Any = None
    old_value: Any = None
    headers: Any = None


_decode = msgspec.json.Decoder(list[_Read | list[Any] | str | float | bool | None]).decode


def read(data: bytes) -> list[Event]:
    """Decode a JSON array of State events.

    Args:
        data: The JSON text, such as the ``data`` of a page.

    Returns:
        One ``Change``, ``Control`` or ``Malformed`` per element, in order.

    Raises:
        ValueError: The data is not a JSON array.
    """
    try:
        found = _decode(data)
    except msgspec.DecodeError:  # For example a lone surrogate, which JavaScript writes and JSON allows.
        messages = json.loads(data)
        if not isinstance(messages, list):
            raise ValueError("events must be a JSON array") from None  # noqa: TRY004  # The argument's type is correct.
        return [_event(_Read(**_known(each)) if isinstance(each, dict) else each) for each in messages]
    return [_event(each) for each in found]


def _known(message: Mapping[str, Any]) -> dict[str, Any]:
    return {name: message[name] for name in _Read.__struct_fields__ if name in message}


def _event(read: object) -> Event:
    if type(read) is not _Read:
        return Malformed("event is not a JSON object", read)
    headers = read.headers
    if type(headers) is not dict:
        return Malformed("event has no headers object", _message(read))
    operation = headers.get("operation")
    if type(operation) is str and operation in OPERATIONS:
        if type(read.type) is str and read.type and type(read.key) is str and read.key:
            return Change(operation, read.type, read.key, read.value, read.old_value, headers)  # type: ignore[arg-type]
        return Malformed("type and key must be non-empty strings", _message(read), headers)
    control = headers.get("control")
    if type(control) is str and control in CONTROLS:
        return Control(control, headers)  # type: ignore[arg-type]
    return Malformed(f"unknown operation {operation!r}", _message(read), headers)


def _message(read: _Read) -> Message:
    return {name: value for name, value in msgspec.structs.asdict(read).items() if value is not None}


def change(
    operation: Operation, type_: str, key: str, value: Any = None, old_value: Any = None, headers: Message | None = None
) -> Message:
    """Build a change event. ``headers`` are extra headers, which cannot override the operation."""
    made: Message = {"type": type_, "key": key}
    if operation != "delete":
        made["value"] = value
    if old_value is not None:
        made["old_value"] = old_value
    made["headers"] = {**(headers or {}), "operation": operation}
    return made


RESET: Message = {"headers": {"control": "reset"}}
"""The control event that deletes all rows."""
