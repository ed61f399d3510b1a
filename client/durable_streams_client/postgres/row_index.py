"""An on-disk index of the rows that readers of the stream have, for resnapshots and ``TRUNCATE``."""

import contextlib
import hashlib
import sqlite3
from collections.abc import Collection, Iterable, Iterator
from typing import Literal

import msgspec

from durable_streams_client.postgres.config import BOOKKEEPING_TYPE
from durable_streams_client.postgres.position import encode_bookkeeping
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import START, Offset

Difference = Literal["missing", "equal", "changed", "has_extra_fields"]

_TYPES_KEY = "types"


class _Headers(msgspec.Struct, gc=False):
    operation: Literal["insert", "update", "upsert", "delete"] | None = None
    control: str | None = None


class _Event(msgspec.Struct, gc=False):
    headers: _Headers
    type: str = ""
    key: str = ""
    value: msgspec.Raw = msgspec.Raw(b"{}")


_split_page = msgspec.json.Decoder(list[msgspec.Raw]).decode
_decode_event = msgspec.json.Decoder(_Event).decode
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def encode_synced_types(types: Iterable[str]) -> bytes:
    """Encode the record of the event types that belong to the connector. Events of other types are left alone."""
    return encode_bookkeeping(_TYPES_KEY, {"types": sorted(types)})


class RowIndex:
    """The key, a digest of the last value and the field names of each row, in a temporary SQLite file.

    Attributes:
        synced_types: The types in the last record of ``encode_synced_types``.
    """

    def __init__(self, types: Collection[str] | None = None) -> None:
        """Create an empty index of the rows of ``types``, or of all rows."""
        self._types = types
        self.synced_types: list[str] = []
        self._shapes: list[frozenset[str]] = []
        """The distinct sets of field names. A row stores an index into this list."""
        self._shape_ids: dict[frozenset[str], int] = {}
        self._db = sqlite3.connect("")  # SQLite deletes the file even if the process is killed.
        self._db.create_function("merge_shapes", 2, lambda a, b: self._intern(self._shapes[a] | self._shapes[b]))
        self._db.executescript("""
            PRAGMA journal_mode = OFF;
            PRAGMA cache_size = -32768;
            CREATE TABLE rows (type TEXT, key TEXT, digest BLOB, shape INTEGER, PRIMARY KEY (type, key)) WITHOUT ROWID;
        """)

    def close(self) -> None:
        """Delete the index."""
        self._db.close()

    async def load(self, stream: Stream, end: Offset) -> None:
        """Apply the stream's events from its start to at least ``end``."""
        offset = START
        while offset == START or offset < end:
            page = await stream.read(offset)
            self.apply(_split_page(page.data))
            offset = page.next_offset
            if page.up_to_date:
                return

    def apply(self, messages: Iterable[bytes | msgspec.Raw]) -> None:
        """Apply events as a reader does, and skip other messages."""
        for message in messages:
            try:
                self._apply(_decode_event(message))
            except msgspec.DecodeError:
                continue

    def has_rows(self, event_type: str) -> bool:
        """Return whether any row has this type."""
        return self._db.execute("SELECT 1 FROM rows WHERE type = ? LIMIT 1", (event_type,)).fetchone() is not None

    def pop(self, message: bytes) -> Difference:
        """Remove the row that an event would write, and return how that row differs from the event's value."""
        event = _decode_event(message)
        key = (event.type, event.key)
        row = self._db.execute("SELECT digest, shape FROM rows WHERE type = ? AND key = ?", key).fetchone()
        if row is None:
            return "missing"
        self._db.execute("DELETE FROM rows WHERE type = ? AND key = ?", key)
        if not self._shapes[row[1]] <= _decode_fields(event.value).keys():
            return "has_extra_fields"
        return "equal" if row[0] == _digest(event.value) else "changed"

    def iter_keys(self, event_type: str) -> Iterator[str]:
        """Yield the keys of the rows of one type."""
        return (key for (key,) in self._db.execute("SELECT key FROM rows WHERE type = ?", (event_type,)))

    def _apply(self, event: _Event) -> None:
        operation = event.headers.operation
        if operation is None:
            if event.headers.control == "reset":
                self._db.execute("DELETE FROM rows")
        elif event.type == BOOKKEEPING_TYPE:
            if event.key == _TYPES_KEY:
                with contextlib.suppress(KeyError):
                    self.synced_types = msgspec.json.decode(event.value, type=dict[str, list[str]])["types"]
        elif self._types is not None and event.type not in self._types:
            return
        elif operation == "delete":
            self._db.execute("DELETE FROM rows WHERE type = ? AND key = ?", (event.type, event.key))
        else:
            # Readers merge values, so a row has every field that was written since its last deletion.
            self._db.execute(
                "INSERT INTO rows VALUES (?, ?, ?, ?) ON CONFLICT (type, key) DO UPDATE SET digest = excluded.digest, "
                "shape = CASE shape WHEN excluded.shape THEN shape ELSE merge_shapes(shape, excluded.shape) END",
                (event.type, event.key, _digest(event.value), self._intern(frozenset(_decode_fields(event.value)))),
            )

    def _intern(self, shape: frozenset[str]) -> int:
        if shape not in self._shape_ids:
            self._shape_ids[shape] = len(self._shapes)
            self._shapes.append(shape)
        return self._shape_ids[shape]


def _digest(value: msgspec.Raw) -> bytes:
    return hashlib.blake2b(memoryview(value), digest_size=16).digest()
