"""The streams of a subscription that have pending work, and the order in which workers receive them."""

from collections import OrderedDict, deque
from collections.abc import Iterator


class PathPool:
    """Reference-counted paths, so that a stream that is pending in many subscriptions has one copy of its path.

    ``sys.intern`` is no substitute, because CPython 3.12 never frees an interned string.
    """

    def __init__(self) -> None:
        self._entries: dict[str, tuple[str, int]] = {}

    def get(self, path: str) -> str:
        """Return the pool's copy of a path, or the argument if there is none."""
        entry = self._entries.get(path)
        return path if entry is None else entry[0]

    def acquire(self, path: str) -> str:
        """Add a reference to a path, and return the pool's copy."""
        path, references = self._entries.get(path, (path, 0))
        self._entries[path] = path, references + 1
        return path

    def release(self, path: str) -> None:
        """Undo one ``acquire``."""
        path, references = self._entries[path]
        if references == 1:
            del self._entries[path]
        else:
            self._entries[path] = path, references - 1


class PendingStreams:
    """A set of paths that iterates round-robin over the owners of their streams.

    A wake holds only the first paths. One tenant's streams therefore cannot keep those of another out of it.
    """

    __slots__ = ("_by_owner", "_owners", "_pool")

    def __init__(self, pool: PathPool) -> None:
        self._pool = pool
        self._owners: dict[str, str | None] = {}
        self._by_owner: OrderedDict[str | None, OrderedDict[str, None]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._owners)

    def __contains__(self, path: str) -> bool:
        return path in self._owners

    def __iter__(self) -> Iterator[str]:
        queues: deque[Iterator[str]] = deque()
        for paths in self._by_owner.values():
            queue = iter(paths)
            yield next(queue)
            queues.append(queue)
        while queues:
            queue = queues.popleft()
            if (path := next(queue, None)) is not None:
                yield path
                queues.append(queue)

    def add(self, path: str, owner: str | None) -> None:
        """Add a new path after the other paths of its owner."""
        path = self._pool.acquire(path)
        self._owners[path] = self._pool.acquire(owner) if owner is not None else None
        self._by_owner.setdefault(owner, OrderedDict())[path] = None

    def remove(self, path: str) -> None:
        """Remove a path that is in the set."""
        owner = self._owners.pop(path)
        del self._by_owner[owner][path]
        if not self._by_owner[owner]:
            del self._by_owner[owner]
        self._pool.release(path)
        if owner is not None:
            self._pool.release(owner)

    def end_turn(self, path: str) -> None:
        """Move a stream that a worker has served, and its owner, to the end. Ignore a path that is not in the set."""
        if path in self._owners:
            owner = self._owners[path]
            self._by_owner[owner].move_to_end(path)
            self._by_owner.move_to_end(owner)

    def clear(self) -> None:
        """Remove all paths."""
        for path in list(self._owners):
            self.remove(path)
