"""Application of State events to rows, without I/O.

``ChangeBatch`` stages the changes of a page for ``StreamDB``, validated against a schema. ``MaterializedState`` is a
standalone map of the latest values, without a schema or a stream.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import msgspec

from durable_streams_client.errors import InvalidRowError
from durable_streams_client.state.events import (
    Change,
    Control,
    Event,
    Malformed,
    Operation,
    decode_fast_changes,
    get_txid,
    parse_events,
)
from durable_streams_client.state.model_adapters import describe_error_without_values
from durable_streams_client.state.rows import MISSING
from durable_streams_client.state.schema import Collection

MalformedHandler = Callable[[Malformed], None]
RowId = tuple[str, str]
"""The type and key of a row."""
InvalidRows = dict[RowId, dict[str, Any]]
"""The JSON values of the rows that do not match their model, by type and key."""


class ChangeBatch:
    """Row changes staged on top of the committed rows. The result does not depend on page boundaries.

    Inserts, updates and upserts all overwrite the fields in their value and keep the others. The JavaScript library
    does the same, so browsers see the same rows.

    A row that does not match its model is dropped. Its JSON value is kept, because a later change can repair the row
    without repeating the other fields.
    """

    def __init__(
        self,
        collections: Mapping[str, Collection[Any]],
        committed: Mapping[str, Mapping[str, Any]],
        on_malformed: MalformedHandler,
        *,
        invalid: InvalidRows | None = None,
        reset: bool = False,
    ) -> None:
        """Create an empty batch.

        Args:
            collections: The schema's collections, by type.
            committed: The committed rows, by type and key.
            on_malformed: A function that is called for each malformed event or invalid row.
            invalid: The committed rows that were dropped.
            reset: Discard the committed rows, because the stream is being read again from its start.
        """
        self.changed: dict[str, dict[str, Any]] = {type_: {} for type_ in collections}
        """The new rows, by type and key. ``MISSING`` marks a deleted row."""
        self._changed_invalid: dict[RowId, dict[str, Any] | None] = {}
        """The changes to ``invalid``. None removes an entry."""
        self.is_reset = reset
        """True if all rows that are not in ``changed`` are deleted."""
        self.txids: dict[str, None] = {}
        """The transaction IDs of the applied events, as an ordered set."""
        self._collections = collections
        self._committed = committed
        self._invalid = {} if invalid is None else invalid
        self._on_malformed = on_malformed
        self._in_snapshot = False
        """True between snapshot markers. A snapshot mostly repeats known rows, which are not recorded as changes."""

    def apply_page(self, page: bytes) -> None:
        """Apply the events of a JSON array.

        This is equivalent to ``apply_events`` on the decoded events, but several times faster if all of them are valid
        changes.

        Raises:
            ValueError: The page is not a JSON array.
        """
        applied = 0
        try:
            for event in decode_fast_changes(page):
                headers = event.headers
                self._apply_change(headers.operation, event.type, event.key, event.value)
                if headers.txid:
                    self.txids[headers.txid] = None
                applied += 1
        except msgspec.DecodeError, InvalidRowError:  # The slow path can safely repeat the failing event.
            self.apply_events(parse_events(page)[applied:])

    def apply_events(self, events: Iterable[Event]) -> None:
        """Apply decoded events in order."""
        for event in events:
            if (txid := get_txid(event)) is not None:
                self.txids[txid] = None
            if type(event) is Change:
                try:
                    self._apply_change(event.operation, event.type, event.key, event.value)
                except InvalidRowError as error:
                    self._on_malformed(_describe_invalid_row(event, error))
            elif type(event) is Control:
                self._apply_control(event)
            elif type(event) is Malformed:
                self._on_malformed(event)

    def _apply_change(self, operation: Operation, type_: str, key: str, value: Any) -> None:
        rows = self.changed.get(type_)
        if rows is None:
            return  # The type is not in this schema.
        previous = rows.get(key)
        if previous is None:
            previous = MISSING if self.is_reset else self._committed[type_].get(key, MISSING)
        if previous is MISSING and (self._invalid or self._changed_invalid):
            row = self._change_absent_row(operation, type_, key, value)
        else:
            row = MISSING if operation == "delete" else self._merge(previous, type_, key, value)
        if not self._in_snapshot or row != previous:
            rows[key] = row

    def _change_absent_row(self, operation: Operation, type_: str, key: str, value: Any) -> Any:
        """Return the new value of a row that may have been dropped."""
        committed = None if self.is_reset else self._invalid.get((type_, key))
        fields = self._changed_invalid.get((type_, key), committed)
        if fields is not None:
            value = _decode_raw(value)
            if type(value) is dict:
                value = fields | value
        row = MISSING if operation == "delete" else self._merge(MISSING, type_, key, value)
        if fields is not None:
            self._changed_invalid[type_, key] = None
        return row

    def _merge(self, previous: Any, type_: str, key: str, value: Any) -> Any:
        """Return the new row. If it does not match its model, drop it and raise ``InvalidRowError``."""
        collection = self._collections[type_]
        try:
            return collection.merge(previous, key, value)
        except InvalidRowError:
            value = _decode_raw(value)
            self.changed[type_][key] = MISSING
            if type(value) is dict:
                fields = {} if previous is MISSING else collection.dump_row(previous)
                self._changed_invalid[type_, key] = {**fields, **value}
            else:  # The value replaces all fields, as it does in the server's compaction.
                self._changed_invalid[type_, key] = None
            raise

    def changed_row_ids(self) -> Iterator[RowId]:
        """Yield the IDs of the changed rows, including dropped ones. An ID may occur twice."""
        for type_, rows in self.changed.items():
            for key in rows:
                yield type_, key
        yield from self._changed_invalid

    def commit_invalid(self) -> None:
        """Update ``invalid`` in place. Call this when the batch is committed."""
        if self.is_reset:
            self._invalid.clear()
        for row_id, fields in self._changed_invalid.items():
            if fields is None:
                self._invalid.pop(row_id, None)
            else:
                self._invalid[row_id] = fields

    def _apply_control(self, event: Control) -> None:
        if event.control == "reset":
            self.changed = {type_: {} for type_ in self._collections}
            self._changed_invalid = {}
            self.is_reset = True
        else:
            self._in_snapshot = event.control == "snapshot-start"


def _decode_raw(value: Any) -> Any:
    return msgspec.json.decode(value) if type(value) is msgspec.Raw else value


def _describe_invalid_row(change: Change, error: InvalidRowError) -> Malformed:
    # Only the model's own exception, which is the cause, can quote a value.
    problem = str(error) if error.__cause__ is None else describe_error_without_values(error.__cause__)
    return Malformed(
        reason=f"{change.operation} of {change.type} {change.key}: {error}",
        message=change.value,
        headers=change.headers,
        redacted_reason=f"a row of {change.type} does not match its model: {problem}",
    )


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
        for change in changes:
            self.apply(change)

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
