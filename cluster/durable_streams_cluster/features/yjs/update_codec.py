"""Codec for Yjs updates as the JavaScript library encodes them (Yjs update format v1, and lib0's ``any``).

This module does not use pycrdt (0.14), for three reasons. It accepts updates that browsers cannot decode, and such an
update would crash every client that opens the document. It miscounts positions after a split surrogate pair, which
browsers do produce. It also changes the values of large integers when it encodes them.
"""

import json
import sys
from collections.abc import Iterable, Iterator
from typing import NamedTuple, NoReturn

from durable_streams_proto.lib0 import decode_varint, encode_varint

MAX_SAFE_INTEGER = 2**53 - 1
"""The largest integer that JavaScript represents exactly."""
MAX_DEPTH = 500
"""Maximum nesting depth. A few thousand levels overflow a browser's stack."""
_TOO_DEEP = f"values are nested more than {MAX_DEPTH} levels deep"
MAX_ELEMENTS = 2_000_000
"""Maximum number of updates, clients, items, deleted ranges and values in one request.

Each takes a few microseconds to validate, and 16 MiB could hold 16 million of them.
"""

GC, DELETED, JSON, BYTES, TEXT, EMBED, FORMAT, TYPE, ANY, DOCUMENT, SKIP = range(11)
"""Item kinds, numbered as in Yjs.

``GC`` is a garbage-collected range of which only the length is known. ``SKIP`` is a range that the update omits.
"""
LIST_KINDS = (JSON, ANY)
"""Kinds whose content is a list of values. Each value advances the clock by one."""
HAS_ORIGIN = 0x80
HAS_RIGHT_ORIGIN = 0x40
HAS_KEY = 0x20
TYPE_COUNT = 7
NAMED_TYPES = (3, 5)
"""The number of shared types, and the types that have a name (XML elements and XML hooks)."""

ItemId = tuple[int, int]
"""A Yjs ID: a client ID and a clock value of that client."""
Content = str | tuple[bytes, ...]
"""Text, or a tuple of encoded values."""


class Item(NamedTuple):
    """A run of content that one client inserted (a struct, in Yjs terms)."""

    client: int
    clock: int
    """Total length of the client's earlier items. Text is measured in UTF-16 code units."""
    length: int
    kind: int
    content: Content = ()
    origin: ItemId | None = None
    """ID of the left neighbour at the time of insertion."""
    right_origin: ItemId | None = None
    """ID of the right neighbour at the time of insertion."""
    has_key: bool = False
    """Whether the item is the value of a map key rather than an element of a sequence."""
    parent_info: bytes = b""
    """The encoded parent and map key. Empty if the item has a left or right origin, which implies them."""

    @property
    def end(self) -> int:
        """The clock value just after the item."""
        return self.clock + self.length


class DeletedRange(NamedTuple):
    """A deleted range of one client's clock."""

    client: int
    clock: int
    length: int


def validate_updates(updates: Iterable[bytes]) -> None:
    """Check that a browser can decode the updates of one request, and that it would ignore no part of them.

    Raises:
        ValueError: An update is invalid, or the updates together exceed ``MAX_ELEMENTS``.
    """
    remaining_elements = MAX_ELEMENTS
    for update in updates:
        reader = _Reader(update, remaining_elements)
        reader.count_elements(1)
        _validate_entries(reader.read_entries())
        remaining_elements = reader.remaining_elements


def _validate_entries(entries: Iterable[Item | DeletedRange]) -> None:
    depths: dict[ItemId, int] = {}
    """Nesting depths of the items that have an ancestor in this update, by their last ID."""
    for item in entries:
        if not item.length:
            raise ValueError("item or deletion has length 0; pycrdt produces this for an insertion inside a character")
        if isinstance(item, Item):
            if item.end > MAX_SAFE_INTEGER:
                raise ValueError("item ends after clock 2**53 - 1")
            parent = _parent_id(item)
            for client, clock in filter(None, (item.origin, item.right_origin, parent)):
                if client == item.client and clock >= item.clock:
                    raise ValueError("item refers to itself or to a later item of the same client")
            if parent:
                depth = depths.get(parent, 0) + 1
            elif item.origin:
                depth = depths.get(item.origin, 0)
            else:
                depth = 0
            if depth > MAX_DEPTH:
                raise ValueError(f"shared types are nested more than {MAX_DEPTH} levels deep")
            if depth:
                depths[item.client, item.end - 1] = depth


