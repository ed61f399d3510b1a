"""Parser for the messages of ``pgoutput``, PostgreSQL's logical replication plugin, without I/O.

It handles protocol version 1 with values in text format. The format is specified in the chapter
"Logical Replication Message Formats" of the PostgreSQL manual.
"""

import enum
import struct
from typing import Final

import msgspec


class Unchanged(enum.Enum):
    """The type of ``UNCHANGED``."""

    UNCHANGED = enum.auto()


UNCHANGED: Final = Unchanged.UNCHANGED
"""Placeholder for a TOAST value that an update did not change, and that PostgreSQL therefore did not send."""

Values = list[str | Unchanged | None]
"""A row's values in column order, in PostgreSQL's text format. None is NULL."""


class Begin(msgspec.Struct, gc=False):
    """The start of a committed transaction.

    Attributes:
        final_lsn: Position of the commit record.
        commit_time_s: Unix time of the commit.
        xid: The 32-bit transaction ID, which SQL returns as ``pg_current_xact_id()::xid``.
    """

    final_lsn: int
    commit_time_s: float
    xid: int


class Commit(msgspec.Struct, gc=False):
    """The end of a transaction.

    Attributes:
        commit_lsn: Position of the commit record.
        end_lsn: Position just after the commit record. Replication that starts there skips this transaction.
        commit_time_s: Unix time of the commit.
    """

    commit_lsn: int
    end_lsn: int
    commit_time_s: float


class Column(msgspec.Struct, frozen=True):
    """A published column."""

    name: str
    type_oid: int


class Relation(msgspec.Struct, frozen=True):
    """A table definition, sent before the first change in a session and again whenever it may have changed.

    ``identity`` has the names of the columns in the replica identity, which are all columns if that is ``FULL``.
    """

    oid: int
    schema: str
    name: str
    columns: tuple[Column, ...]
    identity: frozenset[str]


class Insert(msgspec.Struct, gc=False):
    """A row that was inserted into the table ``oid``, or that entered its row filter."""

    oid: int
    new: Values


class Update(msgspec.Struct, gc=False):
    """An updated row.

    Attributes:
        oid: The table.
        old: The previous values of the replica identity, with None for the other columns. PostgreSQL sends them only
            if the identity is ``FULL``, has changed or contains a TOAST value.
        new: The new values. A value is ``UNCHANGED`` only if ``old`` does not contain it either.
    """

    oid: int
    old: Values | None
    new: Values


class Delete(msgspec.Struct, gc=False):
    """A row that was deleted or that left the row filter. ``old`` has None outside the replica identity."""

    oid: int
    old: Values


class Truncate(msgspec.Struct, frozen=True):
    """The tables that one statement truncated."""

    oids: tuple[int, ...]


Message = Begin | Commit | Relation | Insert | Update | Delete | Truncate

_POSTGRES_EPOCH_S = 946_684_800  # 2000-01-01 in Unix time
_TEXT, _NULL, _UNCHANGED_TOAST, _NEW_TUPLE = b"tnuN"
_IDENTITY_FLAG = 1

_unpack_uint16 = struct.Struct("!H").unpack_from
_unpack_uint32 = struct.Struct("!I").unpack_from
_unpack_begin = struct.Struct("!xQqI").unpack
_unpack_commit = struct.Struct("!xxQQq").unpack


def parse_message(payload: bytes, codec: str = "utf-8") -> Message | None:
    """Parse one message. Return None for Type and Origin messages, which the connector does not need.

    Bytes that are invalid in ``codec`` become lone surrogates, so that only the encoding of their row fails.

    Raises:
        ValueError: The message is malformed or of an unknown kind.
    """
    kind = payload[:1]
    try:
        if kind == b"U":
            return _parse_update(payload, codec)
        if kind == b"I":
            return Insert(_unpack_uint32(payload, 1)[0], _parse_tuple(payload, 6, codec)[0])
        if kind == b"B":
            final_lsn, time_us, xid = _unpack_begin(payload)
            return Begin(final_lsn, time_us / 1e6 + _POSTGRES_EPOCH_S, xid)
        if kind == b"C":
            commit_lsn, end_lsn, time_us = _unpack_commit(payload)
            return Commit(commit_lsn, end_lsn, time_us / 1e6 + _POSTGRES_EPOCH_S)
        if kind == b"D":
            return Delete(_unpack_uint32(payload, 1)[0], _parse_tuple(payload, 6, codec)[0])
        if kind == b"R":
            return _parse_relation(payload, codec)
        if kind == b"T":
            return Truncate(struct.unpack_from(f"!{_unpack_uint32(payload, 1)[0]}I", payload, 6))
    except (struct.error, IndexError, ValueError) as error:
        raise ValueError(f"cannot parse pgoutput message of kind {kind!r}: {error}") from None
    if kind in (b"Y", b"O"):
        return None
    raise ValueError(f"cannot parse pgoutput message: unknown kind {kind!r}")


def _parse_tuple(payload: bytes, position: int, codec: str) -> tuple[Values, int]:
    """Return the values of the TupleData at ``position``, and the position after it."""
    (count,) = _unpack_uint16(payload, position)
    position += 2
    values: Values = []
    for _ in range(count):
        kind = payload[position]
        if kind == _TEXT:
            start = position + 5
            position = start + _unpack_uint32(payload, position + 1)[0]
            values.append(payload[start:position].decode(codec, "surrogateescape"))
        elif kind == _NULL:
            position += 1
            values.append(None)
        elif kind == _UNCHANGED_TOAST:
            position += 1
            values.append(UNCHANGED)
        else:
            raise ValueError(f"unsupported value format {chr(kind)!r}")
    if position > len(payload):
        raise ValueError("the last value is truncated")
    return values, position


def _parse_update(payload: bytes, codec: str) -> Update:
    (oid,) = _unpack_uint32(payload, 1)
    first, position = _parse_tuple(payload, 6, codec)
    if payload[5] == _NEW_TUPLE:
        return Update(oid, None, first)
    new, _ = _parse_tuple(payload, position + 1, codec)
    if UNCHANGED in new:
        # A TOAST value is never NULL, so None in the old row means that the column was not sent.
        new = [old if value is UNCHANGED and old is not None else value for old, value in zip(first, new, strict=True)]
    return Update(oid, first, new)


def _parse_string(payload: bytes, position: int, codec: str) -> tuple[str, int]:
    end = payload.index(0, position)
    return payload[position:end].decode(codec, "surrogateescape"), end + 1


def _parse_relation(payload: bytes, codec: str) -> Relation:
    schema, position = _parse_string(payload, 5, codec)
    name, position = _parse_string(payload, position, codec)
    (count,) = _unpack_uint16(payload, position + 1)  # Skips the kind of the replica identity.
    position += 3
    columns = []
    identity = set()
    for _ in range(count):
        flags = payload[position]
        column_name, position = _parse_string(payload, position + 1, codec)
        if flags & _IDENTITY_FLAG:
            identity.add(column_name)
        type_oid, _type_modifier = struct.unpack_from("!Ii", payload, position)
        position += 8
        columns.append(Column(column_name, type_oid))
    return Relation(_unpack_uint32(payload, 1)[0], schema, name, tuple(columns), frozenset(identity))
