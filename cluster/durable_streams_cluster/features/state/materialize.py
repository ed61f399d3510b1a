"""Validation of change events (Durable State) and their materialization into rows, without I/O.

An insert, update or upsert sets the fields that its value contains and leaves the other fields of the row unchanged.
This matches the behaviour of the JavaScript client.
"""

import json
from collections.abc import Iterator
from typing import Literal

import msgspec

from durable_streams_cluster.streams.json_mode import iter_message_batches

OPERATIONS = frozenset(("insert", "update", "upsert", "delete"))
CONTROLS = frozenset(("reset", "snapshot-start", "snapshot-end"))


class _Headers(msgspec.Struct, gc=False):
    operation: str | None = None
    control: str | None = None


class Event(msgspec.Struct, gc=False):
    """A change event if ``headers`` has an operation, and otherwise a control message."""

    headers: _Headers
    type: str = ""
    key: str = ""
    value: msgspec.Raw = msgspec.Raw(b"null")
    """The value as undecoded JSON."""


MAX_LENIENT_BYTES = 256 * 1024
"""Maximum size of a message that is decoded leniently after strict decoding has failed.

That slow path builds an object for every JSON value, which would take seconds for millions of values.
"""
MAX_ERROR_CHARS = 300
"""Maximum length of a decoder's error message, which can quote a value of any size."""
MAX_FIELDS = 20_000
"""Maximum number of fields in a value that is decoded. It is estimated by counting commas."""
Fields = dict[str, msgspec.Raw]

_decode_event = msgspec.json.Decoder(Event).decode
_decode_fields = msgspec.json.Decoder(Fields).decode
_encode = msgspec.json.Encoder().encode


class _StrictHeaders(msgspec.Struct, gc=False):
    operation: Literal["insert", "update", "upsert", "delete"] | msgspec.UnsetType = msgspec.UNSET
    control: Literal["reset", "snapshot-start", "snapshot-end"] | msgspec.UnsetType = msgspec.UNSET


class _StrictEvent(msgspec.Struct, gc=False):
    headers: _StrictHeaders
    type: str = ""
    key: str = ""
    value: msgspec.Raw = msgspec.Raw(b"null")


_decode_strict = msgspec.json.Decoder(_StrictEvent).decode


def validate_events(body: bytes) -> Iterator[None]:
    """Check that every message of an append is an event that the JavaScript client can process.

    The generator yields between batches, so that the caller can pause.

    Raises:
        ValueError: A message is invalid. The error text gives its location.
    """
    message_count = 0
    for index, batch in enumerate(iter_message_batches(body)):
        if index:
            yield
        for message in batch:
            _validate_event(message, message_count)
            message_count += 1


def _validate_event(message: msgspec.Raw | bytes, index: int) -> None:
    try:
        event = _decode_strict(message)
    except (msgspec.DecodeError, RecursionError) as error:
        if len(message) <= MAX_LENIENT_BYTES and _is_valid_event(bytes(message)):
            return  # The decoder failed only on lone surrogates, which JavaScript can produce.
        cause, _, field = str(error)[:MAX_ERROR_CHARS].partition(" - at `$")
        raise ValueError(f"{cause} - at `$[{index}]{field or '`'}") from None
    if event.headers.operation is msgspec.UNSET:
        if event.headers.control is msgspec.UNSET:
            raise ValueError(f"missing `operation` or `control` - at `$[{index}].headers`")
    elif not (event.type and event.key):
        raise ValueError(f"`type` and `key` are required - at `$[{index}]`")
    elif event.headers.operation != "delete" and bytes(memoryview(event.value)[:1]) != b"{":
        raise ValueError(f"row value must be an object - at `$[{index}].value`")


def _is_valid_event(message: bytes) -> bool:
    """Return whether one message is a valid event, allowing lone surrogates in its strings."""
    if _has_too_many_fields(message) or parse_event(message) is None:
        return False
    try:
        document = json.loads(message)
        headers = document["headers"]
        if "operation" not in headers:
            return headers["control"] in CONTROLS
        has_type_and_key = all(isinstance(document[name], str) and document[name] for name in ("type", "key"))
        has_valid_value = headers["operation"] == "delete" or isinstance(document["value"], dict)
        return has_type_and_key and has_valid_value and headers["operation"] in OPERATIONS
    except ValueError, TypeError, KeyError, RecursionError:
        return False


class EventTooLargeError(ValueError):
    """An event that would take too long to decode; see ``MAX_FIELDS`` and ``MAX_LENIENT_BYTES``."""


