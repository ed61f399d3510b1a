"""The buffer of one transaction, and the division of a stream's changes into appends."""

import sqlite3
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import itemgetter

import msgspec

TARGET_BATCH_BYTES = 256 * 1024
"""The size above which an append takes no further transaction."""
MAX_MEMORY_BYTES = 16 * 1024 * 1024
"""The size above which a transaction moves to a temporary file."""
CHANGE_OVERHEAD_BYTES = 128
"""The memory that a ``RowChange`` needs in addition to its data."""


class RowChange(msgspec.Struct, gc=False):
    """The events of one row that must stay in one append.

    Attributes:
        data: The events, separated by commas. If it is empty, the append contains only a position.
        lsn: The commit record of the transaction, or 0 if the events are not replicated ones.
        number: The number of the ``pgoutput`` change within the transaction, starting at 1.
        is_partial: Whether the next events in this stream belong to the same change, which is a ``TRUNCATE``.
        is_last: Whether this is the transaction's last change for its stream.
    """

    data: bytes
    lsn: int = 0
    number: int = 0
    is_partial: bool = False
    is_last: bool = False


def count_batch(queue: Iterable[RowChange], max_bytes: int) -> int:
    """Return how many changes the next append takes. It splits a transaction only if that exceeds ``max_bytes``."""
    size = count = complete = lsn = 0
    for change in queue:
        if change.lsn != lsn or not lsn:
            if size >= TARGET_BATCH_BYTES:
                break
            complete = count
            lsn = change.lsn
        size += len(change.data) + 1
        if size > max_bytes:
            return complete or count or 1
        count += 1
    return count


class TransactionBuffer:
    """The changes of one transaction, grouped by stream.

    The changes of different streams are interleaved, so no stream's part is complete before the commit.
    """

    def __init__(self) -> None:
        self._changes: defaultdict[str, list[RowChange]] = defaultdict(list)
        self._bytes = 0
        self._db: sqlite3.Connection | None = None
        self._spilled = 0

    def add(self, path: str, change: RowChange) -> None:
        """Add a change for the stream at ``path``."""
        self._changes[path].append(change)
        self._bytes += len(change.data) + CHANGE_OVERHEAD_BYTES
        if self._bytes > MAX_MEMORY_BYTES:
            self._spill()

    def __iter__(self) -> Iterator[tuple[str, Iterable[RowChange]]]:
        """Yield each path with its changes, in the order in which they were added."""
        if self._db is None:
            yield from self._changes.items()
            return
        self._spill()
        for path, rows in groupby(self._db.execute("SELECT * FROM changes ORDER BY path, sequence"), itemgetter(0)):
            yield path, (RowChange(*row[2:]) for row in rows)

    def clear(self) -> None:
        """Discard the changes, and delete the file if there is one."""
        self._changes.clear()
        self._bytes = 0
        if self._db is not None:
            self._db.close()
            self._db = None

    def _spill(self) -> None:
        if self._db is None:
            self._db = open_temporary_database(
                "CREATE TABLE changes (path, sequence, data, lsn, number, is_partial, PRIMARY KEY (path, sequence))"
            )
        for path, changes in self._changes.items():
            rows = (
                (path, sequence, change.data, change.lsn, change.number, change.is_partial)
                for sequence, change in enumerate(changes, self._spilled)
            )
            self._db.executemany("INSERT INTO changes VALUES (?, ?, ?, ?, ?, ?)", rows)
            self._spilled += len(changes)
        self._changes.clear()
        self._bytes = 0


def open_temporary_database(schema: str) -> sqlite3.Connection:
    """Create a SQLite database with a cache of 32 MiB. SQLite deletes its file even if the process is killed."""
    db = sqlite3.connect("")
    db.executescript(f"PRAGMA journal_mode = OFF; PRAGMA cache_size = -32768; {schema}")
    return db
