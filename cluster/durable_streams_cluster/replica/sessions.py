"""Deduplication of proposals, so that a command that is proposed twice is applied once.

The node that receives a write (its origin) assigns a sequence number, and re-proposes the write to each new leader
until it is applied. A leader may reject some writes, so a number can be applied after a higher one. A session therefore
records the holes below its highest number. Sessions change only through the log, so they are identical on all replicas.

The highest number alone is not enough. Suppose that write 4 is rejected for overload, write 5 is applied, and the
rejection is lost with its connection. The retransmitted write 4 would be treated as a duplicate and never be resolved.
"""

from collections import OrderedDict
from itertools import takewhile

from durable_streams_cluster.common.ids import Index
from durable_streams_cluster.storage.codecs import Proposal, Session

MAX_ORIGINS = 1024
"""Maximum number of sessions. The origin that wrote least recently is evicted first."""
MAX_HOLES = 1024
"""Maximum number of holes per origin. Older holes count as applied, since no origin reorders its writes that far."""


class _MutableSession:
    """A mutable copy of a ``Session``, which avoids an allocation per command."""

    __slots__ = ("index", "max_sequence", "missing")

    def __init__(self, session: Session) -> None:
        self.index, self.max_sequence, self.missing = session.index, session.max_sequence, session.missing


class Sessions:
    """The table of applied sequence numbers, by origin."""

    def __init__(self, stored: dict[int, Session]) -> None:
        """Create the table from the ``stored`` sessions, which are keyed by the origin's run ID."""
        by_age = sorted(stored.items(), key=lambda item: item[1].index)
        self._sessions = OrderedDict((origin, _MutableSession(session)) for origin, session in by_age)
        self._changed: set[int] = set()

    def deduplicate(self, proposals: list[Proposal], index: Index) -> list[Proposal]:
        """Return the proposals of log entry ``index`` that have not been applied yet, and mark them as applied."""
        new = []
        for proposal in proposals:
            origin, sequence = proposal.origin.run_id, proposal.origin.sequence
            session = self._sessions.get(origin)
            if session is not None and session.index == index and sequence == session.max_sequence + 1:
                session.max_sequence = sequence  # The common case: an entry holds consecutive writes of an origin.
            elif self.is_new(origin, sequence):
                self.mark_applied(origin, sequence, index)
            else:
                continue  # A retransmitted duplicate. The first copy was already applied and resolved.
            new.append(proposal)
        return new

    def is_new(self, origin: int, sequence: int) -> bool:
        """Return whether this command has not been applied yet. Sequence number 0 is exempt from deduplication."""
        if not sequence:
            return True
        session = self._sessions.get(origin)
        return session is None or sequence > session.max_sequence or sequence in session.missing

    def mark_applied(self, origin: int, sequence: int, index: Index) -> None:
        """Record that the command was applied as part of log entry ``index``."""
        if not sequence:
            return
        session = self._sessions.get(origin)
        if session is None or session.index != index:  # Otherwise it is already the newest and marked as changed.
            session = self._sessions.pop(origin) if session is not None else _MutableSession(Session(index, 0))
            self._sessions[origin] = session
            session.index = index
            self._changed.add(origin)
        if sequence == session.max_sequence + 1:
            session.max_sequence = sequence
        elif sequence > session.max_sequence:
            skipped = range(max(session.max_sequence + 1, sequence - MAX_HOLES), sequence)
            session.max_sequence, session.missing = sequence, (*session.missing, *skipped)[-MAX_HOLES:]
        else:
            session.missing = tuple(hole for hole in session.missing if hole != sequence)
        if len(self._sessions) > MAX_ORIGINS:
            self._evict_oldest()

    def take_changes(self) -> dict[int, Session | None]:
        """Return the sessions that changed since the last call. An evicted session maps to None."""
        changes: dict[int, Session | None] = {}
        for origin in sorted(self._changed):
            session = self._sessions.get(origin)
            changes[origin] = Session(session.index, session.max_sequence, session.missing) if session else None
        self._changed.clear()
        return changes

    def _evict_oldest(self) -> None:
        oldest = next(iter(self._sessions.values())).index
        # Break ties by origin, so that all replicas evict the same session. A restarted replica does not know the order
        # of the origins within one entry.
        tied = takewhile(lambda item: item[1].index == oldest, self._sessions.items())
        origin = min(origin for origin, _ in tied)
        del self._sessions[origin]
        self._changed.add(origin)
