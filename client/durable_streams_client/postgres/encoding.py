"""Encoding of table rows as Durable State change events, without I/O.

Snapshot rows and replicated rows both arrive as PostgreSQL's text and pass through the same ``RowEncoder``, so a row
has the same key and value whichever way it came.
"""

from collections.abc import Sequence
from typing import Any, Literal

import msgspec

from durable_streams_client.postgres.pgoutput import UNCHANGED, Column, Values
from durable_streams_client.postgres.type_mapping import TypeMapper


class _Headers(msgspec.Struct, gc=False, omit_defaults=True):
    operation: str
    txid: str | None = None


class _Write(msgspec.Struct, gc=False):
    type: str
    key: str
    value: dict[str, Any]
    headers: _Headers


class _Delete(msgspec.Struct, gc=False):
    type: str
    key: str
    headers: _Headers


_encode = msgspec.json.Encoder().encode


def encode_delete(event_type: str, key: str, txid: str | None = None) -> bytes:
    """Encode the event that deletes a row."""
    return _encode(_Delete(event_type, key, _Headers("delete", txid)))


class RowEncoder:
    """The encoder for the rows of one table, valid until its columns change.

    Args:
        event_type: The ``type`` of the events.
        columns: The columns, in the order of a row's values.
        key_columns: The names of the primary key's columns, in the order of the key.
        types: A mapper that knows the types of the columns.

    Raises:
        ValueError: There is no key column, or one is not among the columns.
    """

    def __init__(
        self, event_type: str, columns: Sequence[Column], key_columns: Sequence[str], types: TypeMapper
    ) -> None:
        self._event_type = event_type
        self._names = [column.name for column in columns]
        if not key_columns or not set(key_columns) <= set(self._names):
            raise ValueError(
                f"cannot encode rows of {event_type}: the columns {self._names} must include a primary key, "
                f"but the key is {list(key_columns)}"
            )
        converters = {column.name: types.build_converter(column.type_oid) for column in columns}
        self._converters = [(name, convert) for name, convert in converters.items() if convert is not None]
        self._key_converters = [(self._names.index(name), converters[name]) for name in key_columns]

    def key(self, values: Values) -> str:
        """Return a row's event key: the text of a single key column, or a JSON array of the texts of several.

        Raises:
            ValueError: The row lacks the value of a key column.
        """
        parts = []
        for index, convert in self._key_converters:
            text = values[index]
            if text is None or text is UNCHANGED:
                raise ValueError(
                    f"cannot encode a row of {self._event_type}: PostgreSQL did not send the key column "
                    f"{self._names[index]!r}; set the table's REPLICA IDENTITY to DEFAULT or FULL"
                )
            # Readers overwrite the key field with the key, so a column that maps to a string must use that string.
            if convert is not None and convert is not int and isinstance(value := convert(text), str):
                text = value
            parts.append(text)
        if len(parts) > 1:
            return _encode(parts).decode()
        # An event key must not be empty, so the empty string becomes two quotes. To avoid a collision, every value that
        # consists only of quotes also gets two more.
        key = parts[0]
        return key if key.strip('"') else key + '""'

    def encode(
        self, operation: Literal["insert", "update", "upsert"], values: Values, txid: str | None = None
    ) -> bytes:
        """Encode the event that writes a row. It omits ``UNCHANGED`` values, so readers keep the ones they have."""
        row: dict[str, Any] = dict(zip(self._names, values, strict=True))
        if UNCHANGED in values:
            row = {name: text for name, text in row.items() if text is not UNCHANGED}
        for name, convert in self._converters:
            if (text := row.get(name)) is not None:
                row[name] = convert(text)
        return _encode(_Write(self._event_type, self.key(values), row, _Headers(operation, txid)))

    def encode_update(self, old: Values | None, new: Values, txid: str | None = None) -> list[bytes]:
        """Encode an update as one event, or as a delete and an insert if it changed the key."""
        if old is not None and (old_key := self.key(old)) != self.key(new):
            return [encode_delete(self._event_type, old_key, txid), self.encode("insert", new, txid)]
        return [self.encode("update", new, txid)]
