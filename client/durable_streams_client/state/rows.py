"""The current rows of one collection, with their listeners and indexes.

``StreamDB`` applies the changes. This module performs no I/O.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, Self
from weakref import WeakValueDictionary


@dataclass(frozen=True, slots=True)
class RowChange[T]:
    """The insertion, update or deletion of one row."""

    kind: Literal["insert", "update", "delete"]
    key: str
    value: T | None
    """The new row, or None for a delete."""
    previous: T | None
    """The previous row, or None for an insert."""


class _Missing:
    """The type of the sentinel for a missing or deleted row."""


MISSING: Any = _Missing()
type Listener[T] = Callable[[Sequence[RowChange[T]]], None]
CallbackRunner = Callable[[Callable[[], object]], None]
"""A function that runs a user callback and catches its exceptions."""


class OptimisticRow(NamedTuple):
    """A row that is shown in place of the committed one."""

    position: int
    """The position of the row's first pending change. It orders the rows and their notifications."""
    row: Any
    """The row, or ``MISSING`` to hide the committed one."""


class Rows[T](Mapping[str, T]):
    """A live, read-only mapping from keys to rows. Iteration uses a snapshot, so concurrent changes are safe.

    Treat rows as immutable: to change one, write a new value through the ``StreamDB``.
    """

    def __init__(self, run_callback: CallbackRunner) -> None:
        self.committed: dict[str, T] = {}
        """The committed rows, without optimistic changes."""
        self._optimistic: dict[str, OptimisticRow] = {}
        """Optimistic changes, which take precedence over the committed rows."""
        self._added_count = 0
        """The number of rows that the optimistic changes add, minus the number that they hide."""
        self._read_permit: object | None = None
        """Set by the blocking API while other threads may read ``committed``. Each change revokes it first."""
        self._run_callback = run_callback
        self._listeners: dict[int, Listener[T]] = {}
        self._indexes: WeakValueDictionary[int, Index[Any, T]] = WeakValueDictionary()
        self._last_id = 0
        self._previous: dict[str, T] = {}
        """The previously visible value of each row that has changed since the last ``collect_changes``."""
        self._skip_if_equal: set[str] = set()
        """The keys whose change is reported only if the new value differs from the previous one."""

    # --------------------------------------------------------------------------------------------------------- reading

    def _get_visible(self, key: object) -> Any:
        if key in self._optimistic:
            return self._optimistic[key].row
        return self.committed.get(key, MISSING)  # type: ignore[call-overload]

    def _snapshot(self) -> dict[str, T]:
        if not self._optimistic:
            return dict(self.committed)
        overlay = {key: self._optimistic[key].row for key in _sort_keys(self._optimistic, self._optimistic)}
        return {key: row for key, row in {**self.committed, **overlay}.items() if row is not MISSING}

    def __getitem__(self, key: str) -> T:
        row: T = self._get_visible(key)
        if row is MISSING:
            raise KeyError(key)
        return row

    def __contains__(self, key: object) -> bool:
        return self._get_visible(key) is not MISSING

    def __iter__(self) -> Iterator[str]:
        return iter(self._snapshot())

    def __len__(self) -> int:
        return len(self.committed) + self._added_count

    def items(self) -> Any:
        """Take a snapshot of the keys and rows.

        Returns:
            The ``(key, row)`` pairs. Later changes do not affect them.
        """
        return self._snapshot().items()

    def values(self) -> Any:
        """Take a snapshot of the rows.

        Returns:
            The rows. Later changes do not affect them.
        """
        return self._snapshot().values()

    def where(self, predicate: Callable[[T], bool]) -> list[T]:
        """Filter the current rows.

        Args:
            predicate: A function that returns true for the rows to include.

        Returns:
            The matching rows.
        """
        return [row for row in self.values() if predicate(row)]

    # -------------------------------------------------------------------------------------------------------- watching

    def subscribe(self, listener: Listener[T], *, initial: bool = False) -> Watch:
        """Call a function whenever rows change, starting immediately.

        Args:
            listener: A function that receives the changes of one or more appends. It must not block.
            initial: First call it with all existing rows, as inserts.

        Returns:
            A handle that stops the calls when it is closed or its ``with`` block ends.
        """
        self._last_id += 1
        listener_id = self._last_id
        self._listeners[listener_id] = listener
        if initial and (rows := self._snapshot()):
            listener([RowChange("insert", key, value, None) for key, value in rows.items()])
        return Watch(lambda: self._listeners.pop(listener_id, None))

    def index[K: Hashable](self, key_function: Callable[[T], K]) -> Index[K, T]:
        """Create a secondary index.

        Args:
            key_function: A function that returns a row's index key. If it raises, the row is left out of the index.

        Returns:
            A live mapping from each index key to its rows. It is updated for as long as it is referenced.
        """
        index = Index(key_function, self._run_callback)
        for key, row in self._snapshot().items():
            index.put(key, row)
        self._last_id += 1
        self._indexes[self._last_id] = index
        return index

    # -------------------------------------------------------------------------------------------------------- changing

    def apply_committed(self, changed: Mapping[str, T], *, reset: bool = False) -> None:
        """Apply committed changes. For use by ``StreamDB`` only.

        Args:
            changed: The new rows, by key. ``MISSING`` deletes a row.
            reset: Also delete every row that is not in ``changed``.
        """
        self._read_permit = None
        if reset:
            self._record_previous(self.committed, skip_if_equal=True)
            self.committed = {}
            self._added_count = self._count_added(self._optimistic)
        self._record_previous(changed, skip_if_equal=reset)
        self._added_count -= self._count_added(changed)
        for key, row in changed.items():
            if row is not MISSING:
                self.committed[key] = row
            else:
                self.committed.pop(key, None)
        self._added_count += self._count_added(changed)

    def apply_optimistic(self, changed: Mapping[str, OptimisticRow | None]) -> None:
        """Update the optimistic rows. For use by ``StreamDB`` only.

        Args:
            changed: The rows to show in place of the committed ones, by key. None shows the committed row again.
        """
        overlay = {key: row for key, row in changed.items() if row is not None}
        self._record_previous(_sort_keys(changed, self._optimistic), skip_if_equal=True)
        self._record_previous(_sort_keys(changed, overlay), skip_if_equal=True)
        self._added_count -= self._count_added(changed)
        for key in changed:
            self._optimistic.pop(key, None)
        self._optimistic.update(overlay)
        self._added_count += self._count_added(changed)

    def _count_added(self, keys: Iterable[str]) -> int:
        """Return the part of ``_added_count`` that is due to ``keys``."""
        if not self._optimistic:
            return 0
        return sum((key in self) - (key in self.committed) for key in keys)

    def _record_previous(self, keys: Iterable[str], *, skip_if_equal: bool) -> None:
        if self._listeners or self._indexes:
            for key in keys:
                if key not in self._previous:
                    self._previous[key] = self._get_visible(key)
                if skip_if_equal:
                    self._skip_if_equal.add(key)

    def collect_changes(self) -> Sequence[RowChange[T]]:
        """Update the indexes and collect the changes since the last call. For use by ``StreamDB`` only.

        Returns:
            The changes to pass to ``notify``. They are tracked only while there is a listener or an index.
        """
        changes = []
        for key, old in self._previous.items():
            new = self._get_visible(key)
            # Skip an equal value only if it confirms an optimistic write or comes from a reload. Report all other
            # writes, because the user may have mutated the old row in place, which makes it equal to the new one.
            if old is new or (key in self._skip_if_equal and old == new):
                continue
            for index in self._indexes.values():
                index.put(key, new)
            value, previous = (None if row is MISSING else row for row in (new, old))
            changes.append(RowChange(_change_kind(old, new), key, value, previous))
        self._previous = {}
        self._skip_if_equal = set()
        return changes

    def notify(self, changes: Sequence[RowChange[T]]) -> None:
        """Call the listeners. For use by ``StreamDB`` only.

        Args:
            changes: The result of ``collect_changes``. If it is empty, no listener is called.
        """
        if not changes:
            return
        for listener in list(self._listeners.values()):
            self._run_callback(lambda listener=listener: listener(changes))  # type: ignore[misc]


