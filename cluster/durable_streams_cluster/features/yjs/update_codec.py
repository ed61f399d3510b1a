"""Codec for Yjs updates as the JavaScript library encodes them (Yjs update format v1, and lib0's ``any``).

This module does not use pycrdt (0.14), for three reasons. It accepts updates that browsers cannot decode, and such an
update would crash every client that opens the document. It miscounts positions after a split surrogate pair, which
browsers do produce. It also changes the values of large integers when it encodes them.
"""

import json
from collections.abc import Iterator
from typing import NamedTuple, NoReturn

from durable_streams_client._internal.lib0 import number, read_number

MOST = 2**53 - 1
"""The largest integer that JavaScript represents exactly."""
DEEPEST = 500
"""Maximum nesting depth. A few thousand levels overflow a browser's stack."""
_TOO_DEEP = f"values are nested more than {DEEPEST} levels deep"

GONE, DELETED, JSON, BYTES, TEXT, EMBED, FORMAT, TYPE, ANY, DOCUMENT, ABSENT = range(11)
"""Item kinds, numbered as in Yjs.

``GC`` is a garbage-collected range of which only the length is known. ``SKIP`` is a range that the update omits.
"""
LISTS = (JSON, ANY)
"""Kinds whose content is a list of values. Each value advances the clock by one."""
ORIGIN, RIGHT, KEYED = 0x80, 0x40, 0x20
TYPES, NAMED = 7, (3, 5)
"""The number of shared types, and the types that have a name (XML elements and XML hooks)."""

Place = tuple[int, int]
"""A Yjs ID: a client ID and a clock value of that client."""
Content = str | tuple[bytes, ...]
"""Text, or a tuple of encoded values."""


class Piece(NamedTuple):
    """A run of content that one client inserted (a struct, in Yjs terms)."""

    client: int
    clock: int
    """Total length of the client's earlier items. Text is measured in UTF-16 code units."""
    size: int
    kind: int
    content: Content = ()
    origin: Place | None = None
    """ID of the left neighbour at the time of insertion."""
    right: Place | None = None
    """ID of the right neighbour at the time of insertion."""
    keyed: bool = False
    """Whether the item is the value of a map key rather than an element of a sequence."""
    within: bytes = b""
    """The encoded parent and map key. Empty if the item has a left or right origin, which implies them."""

    @property
    def end(self) -> int:
        """The clock value just after the item."""
        return self.clock + self.size


class Range(NamedTuple):
    """A deleted range of one client's clock."""

    client: int
    clock: int
    size: int


def check(update: bytes) -> None:
    """Check that a browser can decode and apply an update.

    Raises:
        ValueError: The update is invalid.
    """
    depths: dict[Place, int] = {}
    """Nesting depths of the items that have an ancestor in this update, by their last ID."""
    for piece in read(update):
        if not piece.size:
            raise ValueError("item or deletion has length 0; pycrdt produces this for an insertion inside a character")
        if isinstance(piece, Piece):
            parent = parent_of(piece)
            for client, clock in filter(None, (piece.origin, piece.right, parent)):
                if client == piece.client and clock >= piece.clock:
                    raise ValueError("item refers to itself or to a later item of the same client")
            depth = depths.get(parent, 0) + 1 if parent else depths.get(piece.origin, 0) if piece.origin else 0
            if depth > DEEPEST:
                raise ValueError(f"shared types are nested more than {DEEPEST} levels deep")
            if depth:
                depths[piece.client, piece.end - 1] = depth


def parent_of(piece: Piece) -> Place | None:
    """Return the ID of an item's parent, or None if the parent is implied or is a root type."""
    if piece.within[:1] != b"\0":
        return None
    client, at = read_number(piece.within, 1)
    return client, read_number(piece.within, at)[0]


def read(update: bytes) -> Iterator[Piece | Range]:
    """Yield the items of an update, followed by its deleted ranges.

    Raises:
        ValueError: The update is malformed. Some results may already have been yielded.
    """
    reader = _Reader(update)
    for _ in range(reader.number()):
        count, client, clock = reader.number(), reader.number(), reader.number()
        for _ in range(count):
            piece = reader.piece(client, clock)
            clock = piece.end
            if piece.kind != ABSENT:
                yield piece
    for _ in range(reader.number()):
        client = reader.number()
        for _ in range(reader.number()):
            yield Range(client, reader.number(), reader.number())


def size_of(text: str) -> int:
    """Return the length of a text in UTF-16 code units. A character above U+FFFF counts as two."""
    return len(text) if text.isascii() else len(text.encode("utf-16-le")) // 2


