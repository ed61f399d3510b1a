"""Which change events of a stream (Durable State) are void, because of what comes later. Pure.

A row is what its events made of it, field by field (``materialize``). So an event is void once it was followed by the
deletion of its row, by a ``reset``, or by one event that names all fields that it names. The last deletion of a row is
needed by those who read on from before it, until it is old (``compaction.old_deletions``). What is no such event stays.

Counter-example, why one event has to name them all: of ``{a}``, ``{b}`` and ``{a}`` only the first is void; were the
second left out because ``{a}`` is newer, ``b`` would be lost.
"""

from collections.abc import Iterator

from durable_streams_cluster.features.state.materialize import Event, TooWide, fields_of, read_event
from durable_streams_cluster.streams.json_mode import messages

Names = frozenset[str]
_Row = tuple[int, tuple[tuple[int, Names], ...]]
"""The number of its last deletion, -1 for none; and of the changes since that are not void, with what they name."""

_NEVER: _Row = (-1, ())
CHANGES = 64
"""Of a row, so many changes are remembered, the newest: what only older ones made void stays."""
ROW_BYTES, CHANGE_BYTES = 250, 100
"""What they take in memory, besides their names."""


class Void:
    """Learns a part of a stream, event by event, then tells of it and of all before which events are void."""

    def __init__(self) -> None:
        self._rows: dict[str, _Row] = {}
        self._names: dict[tuple[str, ...], Names] = {}
        """One set for all events that name the same: there are few kinds of rows."""
        self._reset = -1
        self._learned = 0
        """Events; each has its number, from 1 on. Those before all of them are 0."""
        self._told = 0
        self._old = 0
        self.size = 0
        """Bytes that all of this takes, about."""
        self.forgot = False
        """A deletion was left out because it is old."""
        self.is_strange = False
        """The append that was told of last holds what is no event."""

    def learn(self, body: bytes) -> Iterator[None]:
        """Take in the next append, in steps."""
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
        """Tell from the start; up to ``old`` (bytes), deletions are left out."""
        self._told, self._old, self.forgot = 0, old, False

    def rest(self, end: int, body: bytes, *, learned: bool) -> Iterator[bytes | None]:
        """What is not void of an append that ends at ``end`` (bytes): at last, after a None for each step.

        Args:
            end: in bytes.
            body: as it is stored.
            learned: it is among those that were learned, which are asked for in the same order; or it came before.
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
        """Whether a deletion in the append that ends at ``end`` is old."""
        self.forgot = self.forgot or end <= self._old
        return end <= self._old

    def _named(self, event: Event) -> Names | None:
        """Which fields a change names; None: it voids none, and stays until its row is gone."""
        try:
            fields = fields_of(event.value)
        except TooWide:
            return None
        if fields is None:
            return None  # It takes the place of all, whatever is said of it.
        names = tuple(fields)
        found = self._names.get(names)
        if found is None:
            found = self._names[names] = frozenset(names)
            self.size += ROW_BYTES + sum(50 + len(name) for name in names)
        return found


def _row(event: Event) -> str:
    return f"{len(event.type)} {event.type}{event.key}"
