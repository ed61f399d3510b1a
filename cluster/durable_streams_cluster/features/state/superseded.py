"""Detection of change events (Durable State) that later events supersede, without I/O.

Events update a row field by field (``materialize``). An event is therefore superseded by a later deletion of its row,
by a later ``reset``, or by a single later event that sets all of its fields. The last deletion of a row is kept until
it expires (``compaction.old_deletions``), because readers that resume from an earlier offset need it. Messages that are
not events are always kept.

A newer event for the same row is not enough. In the sequence ``{a}``, ``{b}``, ``{a}``, only the first event is
superseded. Dropping the second would lose the field ``b``.
"""

from collections.abc import Iterator

from durable_streams_cluster.features.state.materialize import Event, TooWide, fields_of, read_event
from durable_streams_cluster.streams.json_mode import messages

Names = frozenset[str]
_Row = tuple[int, tuple[tuple[int, Names], ...]]
"""History of one row.

The first element is the sequence number of its last deletion, or -1. The second lists the later changes that are not
superseded, as pairs of a sequence number and field names.
"""

_NEVER: _Row = (-1, ())
CHANGES = 64
"""Number of recent changes tracked per row. An event that only an untracked change supersedes is kept."""
ROW_BYTES, CHANGE_BYTES = 250, 100
"""Estimated memory use of a row and of a change, excluding names."""


class Void:
    """Index of a range of events that identifies the superseded events in and before that range.

    First add each append of the range to the index. Then start a pass and filter the appends in stream order.
    """

    def __init__(self) -> None:
        self._rows: dict[str, _Row] = {}
        self._names: dict[tuple[str, ...], Names] = {}
        """Interned sets of field names. Most events share one of a few shapes."""
        self._reset = -1
        self._learned = 0
        """Number of indexed messages. Their sequence numbers start at 1; all messages before the range have 0."""
        self._told = 0
        self._old = 0
        self.size = 0
        """Estimated memory use of the index, in bytes."""
        self.forgot = False
        """Whether the current pass has dropped an expired deletion."""
        self.is_strange = False
        """Whether the last filtered append contains a message that is not an event."""

    def learn(self, body: bytes) -> Iterator[None]:
        """Index the next append, yielding between batches so that the caller can pause."""
        for number, part in enumerate(messages(body)):
            if number:
                yield
            for message in part:
                self._learned += 1
                event = read_event(bytes(message))
                if event is not None:
                    self._learn(event, self._learned)

    def _learn(self, event: Event, number: int) -> None:
        if event.headers.operation is None:
            if event.headers.control == "reset":
                self._reset = number
                self._rows, self.size = {}, 0
            return
        name = _row(event)
        deleted, changes = before = self._rows.get(name, _NEVER)
        if event.headers.operation == "delete":
            row: _Row = (number, ())
        elif (named := self._named(event)) is not None:
            kept = [each for each in changes if not each[1] <= named]
            row = (deleted, (*kept[1 - CHANGES :], (number, named)))
        else:
            row = before
        self._rows[name] = row
        self.size += CHANGE_BYTES * (len(row[1]) - len(changes))
        if before is _NEVER:
            self.size += ROW_BYTES + len(name)

    def begin(self, old: int) -> None:
        """Start a filtering pass that also drops the deletions up to byte position ``expired_upto``."""
        self._told, self._old, self.forgot = 0, old, False

    def rest(self, end: int, body: bytes, *, learned: bool) -> Iterator[bytes | None]:
        """Remove the superseded events from an append.

        Args:
            end: End position of the append, in bytes.
            body: The append as stored.
            learned: Whether the append is in the indexed range rather than before it. Indexed appends must be filtered
                in the order in which they were added.

        Yields:
            None between batches, so that the caller can pause, and finally the remaining messages.
        """
        kept: list[bytes] = []
        count, self.is_strange = 0, False
        for number, part in enumerate(messages(body)):
            if number:
                yield None
            for each in part:
                message = bytes(each)
                count += 1
                self._told += learned
                if not self._is_void(message, self._told if learned else 0, end):
                    kept.append(message)
        yield body if len(kept) == count else b",".join(kept)

    def _is_void(self, message: bytes, number: int, end: int) -> bool:
        event = read_event(message)
        if event is None:
            self.is_strange = True
            return False
        operation = event.headers.operation
        if operation is None:
            is_reset = event.headers.control == "reset"
            return is_reset and (number < self._reset or self._forgets(end))
        if number < self._reset:
            return True
        deleted, changes = self._rows.get(_row(event), _NEVER)
        if operation == "delete":
            return number < deleted or self._forgets(end)
        if number <= deleted:
            return True
        if not changes or changes[-1][0] <= number:
            return False
        named = self._named(event)
        return named is not None and any(newer > number and named <= each for newer, each in changes)

    def _forgets(self, end: int) -> bool:
        """Return whether a deletion in the append that ends at ``end`` has expired, and record it if so."""
        self.forgot = self.forgot or end <= self._old
        return end <= self._old

    def _named(self, event: Event) -> Names | None:
        """Return the names of the fields that a change sets, or None if they cannot be determined.

        A change without field names supersedes nothing, and is kept until its row is deleted or reset.
        """
        try:
            fields = fields_of(event.value)
        except TooWide:
            return None
        if fields is None:
            return None  # A value that is not an object replaces the whole row, so it cannot be compared by field.
        names = tuple(fields)
        found = self._names.get(names)
        if found is None:
            found = self._names[names] = frozenset(names)
            self.size += ROW_BYTES + sum(50 + len(name) for name in names)
        return found


def _row(event: Event) -> str:
    return f"{len(event.type)} {event.type}{event.key}"