class _Reader:
    """Decoder for one update. An excessive element count is harmless, because decoding fails at the end of input."""

    def __init__(self, update: bytes) -> None:
        self._update = update
        self._at = 0

    def number(self) -> int:
        at = self._at
        if at < len(self._update) and (value := self._update[at]) < 0x80:  # Fast path: most numbers fit in one byte.
            self._at = at + 1
            return value
        value, self._at = read_number(self._update, at)
        if value > MOST:
            raise ValueError(f"number ending at byte {self._at} exceeds 2**53 - 1")
        return value

    def piece(self, client: int, clock: int) -> Piece:
        info = self._take(1)[0]
        kind = info & 0x1F
        if kind in (GONE, ABSENT):
            return Piece(client, clock, self.number(), kind)
        origin = (self.number(), self.number()) if info & ORIGIN else None
        right = (self.number(), self.number()) if info & RIGHT else None
        begun = self._at
        if origin is right is None:
            match self.number():
                case 0:
                    self.number(), self.number()
                case 1:
                    self._string()
                case other:
                    raise ValueError(f"invalid parent tag {other}")
            if info & KEYED:
                self._string()
        within = self._update[begun : self._at]
        size, content = self._content(kind)
        return Piece(client, clock, size, kind, content, origin, right, bool(info & KEYED), within)

    def _content(self, kind: int) -> tuple[int, Content]:
        if kind == TEXT:
            text = self._string()
            return size_of(text), text
        if kind == DELETED:
            return self.number(), ()
        if kind in LISTS:
            values = tuple(self._value(kind) for _ in range(self.number()))
            return len(values), values
        return 1, (self._value(kind),)

    def _value(self, kind: int) -> bytes:
        """Validate one value of the given kind and return its encoded bytes."""
        begun = self._at
        match kind:
            case 2:
                self._json(may_be_undefined=True)
            case 3:
                self._take(self.number())
            case 5:
                self._json()
            case 6:
                self._string()
                self._json()
            case 7:
                self._type()
            case 8:
                self._any()
            case 9:
                self._string()
                if self._update[self._at : self._at + 1] != b"\x76":
                    raise ValueError("subdocument options must be an object")
                self._any()
            case _:
                raise ValueError(f"unknown content kind {kind}")
        return self._update[begun : self._at]

    def _type(self) -> None:
        type_ = self.number()
        if type_ >= TYPES:
            raise ValueError(f"unknown shared type {type_}")
        if type_ in NAMED:
            self._string()

    def _take(self, size: int) -> bytes:
        taken = self._update[self._at : self._at + size]
        if len(taken) < size:
            raise ValueError("unexpected end of update")
        self._at += size
        return taken

    def _string(self) -> str:
        return self._take(self.number()).decode()

    def _json(self, *, may_be_undefined: bool = False) -> None:
        text = self._string()
        if may_be_undefined and text == "undefined":
            return
        try:
            _check_depth(json.loads(text, parse_constant=_no_constant))
        except RecursionError:
            raise ValueError(_TOO_DEEP) from None

    def _any(self, depth: int = 0) -> None:
        if depth > DEEPEST:
            raise ValueError(_TOO_DEEP)
        match self._take(1)[0]:
            case 127 | 126 | 121 | 120:  # Undefined, null, false, true.
                pass
            case 125:
                self._integer()
            case 124:
                self._take(4)
            case 123 | 122:
                self._take(8)
            case 119:
                self._string()
            case 118:
                for _ in range(self.number()):
                    self._string()
                    self._any(depth + 1)
            case 117:
                for _ in range(self.number()):
                    self._any(depth + 1)
            case 116:
                self._take(self.number())
            case other:
                raise ValueError(f"unknown lib0 value tag {other}")

    def _integer(self) -> None:
        """Validate a signed varint. Its first byte holds six bits and the sign, and each later byte seven bits."""
        first = self._take(1)[0]
        if first & 0x80 and self.number() * 64 + (first & 0x3F) > MOST:
            raise ValueError("integer magnitude exceeds 2**53 - 1")


def _check_depth(value: object, depth: int = 0) -> None:
    """Enforce ``MAX_DEPTH`` on a decoded JSON value.

    The parser's own limit is unsuitable. Python 3.11 stops at about 1,000 levels, and 3.14 only when the stack is full.
    """
    if depth > DEEPEST:
        raise ValueError(_TOO_DEEP)
    if isinstance(value, (dict, list)):
        for each in value.values() if isinstance(value, dict) else value:
            _check_depth(each, depth + 1)


def _no_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not valid JSON")


def write(piece: Piece) -> bytes:
    """Encode an item. Its client and clock are omitted, because its position in the update implies them."""
    if piece.kind in (GONE, ABSENT):
        return bytes([piece.kind]) + number(piece.size)
    info = piece.kind | (ORIGIN if piece.origin else 0) | (RIGHT if piece.right else 0) | (KEYED if piece.keyed else 0)
    parts = [bytes([info]), *(number(each) for place in (piece.origin, piece.right) if place for each in place)]
    parts.append(piece.within)
    if isinstance(piece.content, str):
        text = piece.content.encode()
        parts += number(len(text)), text
    elif piece.kind == DELETED:
        parts.append(number(piece.size))
    else:
        if piece.kind in LISTS:
            parts.append(number(piece.size))
        parts += piece.content
    return b"".join(parts)
