"""The rows that pending optimistic writes produce, without I/O.

An optimistic row is the result of applying the row's pending changes, in write order, to the committed row. Each
pending change remembers the state that it applies to. If that state changes, the row's changes are applied again, but
only up to the first one whose state is the same as before. In the usual cases that takes constant time: a confirmed
write leaves the state that the next change expects, and the next change overwrites the fields of a failed one.
"""

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import count
from operator import attrgetter
from typing import Any, NamedTuple

from durable_streams_client.state.events import Change, Control, Event
from durable_streams_client.state.materialize import ChangeBatch, InvalidRows, RowId
from durable_streams_client.state.rows import MISSING, OptimisticRow, Rows
from durable_streams_client.state.schema import Collection


class _RowState(NamedTuple):
    """A row or ``MISSING``, and the JSON value of a row that was dropped because it does not match its model."""

    row: Any
    invalid_fields: dict[str, Any] | None


@dataclass(slots=True)
class _PendingChange:
    """A change, its position among all optimistic events, and the state that it applies to."""

    position: int
    change: Change
    before: _RowState


class OptimisticWrites:
    """The optimistic writes that have not been read back yet. Each method updates the optimistic rows."""

    def __init__(
        self, collections: Mapping[str, Collection[Any]], rows: Mapping[str, Rows[Any]], invalid: InvalidRows
    ) -> None:
        """Overlay ``rows``. ``invalid`` holds the committed rows that were dropped."""
        self._collections = collections
        self._rows = rows
        self._invalid = invalid
        self._positions = count()
        self._writes: dict[str, list[tuple[int, Event]]] = {}
        """The events with their positions, by transaction ID, in write order."""
        self._changes: dict[RowId, list[_PendingChange]] = {}
        """The changes after the last pending reset, by row, in write order."""
        self._has_reset = False

    def __contains__(self, txid: str) -> bool:
        return txid in self._writes

    def add(self, txid: str, events: Sequence[Event]) -> None:
        """Apply a write after all pending ones."""
        self._writes[txid] = [(next(self._positions), event) for event in events]
        self._publish(self._append(self._writes[txid]))

    def roll_back(self, txid: str) -> None:
        """Remove a pending write."""
        self._remove([txid], ())

    def rebase(self, batch: ChangeBatch) -> None:
        """Remove the writes that a committed batch confirms, and apply the others to its rows."""
        if self._writes:
            confirmed = [txid for txid in batch.txids if txid in self._writes]
            self._remove(confirmed, self._changes if batch.is_reset else batch.changed_row_ids())

    def _append(self, events: Iterable[tuple[int, Event]]) -> set[RowId]:
        """Add events after all pending ones, and return the affected rows."""
        affected: set[RowId] = set()
        for position, event in events:
            if _is_reset(event):
                affected.update(self._changes)
                self._changes.clear()
                self._has_reset = True
            elif type(event) is Change and event.type in self._collections:
                row_id = (event.type, event.key)
                changes = self._changes.setdefault(row_id, [])
                changes.append(_PendingChange(position, event, self._compute_state(row_id, len(changes))))
                affected.add(row_id)
        return affected

    def _remove(self, txids: Iterable[str], committed_ids: Iterable[RowId]) -> None:
        """Remove writes. ``committed_ids`` are the rows whose committed state has changed."""
        events = [entry for txid in txids for entry in self._writes.pop(txid)]
        if any(_is_reset(event) for _, event in events):
            self._rebuild()
            return
        # The positions after which a row's remembered states may be stale. The committed row precedes all events.
        stale = {row_id: [-1] for row_id in committed_ids if row_id in self._changes}
        for position, event in events:
            if type(event) is Change:
                row_id = (event.type, event.key)
                changes = self._changes.get(row_id)
                if changes and changes[0].position <= position:  # Otherwise, a pending reset has discarded it.
                    del changes[_find_index(changes, position)]
                    stale.setdefault(row_id, []).append(position)
        for row_id, positions in stale.items():
            changes = self._changes[row_id]
            if changes:
                for index in sorted({_find_index(changes, position) for position in positions}):
                    self._reapply(row_id, index)
            else:
                del self._changes[row_id]
        self._publish(stale)

    def _rebuild(self) -> None:
        """Apply all writes again, because removing a reset restores the changes before it."""
        affected = set(self._changes)
        self._changes.clear()
        self._has_reset = False
        for events in self._writes.values():
            affected |= self._append(events)
        self._publish(affected)

    def _reapply(self, row_id: RowId, start: int) -> None:
        """Update the states of a row's changes from index ``start``, until one of them stays the same."""
        changes = self._changes[row_id]
        for index in range(start, len(changes)):
            pending = changes[index]
            previous = pending.before
            pending.before = self._compute_state(row_id, index)
            if _is_same_state(self._collections[pending.change.type], previous, pending.before):
                return

    def _compute_state(self, row_id: RowId, change_count: int) -> _RowState:
        """Return the state of a row after its first ``change_count`` pending changes."""
        type_, key = row_id
        if change_count == 0:
            if self._has_reset:
                return _RowState(MISSING, None)
            return _RowState(self._rows[type_].committed.get(key, MISSING), self._invalid.get(row_id))
        pending = self._changes[row_id][change_count - 1]
        row, fields = pending.before
        invalid = {} if fields is None else {row_id: fields}
        batch = ChangeBatch({type_: self._collections[type_]}, {type_: {key: row}}, lambda _: None, invalid=invalid)
        batch.apply_events([pending.change])
        batch.commit_invalid()
        return _RowState(batch.changed[type_][key], invalid.get(row_id))

    def _publish(self, row_ids: Iterable[RowId]) -> None:
        """Update the visible rows. Each is a new object, so a user who mutates it changes no remembered state."""
        changed: dict[str, dict[str, OptimisticRow | None]] = {}
        for row_id in row_ids:
            type_, key = row_id
            optimistic = None
            if changes := self._changes.get(row_id):
                optimistic = OptimisticRow(changes[0].position, self._compute_state(row_id, len(changes)).row)
            changed.setdefault(type_, {})[key] = optimistic
        for type_, rows in changed.items():
            self._rows[type_].apply_optimistic(rows)


def _is_reset(event: Event) -> bool:
    return type(event) is Control and event.control == "reset"


def _find_index(changes: Sequence[_PendingChange], position: int) -> int:
    """Return the index of the first change at or after ``position``."""
    return bisect_left(changes, position, key=attrgetter("position"))


def _is_same_state(collection: Collection[Any], first: _RowState, second: _RowState) -> bool:
    """Return True if a change has the same result on both states.

    A change is merged into the row's JSON value. ``==`` cannot tell, because a model may ignore fields, and 1 equals
    True.
    """
    if first.row is MISSING or second.row is MISSING:
        return first.row is second.row and repr(first.invalid_fields) == repr(second.invalid_fields)
    try:
        return repr(collection.dump_row(first.row)) == repr(collection.dump_row(second.row))
    except Exception:  # A model that cannot be serialized still accepts changes that set every field.
        return False
