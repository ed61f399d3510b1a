"""An on-disk index of the rows that readers of the streams have, for snapshots, ``TRUNCATE`` and verification."""

import contextlib
import hashlib
from collections.abc import Iterable, Iterator
from typing import Literal

import msgspec

from durable_streams_client.client import Client
from durable_streams_client.errors import RetentionGoneError, StreamNotFoundError
from durable_streams_client.postgres.batching import open_temporary_database
from durable_streams_client.postgres.encoding import Event, decode_events
from durable_streams_client.postgres.tasks import for_each
from durable_streams_client.types import START, Offset, is_json

Difference = Literal["missing", "equal", "changed", "has_extra_fields"]

_SCHEMA = """
CREATE TABLE rows (path TEXT, key TEXT, digest BLOB, shape INTEGER, PRIMARY KEY (key, path)) WITHOUT ROWID;
CREATE TABLE recent (path TEXT, key TEXT, value BLOB, PRIMARY KEY (key, path));
"""

_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


class RowIndex:
    """The stream, the key, a digest of the last value and the field names of each row of one event type.

    The index also records *recent* changes, which replication writes while a table is being compared with it.
    """

    def __init__(self, event_type: str) -> None:
        self._type = event_type
        self._offsets: dict[str, Offset] = {}
        self._shapes: list[frozenset[str]] = []
        """The distinct sets of field names. A row stores an index into this list."""
        self._shape_ids: dict[frozenset[str], int] = {}
        self._has_recent = False
        self._db = open_temporary_database(_SCHEMA)
        self._db.create_function("merge_shapes", 2, lambda a, b: self._intern(self._shapes[a] | self._shapes[b]))

    def close(self) -> None:
        """Delete the index."""
        self._db.close()

    async def load(self, client: Client, paths: Iterable[str], *, as_recent: bool = False) -> None:
        """Read the events that this index has not read yet, and apply them or record them as recent changes."""
        consume = self.add_recent if as_recent else self.apply

        async def load_stream(path: str) -> None:
            stream = client.stream(path)
            while True:
                try:
                    page = await stream.read(self._offsets.get(path, START))
                except StreamNotFoundError:
                    return
                except RetentionGoneError:
                    # The stream was trimmed, compacted or recreated. A reader now has only the rows that remain.
                    self._offsets.pop(path, None)
                    if not as_recent:
                        self._db.execute("DELETE FROM rows WHERE path = ?", (path,))
                    continue
                if not is_json(page.content_type):
                    return
                consume(path, page.data.strip()[1:-1])
                self._offsets[path] = page.next_offset
                if page.up_to_date:
                    return

        await for_each(paths, load_stream)

    def apply(self, path: str, data: bytes) -> None:
        """Apply comma-separated events as a reader does, and skip other messages."""
        for event in decode_events(data):
            if event.headers.control == "reset":
                self._db.execute("DELETE FROM rows WHERE path = ?", (path,))
            elif event.type == self._type and event.headers.operation == "delete":
                self._db.execute("DELETE FROM rows WHERE key = ? AND path = ?", (event.key, path))
            elif event.type == self._type and event.headers.operation:
                with contextlib.suppress(msgspec.DecodeError):
                    self._add_row(path, event)

    def add_recent(self, path: str, data: bytes) -> None:
        """Record comma-separated events as the latest changes of their rows."""
        for event in decode_events(data):
            if event.type == self._type:
                value = None if event.headers.operation == "delete" else bytes(event.value)
                self._db.execute("REPLACE INTO recent VALUES (?, ?, ?)", (path, event.key, value))
                self._has_recent = True

    def is_recent(self, key: str) -> bool:
        """Return whether a row has a recent change in any stream."""
        return (
            self._has_recent and self._db.execute("SELECT 1 FROM recent WHERE key = ?", (key,)).fetchone() is not None
        )

    def pop(self, path: str, key: str, value: bytes) -> Difference:
        """Remove a row, and return how it differs from ``value``, which is a JSON object."""
        if not self._shapes:  # The index has never had a row, as in a first snapshot.
            return "missing"
        row = self._db.execute("SELECT digest, shape FROM rows WHERE key = ? AND path = ?", (key, path)).fetchone()
        if row is None:
            return "missing"
        self._db.execute("DELETE FROM rows WHERE key = ? AND path = ?", (key, path))
        if self._has_extra_fields(row[1], value):
            return "has_extra_fields"
        return "equal" if row[0] == _digest(value) else "changed"

    def iter_rows(self) -> Iterator[tuple[str, str]]:
        """Yield the path and the key of each row, ordered by path."""
        return self._db.execute("SELECT path, key FROM rows ORDER BY path")

    def iter_stale_rows(self) -> Iterator[tuple[str, str, bytes | None]]:
        """Yield the remaining rows that recent changes have not repaired, each with its right value or None."""
        for path, key, shape in self._db.execute("SELECT path, key, shape FROM rows"):
            # This lookup must see the changes that arrive while the caller iterates.
            recent = self._db.execute("SELECT value FROM recent WHERE key = ? AND path = ?", (key, path)).fetchone()
            if recent is None:
                yield path, key, None
            elif recent[0] is not None and self._has_extra_fields(shape, recent[0]):
                yield path, key, recent[0]

    def _add_row(self, path: str, event: Event) -> None:
        # Readers merge values, so a row has every field that was written since its last deletion.
        self._db.execute(
            "INSERT INTO rows VALUES (?, ?, ?, ?) ON CONFLICT (key, path) DO UPDATE SET digest = excluded.digest, "
            "shape = CASE shape WHEN excluded.shape THEN shape ELSE merge_shapes(shape, excluded.shape) END",
            (path, event.key, _digest(event.value), self._intern(frozenset(_decode_fields(event.value)))),
        )

    def _has_extra_fields(self, shape: int, value: bytes) -> bool:
        return not self._shapes[shape] <= _decode_fields(value).keys()

    def _intern(self, shape: frozenset[str]) -> int:
        if shape not in self._shape_ids:
            self._shape_ids[shape] = len(self._shapes)
            self._shapes.append(shape)
        return self._shape_ids[shape]


def _digest(value: bytes | msgspec.Raw) -> bytes:
    return hashlib.blake2b(memoryview(value), digest_size=16).digest()
