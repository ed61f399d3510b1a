"""The current rows of one collection, with their listeners and indexes. The owner applies changes; no I/O."""

from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Generic, Literal, Self, TypeVar
from weakref import WeakValueDictionary

T = TypeVar("T")
K = TypeVar("K", bound=Hashable)


@dataclass(frozen=True, slots=True)
class RowChange(Generic[T]):
    """The insertion, update or deletion of one row."""

    kind: Literal["insert", "update", "delete"]
    key: str
    value: T | None
    """The new row, or None for a delete."""
    previous: T | None
    """The previous row, or None for an insert."""


class _Gone:
    """The type of the sentinel for a missing or deleted row."""


GONE: Any = _Gone()
Listener = Callable[[Sequence[RowChange[T]]], None]
Guard = Callable[[Callable[[], object]], None]
"""A function that runs a user callback and contains its exceptions."""


class Rows(Mapping[str, T]):
    """A live, read-only mapping from keys to rows. Iteration uses a snapshot, so concurrent changes are safe.

    Treat rows as immutable: to change one, write a new value through the ``StreamDB``.
    """

    def __init__(self, guard: Guard) -> None:
        self.stored: dict[str, T] = {}
        """The committed rows, without optimistic changes."""
        self._over: Mapping[str, T] = {}
        """Optimistic changes, which take precedence over the committed rows."""
        self._guard = guard
        self._listeners: dict[int, Listener[T]] = {}
        self._indexes: WeakValueDictionary[int, Index[Any, T]] = WeakValueDictionary()
        self._numbers = 0
        self._before: dict[str, T] = {}
        """The previously visible value of each row that has changed since the last ``settle``."""
        self._compared: set[str] = set()
        """The keys whose change is reported only if the new value differs from the previous one."""

    # --------------------------------------------------------------------------------------------------------- reading

    def _shown(self, key: object) -> Any:
        found = self._over.get(key) if self._over else None  # type: ignore[call-overload]
        return found if found is not None else self.stored.get(key, GONE)  # type: ignore[call-overload]

    def _all(self) -> dict[str, T]:
        if not self._over:
            return dict(self.stored)
        return {key: row for key, row in {**self.stored, **self._over}.items() if row is not GONE}

    def __getitem__(self, key: str) -> T:
        row: T = self._shown(key)
        if row is GONE:
            raise KeyError(key)
        return row

    def __contains__(self, key: object) -> bool:
        return self._shown(key) is not GONE

    def __iter__(self) -> Iterator[str]:
        return iter(self._all())

    def __len__(self) -> int:
        added = sum((row is not GONE) - (key in self.stored) for key, row in self._over.items())
        return len(self.stored) + added

    def items(self) -> Any:
        """Take a snapshot of the keys and rows.

        Returns:
            The ``(key, row)`` pairs. Later changes do not affect them.
        """
        return self._all().items()

    def values(self) -> Any:
        """Take a snapshot of the rows.

        Returns:
            The rows. Later changes do not affect them.
        """
        return self._all().values()

    def where(self, fits: Callable[[T], bool]) -> list[T]:
        """Filter the current rows.

        Args:
            fits: A function that returns true for the rows to include.

        Returns:
            The matching rows.
        """
        return [each for each in self.values() if fits(each)]

    # -------------------------------------------------------------------------------------------------------- watching

    def subscribe(self, told: Listener[T], *, initial: bool = False) -> "Watch":
        """Call a function whenever rows change, starting immediately.

        Args:
            told: A function that receives the changes of one or more appends. It must not block.
            initial: First call it with all existing rows, as inserts.

        Returns:
            A handle that stops the calls when it is closed or its ``with`` block ends.
        """
        self._numbers += 1
        number = self._numbers
        self._listeners[number] = told
        if initial and (rows := self._all()):
            told([RowChange("insert", key, value, None) for key, value in rows.items()])
        return Watch(lambda: self._listeners.pop(number, None))

    def index(self, of: Callable[[T], K]) -> "Index[K, T]":
        """Create a secondary index.

        Args:
            of: A function that returns a row's index key. If it raises, the row is left out of the index.

        Returns:
            A live mapping from each index key to its rows. It is updated for as long as it is referenced.
        """
        index = Index(of, self._guard)
        for key, row in self._all().items():
            index.put(key, row)
        self._numbers += 1
        self._indexes[self._numbers] = index
        return index

    # -------------------------------------------------------------------------------------------------------- changing

    def store(self, changed: Mapping[str, T], *, anew: bool = False) -> None:
        """Apply committed changes. For use by ``StreamDB`` only.

        Args:
            changed: The new rows, by key. ``GONE`` deletes a row.
            anew: Also delete every row that is not in ``changed``.
        """
        if anew:
            self._note(self.stored, compare=True)
            self.stored = {}
        self._note(changed, compare=anew)
        for key, row in changed.items():
            if row is not GONE:
                self.stored[key] = row
            else:
                self.stored.pop(key, None)

    def expect(self, over: Mapping[str, T]) -> None:
        """Replace the optimistic changes. For use by ``StreamDB`` only.

        Args:
            over: The rows to show in place of the committed ones, by key. ``GONE`` hides a row.
        """
        self._note(self._over, compare=True)
        self._note(over, compare=True)
        self._over = over

    def _note(self, keys: Iterable[str], *, compare: bool) -> None:
        if self._listeners or self._indexes:
            for key in keys:
                if key not in self._before:
                    self._before[key] = self._shown(key)
                if compare:
                    self._compared.add(key)

    def settle(self) -> Sequence[RowChange[T]]:
        """Update the indexes and collect the changes since the last call. For use by ``StreamDB`` only.

        Returns:
            The changes to pass to ``tell``. They are tracked only while there is a listener or an index.
        """
        changes = []
        for key, old in self._before.items():
            new = self._shown(key)
            # Skip an equal value only if it confirms an optimistic write or comes from a reload. Report all other
            # writes, because the user may have mutated the old row in place, which makes it equal to the new one.
            if old is new or (key in self._compared and old == new):
                continue
            for index in self._indexes.values():
                index.put(key, new)
            value, previous = (None if row is GONE else row for row in (new, old))
            changes.append(RowChange(_kind(old, new), key, value, previous))
        self._before, self._compared = {}, set()
        return changes

    def tell(self, changes: Sequence[RowChange[T]]) -> None:
        """Call the listeners. For use by ``StreamDB`` only.

        Args:
            changes: The result of ``settle``. If it is empty, no listener is called.
        """
        for told in list(self._listeners.values()) if changes else ():
            self._guard(lambda told=told: told(changes))  # type: ignore[misc]


