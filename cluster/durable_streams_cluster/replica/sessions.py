"""Deduplication of proposals, so that a command that is proposed twice is applied once.

The node that receives a write (its origin) assigns a sequence number, and re-proposes the write to each new leader
until it is applied. A leader may reject some writes, so a number can be applied after a higher one. A session therefore
records the holes below its highest number. Sessions change only through the log, so they are identical on all replicas.

The highest number alone is not enough. Suppose that write 4 is rejected for overload, write 5 is applied, and the
rejection is lost with its connection. The retransmitted write 4 would be treated as a duplicate and never be resolved.
"""

from itertools import takewhile

from durable_streams_cluster.common.ids import Index
from durable_streams_cluster.storage.codecs import Session

MAX_ORIGINS = 1024
"""Maximum number of sessions. The origin that wrote least recently is evicted first."""
MAX_HOLES = 1024
"""Maximum number of holes per origin. Older holes count as applied, since no origin reorders its writes that far."""


class _Known:
    """A mutable copy of a ``Session``, which avoids an allocation per command."""

    __slots__ = ("holes", "index", "newest")

    def __init__(self, session: Session) -> None:
        self.index, self.newest, self.holes = session.index, session.newest, session.holes


class Sessions:
    """The table of applied sequence numbers, by origin."""

    def __init__(self, found: dict[int, Session]) -> None:
        """Create the table from the ``stored`` sessions, which are keyed by the origin's run ID."""
        by_age = sorted(found.items(), key=lambda item: item[1].index)
        self._known = {origin: _Known(session) for origin, session in by_age}
        self._changed: set[int] = set()

    def is_new(self, origin: int, number: int) -> bool:
        """Return whether this command has not been applied yet. Sequence number 0 is exempt from deduplication."""
        if not number:
            return True
        known = self._known.get(origin)
        return known is None or number > known.newest or number in known.holes

    def applied(self, origin: int, number: int, index: Index) -> None:
        """Record that the command was applied as part of log entry ``index``."""
        if not number:
            return
        known = self._known.get(origin)
        if known is None or known.index != index:  # Otherwise it is already the newest and marked as changed.
            known = self._known.pop(origin) if known is not None else _Known(Session(index, 0))
            self._known[origin] = known
            known.index = index
            self._changed.add(origin)
        if number == known.newest + 1:
            known.newest = number
        elif number > known.newest:
            skipped = range(max(known.newest + 1, number - MAX_HOLES), number)
            known.newest, known.holes = number, (*known.holes, *skipped)[-MAX_HOLES:]
        else:
            known.holes = tuple(hole for hole in known.holes if hole != number)
        if len(self._known) > MAX_ORIGINS:
            self._forget_oldest()

    def changes(self) -> dict[int, Session | None]:
        """Return the sessions that changed since the last call. An evicted session maps to None."""
        changed, self._changed = self._changed, set()
        known = ((origin, self._known.get(origin)) for origin in sorted(changed))
        return {origin: Session(each.index, each.newest, each.holes) if each else None for origin, each in known}

    def _forget_oldest(self) -> None:
        oldest = next(iter(self._known.values())).index
        # Break ties by origin, so that all replicas evict the same session. A restarted replica does not know the order
        # of the origins within one entry.
        same = takewhile(lambda item: item[1].index == oldest, self._known.items())
        origin = min(origin for origin, _ in same)
        del self._known[origin]
        self._changed.add(origin)
