"""Encoding of table rows as Durable State change events, without I/O.

Snapshot rows and replicated rows both arrive as PostgreSQL's text and pass through the same ``RowEncoder``, so a row
has the same key and value whichever way it came.
"""

import contextlib
import re
from collections.abc import Callable, Collection, Sequence
from typing import Any, Literal

import msgspec

from durable_streams_client.postgres.pgoutput import UNCHANGED, Column, Delete, Insert, Update, Values
from durable_streams_client.postgres.routing import Route
from durable_streams_client.postgres.type_mapping import TypeMapper

JSON = "application/json"


class Headers(msgspec.Struct, gc=False, omit_defaults=True):
    """The headers of an event."""

    operation: Literal["insert", "update", "upsert", "delete"] | None = None
    txid: str | None = None
    control: str | None = None


class Event(msgspec.Struct, gc=False, omit_defaults=True, kw_only=True):
    """A Durable State event, whose value stays encoded."""

    type: str = ""
    key: str = ""
    value: msgspec.Raw = msgspec.Raw()
    headers: Headers


class IncompleteChangeError(Exception):
    """PostgreSQL has omitted a value that a change needs, because the table lacked ``REPLICA IDENTITY FULL``."""


_encode = msgspec.json.Encoder().encode
_split_array = msgspec.json.Decoder(list[msgspec.Raw]).decode
_decode_event = msgspec.json.Decoder(Event).decode
_ESCAPE = re.compile(rb"\\ud[89ab]..\\ud[c-f]..|(?P<lone_surrogate>\\ud[89a-f]..)|\\.", re.IGNORECASE)


def encode_write(
    operation: Literal["insert", "update"], event_type: str, key: str, value: bytes, txid: str | None = None
) -> bytes:
    """Encode the event that writes a row. ``value`` is a JSON object."""
    return _encode(Event(type=event_type, key=key, value=msgspec.Raw(value), headers=Headers(operation, txid)))


def encode_delete(event_type: str, key: str, txid: str | None = None) -> bytes:
    """Encode the event that deletes a row."""
    return _encode(Event(type=event_type, key=key, headers=Headers("delete", txid)))


def decode_events(data: bytes) -> list[Event]:
    """Decode comma-separated JSON messages, and omit those that are not events."""
    try:
        messages = _split_array(b"[%b]" % data)
    except msgspec.DecodeError:  # The server accepts lone surrogates from other writers, but msgspec rejects them.
        messages = _split_array(b"[%b]" % _ESCAPE.sub(lambda each: b"?" if each["lone_surrogate"] else each[0], data))
    events = []
    for message in messages:
        with contextlib.suppress(msgspec.DecodeError):
            events.append(_decode_event(message))
    return events