def _sort_keys(keys: Iterable[str], overlay: Mapping[str, OptimisticRow]) -> list[str]:
    """Return those of ``keys`` that are in ``overlay``, in the order of their positions."""
    return sorted((key for key in keys if key in overlay), key=lambda key: overlay[key].position)


def _change_kind(old: object, new: object) -> Literal["insert", "update", "delete"]:
    if old is MISSING:
        return "insert"
    if new is MISSING:
        return "delete"
    return "update"


class Watch:
    """A handle for a registered callback. Closing it, or leaving its ``with`` block, unregisters the callback."""

    def __init__(self, unregister: Callable[[], object]) -> None:
        self._unregister = unregister

    def close(self) -> None:
        """Unregister the callback. Further calls have no effect."""
        unregister = self._unregister
        self._unregister = lambda: None
        unregister()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Index[K: Hashable, T](Mapping[K, list[T]]):
    """A live secondary index that maps each index key to a list of rows. ``Rows.index`` creates it.

    An unknown index key returns an empty list.
    """

    def __init__(self, key_function: Callable[[T], K], run_callback: CallbackRunner) -> None:
        self._key_function = key_function
        self._run_callback = run_callback
        self._buckets: dict[K, dict[str, T]] = {}
        self._index_keys: dict[str, K] = {}

    def put(self, key: str, row: T) -> None:
        """Update the entry of one row. For use by ``Rows`` only.

        Args:
            key: The row's primary key.
            row: The new row, or ``MISSING`` if it was deleted.
        """
        if key in self._index_keys:
            index_key = self._index_keys.pop(key)
            rows = self._buckets[index_key]
            del rows[key]
            if not rows:
                del self._buckets[index_key]
        if row is not MISSING:
            self._run_callback(lambda: self._add(key, row))

    def _add(self, key: str, row: T) -> None:
        index_key = self._key_function(row)
        self._buckets.setdefault(index_key, {})[key] = row
        self._index_keys[key] = index_key

    def __getitem__(self, index_key: K) -> list[T]:
        return list(self._buckets.get(index_key, {}).values())

    def __contains__(self, index_key: object) -> bool:
        return index_key in self._buckets

    def __iter__(self) -> Iterator[K]:
        return iter(list(self._buckets))

    def __len__(self) -> int:
        return len(self._buckets)