def _has_too_many_fields(text: bytes) -> bool:
    return len(text) > MAX_FIELDS and text.count(b",") > MAX_FIELDS


def parse_event(message: bytes) -> Event | None:
    """Decode a message as an event. Return None if it is not one.

    Raises:
        EventTooLargeError: Only the lenient decoder could tell, and the message is too large for it.
    """
    if b'"headers"' not in message and b"\\" not in message:
        return None
    event: Event | None
    try:
        event = _decode_event(message)
    except (msgspec.DecodeError, RecursionError) as error:
        if len(message) <= MAX_LENIENT_BYTES:
            event = _parse_leniently(message)
        elif isinstance(error, msgspec.ValidationError):
            event = None
        else:
            raise EventTooLargeError(
                f"a message of more than {MAX_LENIENT_BYTES} bytes has a lone surrogate or is nested too deeply"
            ) from None
    if event is None:
        return None
    headers = event.headers
    if event.type and event.key and type(headers.operation) is str and headers.operation in OPERATIONS:
        headers.control = None
        return event
    if type(headers.control) is str and headers.control in CONTROLS:
        headers.operation = None
        return event
    return None


def _parse_leniently(message: bytes) -> Event | None:
    """Decode an event that may contain escaped lone surrogates, which JavaScript allows but UTF-8 does not."""
    if _has_too_many_fields(message):
        return None
    try:
        document = json.loads(message)
        headers = document["headers"]
        value = _to_raw_json(document.get("value"))
        type_ = document.get("type", "")
        key = document.get("key", "")
        if isinstance(headers, dict) and isinstance(type_, str) and isinstance(key, str):
            return Event(_Headers(headers.get("operation"), headers.get("control")), type_, key, value)
    except ValueError, TypeError, KeyError, AttributeError, RecursionError:
        pass
    return None


def parse_fields(value: msgspec.Raw) -> Fields | None:
    """Return the fields of a JSON object with their values undecoded, or None if the value is not an object.

    Raises:
        EventTooLargeError: The object exceeds ``MAX_FIELDS``.
    """
    if bytes(memoryview(value)[:1]) != b"{":
        return None
    if _has_too_many_fields(bytes(value)):
        raise EventTooLargeError(f"a row value has more than {MAX_FIELDS} fields or nested elements")
    try:
        return _decode_fields(value)
    except msgspec.DecodeError, RecursionError:  # The value may contain a lone surrogate.
        try:
            return {name: _to_raw_json(field_value) for name, field_value in json.loads(bytes(value)).items()}
        except ValueError, RecursionError:
            return None


def _to_raw_json(value: object) -> msgspec.Raw:
    return msgspec.Raw(json.dumps(value, allow_nan=False).encode())


class MaterializedRows:
    """The rows that result from a sequence of events, by type and key.

    A row is stored as its fields, or as raw JSON if its value is not an object.
    """

    def __init__(self) -> None:
        self._rows: dict[tuple[str, str], Fields | msgspec.Raw] = {}
        self.non_event_count = 0
        """Number of messages that were skipped because they are not events."""

    def apply(self, body: bytes) -> Iterator[None]:
        """Apply the messages of one append, yielding between batches so that the caller can pause.

        Raises:
            EventTooLargeError: An event would take too long to decode.
        """
        for index, batch in enumerate(iter_message_batches(body)):
            if index:
                yield
            for message in batch:
                self._apply_message(bytes(message))

    def _apply_message(self, message: bytes) -> None:
        event = parse_event(message)
        if event is None:
            self.non_event_count += 1
        elif event.headers.operation is not None:
            self._apply_change((event.type, event.key), event.headers.operation, event.value)
        elif event.headers.control == "reset":
            self._rows = {}

    def _apply_change(self, row_id: tuple[str, str], operation: str, value: msgspec.Raw) -> None:
        if operation == "delete":
            self._rows.pop(row_id, None)
            return
        existing = self._rows.get(row_id)
        fields = parse_fields(value)
        if fields is not None and isinstance(existing, dict):
            existing.update(fields)
        else:
            self._rows[row_id] = value if fields is None else fields

    def events(self) -> Iterator[bytes]:
        """Yield one encoded upsert event for each row."""
        for row_id, value in self._rows.items():
            type_, key = map(_to_raw_json, row_id)
            yield b'{"type":%b,"key":%b,"value":%b,"headers":{"operation":"upsert"}}' % (
                bytes(type_),
                bytes(key),
                _encode(value),
            )