def _parent_id(item: Item) -> ItemId | None:
    """Return the ID of an item's parent, or None if the parent is implied or is a root type."""
    if item.parent_info[:1] != b"\0":
        return None
    client, position = decode_varint(item.parent_info, 1)
    return client, decode_varint(item.parent_info, position)[0]


def decode_update(update: bytes) -> Iterator[Item | DeletedRange]:
    """Yield the items of an update, followed by its deleted ranges.

    Raises:
        ValueError: The update is malformed. Some results may already have been yielded.
    """
    return _Reader(update, sys.maxsize).read_entries()


def utf16_length(text: str) -> int:
    """Return the length of a text in UTF-16 code units. A character above U+FFFF counts as two."""
    return len(text) if text.isascii() else len(text.encode("utf-16-le")) // 2


class _Reader:
    """Decoder for one update, which fails if the update declares more than ``max_elements`` elements."""

    def __init__(self, update: bytes, max_elements: int) -> None:
        self._update = update
        self._position = 0
        self.remaining_elements = max_elements

    def read_entries(self) -> Iterator[Item | DeletedRange]:
        inserting_clients = set[int]()
        for _ in range(self._read_count()):
            count = self._read_count()
            client = self._read_new_client(inserting_clients)
            clock = self._read_uint()
            for _ in range(count):
                item = self._read_item(client, clock)
                clock = item.end
                if item.kind != SKIP:
                    yield item
        deleted_clients = set[int]()
        for _ in range(self._read_count()):
            client = self._read_new_client(deleted_clients)
            for _ in range(self._read_count()):
                yield DeletedRange(client, self._read_uint(), self._read_uint())
        # Clients ignore whatever follows the deletions. They read an update in format v2 as an empty one.
        if self._position < len(self._update):
            raise ValueError(
                f"update ends at byte {self._position} of {len(self._update)}; "
                "use update format v1, and give each update its own length prefix"
            )

    def count_elements(self, count: int) -> None:
        self.remaining_elements -= count
        if self.remaining_elements < 0:
            raise ValueError(
                f"more than {MAX_ELEMENTS} updates, items, deletions and values; send them in several requests"
            )

    def _read_count(self) -> int:
        count = self._read_uint()
        self.count_elements(count)
        return count

    def _read_new_client(self, seen: set[int]) -> int:
        """Read a client ID and add it to ``seen``. If an ID were repeated, clients would keep only its last entries."""
        client = self._read_uint()
        if client in seen:
            raise ValueError(f"client {client} is listed twice; combine updates with Y.mergeUpdates")
        seen.add(client)
        return client

    def _read_uint(self) -> int:
        position = self._position
        # Fast path: most numbers fit in one byte.
        if position < len(self._update) and (value := self._update[position]) < 0x80:
            self._position = position + 1
            return value
        value, self._position = decode_varint(self._update, position)
        if value > MAX_SAFE_INTEGER:
            raise ValueError(f"number ending at byte {self._position} exceeds 2**53 - 1")
        return value

    def _read_item(self, client: int, clock: int) -> Item:
        info = self._read_bytes(1)[0]
        kind = info & 0x1F
        if info in (GC, SKIP):
            return Item(client, clock, self._read_uint(), kind)
        origin = (self._read_uint(), self._read_uint()) if info & HAS_ORIGIN else None
        right_origin = (self._read_uint(), self._read_uint()) if info & HAS_RIGHT_ORIGIN else None
        start = self._position
        if origin is right_origin is None:
            match self._read_uint():
                case 0:
                    self._read_uint()  # The parent's client.
                    self._read_uint()  # The parent's clock.
                case 1:
                    self._read_string()
                case other:
                    raise ValueError(f"invalid parent tag {other}")
            if info & HAS_KEY:
                self._read_string()
        parent_info = self._update[start : self._position]
        size, content = self._read_content(kind)
        return Item(client, clock, size, kind, content, origin, right_origin, bool(info & HAS_KEY), parent_info)

    def _read_content(self, kind: int) -> tuple[int, Content]:
        if kind == TEXT:
            text = self._read_string()
            return utf16_length(text), text
        if kind == DELETED:
            return self._read_uint(), ()
        if kind in LIST_KINDS:
            values = tuple(self._read_value(kind) for _ in range(self._read_count()))
            return len(values), values
        return 1, (self._read_value(kind),)

    def _read_value(self, kind: int) -> bytes:
        """Validate one value of the given kind and return its encoded bytes."""
        start = self._position
        match kind:
            case 2:
                self._read_json(allow_undefined=True)
            case 3:
                self._read_bytes(self._read_uint())
            case 5:
                self._read_json()
            case 6:
                self._read_string()
                self._read_json()
            case 7:
                self._read_type()
            case 8:
                self._read_any()
            case 9:
                self._read_string()
                if self._update[self._position : self._position + 1] != b"\x76":
                    raise ValueError("subdocument options must be an object")
                self._read_any()
            case _:
                raise ValueError(f"unknown content kind {kind}")
        return self._update[start : self._position]

    def _read_type(self) -> None:
        type_ = self._read_uint()
        if type_ >= TYPE_COUNT:
            raise ValueError(f"unknown shared type {type_}")
        if type_ in NAMED_TYPES:
            self._read_string()

    def _read_bytes(self, size: int) -> bytes:
        data = self._update[self._position : self._position + size]
        if len(data) < size:
            raise ValueError("unexpected end of update")
        self._position += size
        return data

    def _read_string(self) -> str:
        return self._read_bytes(self._read_uint()).decode()

    def _read_json(self, *, allow_undefined: bool = False) -> None:
        text = self._read_string()
        if allow_undefined and text == "undefined":
            return
        try:
            _check_depth(json.loads(text, parse_constant=_reject_constant))
        except RecursionError:
            raise ValueError(_TOO_DEEP) from None

    def _read_any(self, depth: int = 0) -> None:
        if depth > MAX_DEPTH:
            raise ValueError(_TOO_DEEP)
        match self._read_bytes(1)[0]:
            case 127 | 126 | 121 | 120:  # Undefined, null, false, true.
                pass
            case 125:
                self._read_int()
            case 124:
                self._read_bytes(4)
            case 123 | 122:
                self._read_bytes(8)
            case 119:
                self._read_string()
            case 118:
                for _ in range(self._read_count()):
                    self._read_string()
                    self._read_any(depth + 1)
            case 117:
                for _ in range(self._read_count()):
                    self._read_any(depth + 1)
            case 116:
                self._read_bytes(self._read_uint())
            case other:
                raise ValueError(f"unknown lib0 value tag {other}")

    def _read_int(self) -> None:
        """Validate a signed varint. Its first byte holds six bits and the sign, and each later byte seven bits."""
        first = self._read_bytes(1)[0]
        if first & 0x80 and self._read_uint() * 64 + (first & 0x3F) > MAX_SAFE_INTEGER:
            raise ValueError("integer magnitude exceeds 2**53 - 1")


