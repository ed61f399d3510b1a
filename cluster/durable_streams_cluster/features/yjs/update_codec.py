"""What an update of Yjs consists of: as browsers read and write it (encoding 1 of Yjs, and ``any`` of lib0). Pure.

The library for Python (pycrdt 0.14) is not asked here. It takes what browsers cannot read, which would end every one
that comes by; it counts wrongly behind an emoji that was cut in half, which browsers do; and it writes large integers
as other values than they were.
"""

import json
from collections.abc import Iterator
from typing import NamedTuple, NoReturn

from durable_streams_client._internal.lib0 import number, read_number

MOST = 2**53 - 1
"""The largest number that browsers can read."""
DEEPEST = 500
"""Of what is within each other. Some thousand are too much for a browser."""
_TOO_DEEP = f"more than {DEEPEST} values are within each other"

GONE, DELETED, JSON, BYTES, TEXT, EMBED, FORMAT, TYPE, ANY, DOCUMENT, ABSENT = range(11)
"""What a piece holds. Of what is ``GONE``, nothing is known but its size; what is ``ABSENT`` has not come yet."""
LISTS = (JSON, ANY)
"""Of values, each of which counts."""
ORIGIN, RIGHT, KEYED = 0x80, 0x40, 0x20
TYPES, NAMED = 7, (3, 5)
"""How many types there are, and which have a name: elements and hooks of XML."""

Place = tuple[int, int]
"""Which client wrote something, and how much of theirs is before it."""
Content = str | tuple[bytes, ...]
"""A text, or values as they are written."""


class Piece(NamedTuple):
    """What one client wrote at a time."""

    client: int
    clock: int
    """How much of theirs is before it, in characters of UTF-16, values and other things."""
    size: int
    kind: int
    content: Content = ()
    origin: Place | None = None
    """What stood to its left."""
    right: Place | None = None
    keyed: bool = False
    """It is the value of a key, and no part of a list."""
    within: bytes = b""
    """What it is a part of, as that is written, where neither ``origin`` nor ``right`` says it."""

    @property
    def end(self) -> int:
        """The clock behind it."""
        return self.clock + self.size


class Range(NamedTuple):
    """What is no more."""

    client: int
    clock: int
    size: int


def check(update: bytes) -> None:
    """Raise ValueError: a browser could not read it."""
    depths: dict[Place, int] = {}
    """How deep things are that are within others of this update."""
    for piece in read(update):
        if not piece.size:
            raise ValueError("something in it has no size; pycrdt writes so what was put inside of a character")
        if isinstance(piece, Piece):
            parent = parent_of(piece)
            for client, clock in filter(None, (piece.origin, piece.right, parent)):
                if client == piece.client and clock >= piece.clock:
                    raise ValueError("something in it builds on what comes later")
            depth = depths.get(parent, 0) + 1 if parent else depths.get(piece.origin, 0) if piece.origin else 0
            if depth > DEEPEST:
                raise ValueError(f"more than {DEEPEST} things are within each other")
            if depth:
                depths[piece.client, piece.end - 1] = depth


def parent_of(piece: Piece) -> Place | None:
    """What it is a part of, if that is said there, and is not at the top."""
    if piece.within[:1] != b"\0":
        return None
    client, at = read_number(piece.within, 1)
    return client, read_number(piece.within, at)[0]


def read(update: bytes) -> Iterator[Piece | Range]:
    """All of it: first what was written, then what was deleted. Raises ValueError, perhaps after some of it."""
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
    """How much it counts: a character that is beyond 65,535 does so twice."""
    return len(text) if text.isascii() else len(text.encode("utf-16-le")) // 2


class _Reader:
    """Of one update. A count that is too large ends where the update does."""

    def __init__(self, update: bytes) -> None:
        self._update = update
        self._at = 0

    def number(self) -> int:
        at = self._at
        if at < len(self._update) and (value := self._update[at]) < 0x80:  # Most are of one byte.
            self._at = at + 1
            return value
        value, self._at = read_number(self._update, at)
        if value > MOST:
            raise ValueError(f"a number before byte {self._at} is too large")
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
                    raise ValueError(f"{other} says nothing of what it is a part of")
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
        """One, as it is written."""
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
                    raise ValueError("the settings of a document are no object")
                self._any()
            case _:
                raise ValueError(f"no browser knows what {kind} is")
        return self._update[begun : self._at]

    def _type(self) -> None:
        type_ = self.number()
        if type_ >= TYPES:
            raise ValueError(f"no browser knows the type {type_}")
        if type_ in NAMED:
            self._string()

    def _take(self, size: int) -> bytes:
        taken = self._update[self._at : self._at + size]
        if len(taken) < size:
            raise ValueError("it ends in the middle")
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
                raise ValueError(f"no browser knows the value {other}")

    def _integer(self) -> None:
        """Six bits and a sign, then seven bits a byte."""
        first = self._take(1)[0]
        if first & 0x80 and self.number() * 64 + (first & 0x3F) > MOST:
            raise ValueError("an integer is too large")


def _check_depth(value: object, depth: int = 0) -> None:
    """The parser is no bound: that of Python 3.11 gives up at a thousand, that of 3.14 when the stack is full."""
    if depth > DEEPEST:
        raise ValueError(_TOO_DEEP)
    if isinstance(value, (dict, list)):
        for each in value.values() if isinstance(value, dict) else value:
            _check_depth(each, depth + 1)


def _no_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is no JSON")


def write(piece: Piece) -> bytes:
    """As it stands in an update, behind what its client wrote before."""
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
