"""Detection of change events (Durable State) that later events supersede, without I/O.

Events update a row field by field (``materialize``). An event is therefore superseded by a later deletion of its row,
by a later ``reset``, or by a single later event that sets all of its fields. The last deletion of a row is kept until
it expires (``compaction.tombstone_horizon``), because readers that resume from an earlier offset need it. Messages
that are not events are always kept.

A newer event for the same row is not enough. In the sequence ``{a}``, ``{b}``, ``{a}``, only the first event is
superseded. Dropping the second would lose the field ``b``.
"""

import struct
from collections.abc import Iterator
from hashlib import blake2b

from durable_streams_cluster.features.state.materialize import (
    Event,
    EventTooLargeError,
    parse_event,
    parse_fields,
)
from durable_streams_cluster.streams.json_mode import iter_message_batches

FieldNames = frozenset[str]
_Entry = tuple[bytes, int, int]
"""An event that is not superseded: the digest of its row, its sequence number, and the ID of its field names."""

_ENTRY = struct.Struct("<16sQI")
_DELETION = 0
"""The ID that takes the place of the field names in the entry of a deletion."""
MAX_CHANGES_PER_ROW = 64
"""Number of recent changes tracked per row. An event that only an untracked change supersedes is kept."""
NAMES_BYTES = 400
"""Estimated memory use of a set of field names, excluding the names."""


class _EntryTable:
    """A hash table of packed entries. It needs a tenth of the memory that Python objects would.

    The entries of a row are adjacent in their bucket. Rows are identified only by a salted 128-bit digest. Among a
    billion rows, the probability of any collision is below 1e-20, and a writer cannot provoke one without the salt.
    """

    def __init__(self) -> None:
        self._buckets: dict[bytes, bytearray] = {}
        self.size_bytes = 0
        """The size of the entries. The buckets add at most 10 MiB."""

    def get(self, digest: bytes) -> list[_Entry]:
        """Return the entries of a row, oldest first."""
        bucket = self._buckets.get(digest[:2], b"")
        return list(_ENTRY.iter_unpack(bucket[_find_entries(bucket, digest)]))

    def put(self, digest: bytes, entries: list[_Entry]) -> None:
        """Replace the entries of a row."""
        bucket = self._buckets.setdefault(digest[:2], bytearray())
        self.size_bytes -= len(bucket)
        bucket[_find_entries(bucket, digest)] = b"".join([_ENTRY.pack(*entry) for entry in entries])
        self.size_bytes += len(bucket)


def _find_entries(bucket: bytes | bytearray, digest: bytes) -> slice:
    start = bucket.find(digest)
    return slice(0, 0) if start < 0 else slice(start, bucket.rfind(digest) + _ENTRY.size)