class RowEncoder:
    """The encoder for the rows of one table, valid until its columns change.

    Args:
        event_type: The ``type`` of the events.
        columns: The columns, in the order of a row's values.
        key_columns: The names of the primary key's columns, in the order of the key.
        types: A mapper that knows the types of the columns.
        route: The template of the rows' streams.
        synced_columns: The names of the columns that the events contain, or None for all.

    Raises:
        ValueError: There is no key column, or a column of the key or the route is not among the columns.
    """

    def __init__(
        self,
        event_type: str,
        columns: Sequence[Column],
        key_columns: Sequence[str],
        types: TypeMapper,
        route: Route,
        synced_columns: Collection[str] | None = None,
    ) -> None:
        self._event_type = event_type
        self._route = route
        names = [column.name for column in columns]
        if not key_columns or not {*key_columns, *route.columns} <= set(names):
            raise ValueError(
                f"cannot encode rows of {event_type}: the columns {names} must include a primary key and the columns "
                f"of the stream's path, but those are {list(key_columns)} and {route.columns}"
            )
        converters = {column.name: types.build_converter(column.type_oid) for column in columns}
        self._fields = [(n, name) for n, name in enumerate(names) if synced_columns is None or name in synced_columns]
        self._converters = [(name, convert) for _, name in self._fields if (convert := converters[name]) is not None]
        self._key_converters = [(names.index(name), converters[name]) for name in key_columns]
        self._route_indexes = [names.index(name) for name in route.columns]

    def route(self, values: Values) -> str | None:
        """Return the path of a row's stream, or None if a column of the route is NULL.

        Raises:
            ValueError: A value is not a valid path segment.
            IncompleteChangeError: PostgreSQL has omitted a value.
        """
        if not self._route_indexes:
            return self._route.template
        texts = [text for index in self._route_indexes if (text := values[index]) is not None]
        if UNCHANGED in texts:
            raise IncompleteChangeError
        return self._route.format(list(map(str, texts))) if len(texts) == len(self._route_indexes) else None

    def describe(self, values: Values) -> str:
        """Return a printable form of a row's key, even if the row cannot be encoded."""
        texts = (str(values[index]) for index, _ in self._key_converters)
        return ", ".join(texts).encode(errors="backslashreplace").decode()

    def key(self, values: Values) -> str:
        """Return a row's event key: the text of a single key column, or a JSON array of the texts of several.

        Raises:
            ValueError: The key is not valid Unicode.
            IncompleteChangeError: PostgreSQL has omitted a value.
        """
        parts = []
        for index, convert in self._key_converters:
            text = values[index]
            if text is None or text is UNCHANGED:
                raise IncompleteChangeError
            # Readers overwrite the key field with the key, so a column that maps to a string must use that string.
            if convert is not None and convert is not int and isinstance(value := convert(text), str):
                text = value
            parts.append(text)
        if len(parts) > 1:
            return _encode(parts).decode()
        # An event key must not be empty, so the empty string becomes two quotes. To avoid a collision, every value that
        # consists only of quotes also gets two more.
        key = parts[0].encode().decode()
        return key if key.strip('"') else key + '""'

    def encode_value(self, values: Values) -> bytes:
        """Encode the synced columns of a row as a JSON object.

        Raises:
            ValueError: A value is not valid Unicode, or does not have the format of its type.
            IncompleteChangeError: PostgreSQL has omitted a value.
        """
        row: dict[str, Any] = {name: values[index] for index, name in self._fields}
        if UNCHANGED in values and UNCHANGED in row.values():
            raise IncompleteChangeError
        for name, convert in self._converters:
            if (text := row[name]) is not None:
                row[name] = convert(text)
        return _encode(row)

    def encode_change(
        self, change: Insert | Update | Delete, txid: str, on_invalid: Callable[[str, str, str], None]
    ) -> list[tuple[str, bytes]]:
        """Return the path of each stream that a replicated change affects, with the comma-separated events for it.

        A row that changes its key or its stream is deleted and inserted. A row that cannot be encoded or routed is
        treated as absent, and its event type, its key and the reason are passed to ``on_invalid``.

        Raises:
            IncompleteChangeError: PostgreSQL has omitted a value.
        """
        old: tuple[str, str] | None = None
        if not isinstance(change, Insert):
            with contextlib.suppress(ValueError):  # The row was reported when it was written.
                old = self._locate(change.old if isinstance(change, Delete) else change.old or change.new)
        new = None
        value = b""
        if not isinstance(change, Delete):
            try:
                new, value = self._locate(change.new), self.encode_value(change.new)
            except ValueError as error:
                on_invalid(self._event_type, self.describe(change.new), str(error))
        if new is not None and new == old:
            return [(new[0], encode_write("update", self._event_type, new[1], value, txid))]
        events = [(old[0], encode_delete(self._event_type, old[1], txid))] if old else []
        if new is not None:
            insert = encode_write("insert", self._event_type, new[1], value, txid)
            if old is not None and old[0] == new[0]:
                return [(new[0], events[0][1] + b"," + insert)]
            events.append((new[0], insert))
        return events

    def _locate(self, values: Values) -> tuple[str, str] | None:
        path = self.route(values)
        return None if path is None else (path, self.key(values))
