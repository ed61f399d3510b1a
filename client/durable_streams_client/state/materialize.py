"""Application of State events to rows, without I/O.

``Fold`` stages the changes of a page for ``StreamDB``, validated against a schema. ``MaterializedState`` is a
standalone map of the latest values, without a schema or a stream.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

import msgspec

from durable_streams_client.errors import InvalidRowError
from durable_streams_client.state.events import Change, Control, Event, Malformed, Operation, read, read_usual, txid_of
from durable_streams_client.state.rows import GONE
from durable_streams_client.state.schema import Collection

OnProblem = Callable[[Malformed], None]


class Fold:
    """Row changes staged on top of the committed rows. The result does not depend on page boundaries.

    Inserts, updates and upserts all overwrite the fields in their value and keep the others. The JavaScript library
    does the same, so browsers see the same rows.
    """

    def __init__(
        self,
        collections: Mapping[str, Collection[Any]],
        stored: Mapping[str, Mapping[str, Any]],
        told: OnProblem,
        *,
        anew: bool = False,
    ) -> None:
        """Create an empty batch.

        Args:
            collections: The schema's collections, by type.
            stored: The committed rows, by type and key.
            told: A function that is called for each malformed event or invalid row. These are skipped.
            anew: Discard ``stored``, because the stream is being read again from its start.
        """
        self.changed: dict[str, dict[str, Any]] = {type_: {} for type_ in collections}
        """The new rows, by type and key. ``GONE`` marks a deleted row."""
        self.anew = anew
        """True if all rows that are not in ``changed`` are deleted."""
        self.txids: dict[str, None] = {}
        """The transaction IDs of the applied events, as an ordered set."""
        self._collections = collections
        self._stored = stored
        self._told = told
        self._repeats = False
        """True between snapshot markers. A snapshot mostly repeats known rows, which are not recorded as changes."""

    def read(self, page: bytes) -> None:
        """Apply the events of a JSON array.

        This is equivalent to ``take`` on the decoded events, but several times faster if all of them are valid changes.

        Raises:
            ValueError: The page is not a JSON array.
        """
        done = 0
        try:
            for event in read_usual(page):
                headers = event.headers
                self._change(headers.operation, event.type, event.key, event.value)
                if headers.txid:
                    self.txids[headers.txid] = None
                done += 1
        except (msgspec.DecodeError, InvalidRowError):  # Continue on the slow path. The failing event had no effect.
            self.take(read(page)[done:])

    def take(self, events: Iterable[Event]) -> None:
        """Apply decoded events in order."""
        for event in events:
            if (txid := txid_of(event)) is not None:
                self.txids[txid] = None
            if type(event) is Change:
                try:
                    self._change(event.operation, event.type, event.key, event.value)
                except InvalidRowError as error:
                    why = f"{event.operation} of {event.type} {event.key}: {error}"
                    self._told(Malformed(why, event.value, event.headers))
            elif type(event) is Control:
                self._control(event)
            elif type(event) is Malformed:
                self._told(event)

    def _change(self, operation: Operation, type_: str, key: str, value: Any) -> None:
        rows = self.changed.get(type_)
        if rows is None:
            return  # The type is not in this schema.
        before = rows.get(key)
        if before is None:
            before = GONE if self.anew else self._stored[type_].get(key, GONE)
        row = GONE if operation == "delete" else self._collections[type_].after(before, key, value)
        if not self._repeats or row != before:
            rows[key] = row

    def _control(self, event: Control) -> None:
        if event.control == "reset":
            self.changed = {type_: {} for type_ in self._collections}
            self.anew = True
        else:
            self._repeats = event.control == "snapshot-start"


class MaterializedState:
    """The latest value of each row, by type and key, without a schema or validation."""

    def __init__(self) -> None:
        """Create an empty state."""
        self._types: dict[str, dict[str, Any]] = {}

    def apply(self, change: Change) -> None:
        """Apply one change. An insert, update or upsert replaces the whole value, whether or not the row exists.

        Args:
            change: The change event.
        """
        rows = self._types.setdefault(change.type, {})
        if change.operation == "delete":
            rows.pop(change.key, None)
        else:
            rows[change.key] = change.value

    def apply_batch(self, changes: Iterable[Change]) -> None:
        """Apply changes in order, as ``apply`` does.

        Args:
            changes: The change events.
        """
        for each in changes:
            self.apply(each)

    def get(self, type_: str, key: str) -> Any:
        """Look up one row.

        Args:
            type_: The row's type.
            key: The row's key.

        Returns:
            The row's value, or None if the row does not exist.
        """
        return self._types.get(type_, {}).get(key)

    def get_type(self, type_: str) -> Mapping[str, Any]:
        """Return all rows of one type.

        Args:
            type_: The type.

        Returns:
            A copy of the rows, by key. It is empty for an unknown type.
        """
        return dict(self._types.get(type_, {}))

    def clear(self) -> None:
        """Remove all rows and types."""
        self._types.clear()

    @property
    def types(self) -> list[str]:
        """The types of all applied changes, including types that have no rows left."""
        return list(self._types)

    @property
    def type_count(self) -> int:
        """The number of entries in ``types``."""
        return len(self._types)
