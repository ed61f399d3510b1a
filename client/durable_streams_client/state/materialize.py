"""Applies State events to rows, without I/O.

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
    """The same events give the same rows, however they are divided into pages.

    An event changes the fields that its value has, and leaves the others, whatever its operation is: so does the
    library of browsers, and both show the same.
    """

    def __init__(
        self,
        collections: Mapping[str, Collection[Any]],
        stored: Mapping[str, Mapping[str, Any]],
        told: OnProblem,
        *,
        anew: bool = False,
    ) -> None:
        """Nothing yet.

        Args:
            collections: by type.
            stored: by type and key, the rows before.
            told: of what is no event, or no row of its collection. It changes nothing.
            anew: ``stored`` is no more: the stream is read from its start again.
        """
        self.changed: dict[str, dict[str, Any]] = {type_: {} for type_ in collections}
        """By type and key, what is there now; ``GONE``: nothing."""
        self.anew = anew
        """What is not in ``changed`` is gone."""
        self.txids: dict[str, None] = {}
        """Of which transactions events came, in order."""
        self._collections = collections
        self._stored = stored
        self._told = told
        self._repeats = False
        """In a snapshot, most rows are as they were."""

    def read(self, page: bytes) -> None:
        """Take the events of a JSON array: ``take(read(page))``, several times as fast where all are as most are.

        Raises:
            ValueError: it is none.
        """
        done = 0
        try:
            for event in read_usual(page):
                headers = event.headers
                self._change(headers.operation, event.type, event.key, event.value)
                if headers.txid:
                    self.txids[headers.txid] = None
                done += 1
        except (msgspec.DecodeError, InvalidRowError):  # Nothing of the odd one was taken.
            self.take(read(page)[done:])

    def take(self, events: Iterable[Event]) -> None:
        """The next ones."""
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
            return  # Of another schema.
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
    """The newest value of each row, by type and key. It checks nothing, and knows no collections."""

    def __init__(self) -> None:
        self._types: dict[str, dict[str, Any]] = {}

    def apply(self, change: Change) -> None:
        """A row came, changed or went. An insert of one that is there replaces it, and so does an update of none."""
        rows = self._types.setdefault(change.type, {})
        if change.operation == "delete":
            rows.pop(change.key, None)
        else:
            rows[change.key] = change.value

    def apply_batch(self, changes: Iterable[Change]) -> None:
        """The same of many."""
        for each in changes:
            self.apply(each)

    def get(self, type_: str, key: str) -> Any:
        """A row; None: there is none."""
        return self._types.get(type_, {}).get(key)

    def get_type(self, type_: str) -> Mapping[str, Any]:
        """All rows of a type, by key."""
        return dict(self._types.get(type_, {}))

    def clear(self) -> None:
        """All rows are gone."""
        self._types.clear()

    @property
    def types(self) -> list[str]:
        """Those that had a row."""
        return list(self._types)

    @property
    def type_count(self) -> int:
        """How many these are."""
        return len(self._types)