class SupersededIndex:
    """Index of a range of events that identifies the superseded events in and before that range.

    First add each append of the range to the index. Then start a pass and filter the appends in stream order.
    """

    def __init__(self, salt: bytes) -> None:
        """Create an empty index. ``salt`` is up to 16 bytes that writers cannot predict."""
        self._salt = salt
        self._table = _EntryTable()
        self._names: list[FieldNames] = [frozenset()]
        """The sets of field names, by ID. Most events share one of a few sets."""
        self._names_ids: dict[FieldNames, int] = {}
        self._names_bytes = 0
        self._last_reset_seq = -1
        self._indexed_count = 0
        """Number of indexed messages. Their sequence numbers start at 1; all messages before the range have 0."""
        self._filtered_count = 0
        self._expired_upto = 0
        self.has_deletion = False
        """Whether the last filtered append contains a deletion or a reset that is not superseded."""
        self.has_non_event = False
        """Whether the last filtered append contains a message that is not an event."""

    @property
    def size_bytes(self) -> int:
        """Estimated memory use of the index, in bytes."""
        return self._table.size_bytes + self._names_bytes

    def add(self, body: bytes) -> Iterator[None]:
        """Index the next append, yielding between batches so that the caller can pause."""
        for batch_index, batch in enumerate(iter_message_batches(body)):
            if batch_index:
                yield
            for message in batch:
                self._indexed_count += 1
                event = _try_parse_event(bytes(message))
                if event is not None:
                    self._add_event(event, self._indexed_count)

    def _add_event(self, event: Event, seq: int) -> None:
        if event.headers.operation is None:
            if event.headers.control == "reset":
                self._last_reset_seq = seq
                self._table = _EntryTable()
            return
        digest = self._digest_row(event)
        if event.headers.operation == "delete":
            self._table.put(digest, [(digest, seq, _DELETION)])
        elif (names := _field_names(event)) is not None:
            kept = [
                entry for entry in self._table.get(digest) if entry[2] == _DELETION or self._names[entry[2]] - names
            ]
            del kept[1 : 1 - MAX_CHANGES_PER_ROW]  # The first entry stays, because it may be a deletion.
            self._table.put(digest, [*kept, (digest, seq, self._intern(names))])

    def _digest_row(self, event: Event) -> bytes:
        row = f"{len(event.type)} {event.type}{event.key}".encode(errors="surrogatepass")
        return blake2b(row, digest_size=16, salt=self._salt).digest()

    def _intern(self, names: FieldNames) -> int:
        """Return the ID of a set of field names."""
        if names not in self._names_ids:
            self._names_ids[names] = len(self._names)
            self._names.append(names)
            self._names_bytes += NAMES_BYTES + 100 * len(names) + sum(map(len, names))
        return self._names_ids[names]

    def start_pass(self, expired_upto: int) -> None:
        """Start a filtering pass that also drops the deletions up to byte position ``expired_upto``."""
        self._filtered_count = 0
        self._expired_upto = expired_upto

    def filter_append(self, end: int, body: bytes, *, is_indexed: bool) -> Iterator[bytes | None]:
        """Remove the superseded events from an append.

        Args:
            end: End position of the append, in bytes.
            body: The append as stored.
            is_indexed: Whether the append is in the indexed range rather than before it. Indexed appends must be
                filtered in the order in which they were added.

        Yields:
            None between batches, so that the caller can pause, and finally the remaining messages.
        """
        parts: list[bytes] = []
        is_changed = self.has_deletion = self.has_non_event = False
        for batch_index, batch in enumerate(iter_message_batches(body)):
            if batch_index:
                yield None
            kept: list[bytes] = []
            for message in map(bytes, batch):
                self._filtered_count += is_indexed
                if self._is_superseded(message, self._filtered_count if is_indexed else 0, end):
                    is_changed = True
                else:
                    kept.append(message)
            if kept:
                parts.append(b",".join(kept))
        yield b",".join(parts) if is_changed else body

    def _is_superseded(self, message: bytes, seq: int, end: int) -> bool:
        event = _try_parse_event(message)
        if event is None:
            self.has_non_event = True
            return False
        operation = event.headers.operation
        if operation is None:
            is_reset = event.headers.control == "reset"
            return is_reset and (seq < self._last_reset_seq or self._drop_if_expired(end))
        if seq < self._last_reset_seq:
            return True
        later_ids = [names_id for _, other_seq, names_id in self._table.get(self._digest_row(event)) if other_seq > seq]
        if _DELETION in later_ids:
            return True
        if operation == "delete":
            return self._drop_if_expired(end)
        names = _field_names(event) if later_ids else None
        return names is not None and any(names <= self._names[names_id] for names_id in later_ids)

    def _drop_if_expired(self, end: int) -> bool:
        """Record a deletion in the append that ends at ``end``, and return whether it has expired."""
        self.has_deletion = True
        return end <= self._expired_upto


def _field_names(event: Event) -> FieldNames | None:
    """Return the names of the fields that a change sets, or None if they cannot be determined.

    A change without field names supersedes nothing, and is kept until its row is deleted or reset.
    """
    try:
        fields = parse_fields(event.value)
    except EventTooLargeError:
        return None
    # A value that is not an object replaces the whole row, so it cannot be compared by field.
    return None if fields is None else frozenset(fields)


def _try_parse_event(message: bytes) -> Event | None:
    """Decode an event. One that is too large to decode counts as another kind of message, which is always kept."""
    try:
        return parse_event(message)
    except EventTooLargeError:
        return None