def _kind(old: object, new: object) -> Literal["insert", "update", "delete"]:
    return "insert" if old is GONE else "delete" if new is GONE else "update"


class Watch:
    """A handle for a registered callback. Closing it, or leaving its ``with`` block, unregisters the callback."""

    def __init__(self, end: Callable[[], object]) -> None:
        self._end = end

    def close(self) -> None:
        """Unregister the callback. Further calls have no effect."""
        end, self._end = self._end, lambda: None
        end()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Index(Mapping[K, list[T]]):
    """A live secondary index that maps each index key to a list of rows. ``Rows.index`` creates it.

    An unknown index key returns an empty list.
    """

    def __init__(self, of: Callable[[T], K], guard: Guard) -> None:
        self._of = of
        self._guard = guard
        self._found: dict[K, dict[str, T]] = {}
        self._names: dict[str, K] = {}

    def put(self, key: str, row: T) -> None:
        """Update the entry of one row. For use by ``Rows`` only.

        Args:
            key: The row's primary key.
            row: The new row, or ``GONE`` if it was deleted.
        """
        if key in self._names:
            name = self._names.pop(key)
            rows = self._found[name]
            del rows[key]
            if not rows:
                del self._found[name]
        if row is not GONE:
            self._guard(lambda: self._add(key, row))

    def _add(self, key: str, row: T) -> None:
        name = self._of(row)
        self._found.setdefault(name, {})[key] = row
        self._names[key] = name

    def __getitem__(self, name: K) -> list[T]:
        return list(self._found.get(name, {}).values())

    def __contains__(self, name: object) -> bool:
        return name in self._found

    def __iter__(self) -> Iterator[K]:
        return iter(list(self._found))

    def __len__(self) -> int:
        return len(self._found)