def _check_depth(value: object, depth: int = 0) -> None:
    """Enforce ``MAX_DEPTH`` on a decoded JSON value.

    The parser's own limit is unsuitable, because it depends on the size of the stack.
    """
    if depth > MAX_DEPTH:
        raise ValueError(_TOO_DEEP)
    if isinstance(value, (dict, list)):
        for child in value.values() if isinstance(value, dict) else value:
            _check_depth(child, depth + 1)


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not valid JSON")


def encode_item(item: Item) -> bytes:
    """Encode an item. Its client and clock are omitted, because its position in the update implies them."""
    if item.kind in (GC, SKIP):
        return bytes([item.kind]) + encode_varint(item.length)
    info = (
        item.kind
        | (HAS_ORIGIN if item.origin else 0)
        | (HAS_RIGHT_ORIGIN if item.right_origin else 0)
        | (HAS_KEY if item.has_key else 0)
    )
    parts = [
        bytes([info]),
        *(encode_varint(component) for item_id in (item.origin, item.right_origin) if item_id for component in item_id),
    ]
    parts.append(item.parent_info)
    if isinstance(item.content, str):
        text = item.content.encode()
        parts += encode_varint(len(text)), text
    elif item.kind == DELETED:
        parts.append(encode_varint(item.length))
    else:
        if item.kind in LIST_KINDS:
            parts.append(encode_varint(item.length))
        parts += item.content
    return b"".join(parts)
