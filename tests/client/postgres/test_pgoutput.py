"""The pgoutput parser, on messages built from the specification. ``test_types_round_trip.py`` uses real ones."""

import struct

import pytest

from durable_streams_client.postgres.pgoutput import (
    UNCHANGED,
    Begin,
    Column,
    Commit,
    Delete,
    Insert,
    Message,
    Relation,
    Truncate,
    Update,
    parse_message,
)

OID = 2**32 - 2
PACKED_OID = struct.pack("!I", OID)


def tuple_data(*values: object) -> bytes:
    data = struct.pack("!H", len(values))
    for value in values:
        if isinstance(value, str):
            data += b"t" + struct.pack("!I", len(value.encode())) + value.encode()
        else:
            data += b"n" if value is None else b"u"
    return data


MESSAGES = {
    "begin": (b"B" + struct.pack("!QqI", 2**40, 1_500_000, 2**32 - 1), Begin(2**40, 946_684_801.5, 2**32 - 1)),
    "commit": (b"C\0" + struct.pack("!QQq", 7, 9, 0), Commit(7, 9, 946_684_800)),
    "relation": (
        b"R" + PACKED_OID + b"app\0t\0d\0\2\1id\0" + struct.pack("!Ii", 23, -1) + b"\0b\0" + struct.pack("!Ii", OID, 9),
        Relation(OID, "app", "t", (Column("id", 23), Column("b", OID)), identity=frozenset({"id"})),
    ),
    "relation with a full identity": (
        b"R" + PACKED_OID + b"app\0t\0f\0\1\1b\0" + struct.pack("!Ii", 23, -1),
        Relation(OID, "app", "t", (Column("b", 23),), identity=frozenset({"b"})),
    ),
    "insert": (b"I" + PACKED_OID + b"N" + tuple_data("", None, "é😀"), Insert(OID, ["", None, "é😀"])),
    "update": (b"U" + PACKED_OID + b"N" + tuple_data("1", UNCHANGED), Update(OID, None, ["1", UNCHANGED])),
    "update takes unchanged values from the old row": (
        b"U" + PACKED_OID + b"O" + tuple_data("1", "large", "x") + b"N" + tuple_data("2", UNCHANGED, None),
        Update(OID, ["1", "large", "x"], ["2", "large", None]),
    ),
    "update does not take NULL from the old key": (
        b"U" + PACKED_OID + b"K" + tuple_data("large", None) + b"N" + tuple_data(UNCHANGED, UNCHANGED),
        Update(OID, ["large", None], ["large", UNCHANGED]),
    ),
    "delete": (b"D" + PACKED_OID + b"K" + tuple_data("1", None), Delete(OID, ["1", None])),
    "truncate": (b"T" + struct.pack("!IBII", 2, 1, 5, OID), Truncate((5, OID))),
}


@pytest.mark.parametrize(("payload", "expected"), MESSAGES.values(), ids=MESSAGES)
def test_parses_message_and_rejects_every_prefix(payload: bytes, expected: Message) -> None:
    assert parse_message(payload) == expected
    for length in range(len(payload)):
        with pytest.raises(ValueError, match="cannot parse pgoutput message"):
            parse_message(payload[:length])


@pytest.mark.parametrize(("codec", "text"), [("utf-8", "\udce8"), ("latin-1", "è")])
def test_decodes_values_without_failing_on_invalid_bytes(codec: str, text: str) -> None:
    assert parse_message(b"I" + PACKED_OID + b"N\0\1t\0\0\0\1\xe8", codec) == Insert(OID, [text])


def test_skips_type_and_origin_messages() -> None:
    assert parse_message(b"Y" + PACKED_OID + b"public\0mood\0") is None
    assert parse_message(b"O" + bytes(8) + b"origin\0") is None


def test_rejects_streamed_transactions_and_binary_values() -> None:
    with pytest.raises(ValueError, match="unknown kind b'S'"):
        parse_message(b"S\0\0\0\1\1")
    with pytest.raises(ValueError, match="unsupported value format 'b'"):
        parse_message(b"I" + PACKED_OID + b"N\0\1b\0\0\0\0")
