"""The session table, which makes a write take effect once although it is sent repeatedly (Raft thesis, section 6.3).

Sessions change only through the log, so they are identical on all replicas. Nodes and routers each have one.

A node assigns a sequence number to each write that it proposes, and is called the write's origin. It re-proposes the
write to each new leader until it is applied. A leader may reject some writes, so a number can be applied after a higher
one. A session therefore records the holes below its highest number. The highest number alone is not enough. Suppose
that write 4 is rejected for overload, write 5 is applied, and the rejection is lost with its connection. The
retransmitted write 4 would be treated as a duplicate and never be resolved.

A router has no replica from which it could learn the outcomes of its writes. Its session therefore also keeps each
outcome until the router acknowledges it. A router that has lost some replies closes its session, reads the outcomes,
and resends the remaining writes in a new session (``routing.write_queue``). A closed session accepts no further write.
"""

from collections import OrderedDict
from collections.abc import Sequence
from itertools import takewhile

from durable_streams_cluster.common.ids import Index
from durable_streams_cluster.storage.codecs import Proposal, Session, encode_outcome
from durable_streams_cluster.streams.commands import CloseSession, SessionTag
from durable_streams_cluster.streams.outcomes import (
    Appended,
    Deleted,
    ForkStarted,
    IntentStored,
    Outcome,
    RetryableRejection,
    SessionEnded,
    UnpinQueued,
)

MAX_SESSIONS = 4096
"""Maximum number of sessions. The one that was used least recently is evicted first."""
MAX_HOLES = 1024
"""Maximum number of holes per origin. Older holes count as applied, since no origin reorders its writes that far."""
MAX_OUTCOMES = 40_000
"""Maximum number of outcomes in all sessions: twice the writes that one router can have in flight.

The outcome of an append has about 20 bytes in storage, and no outcome has more than 400.
"""


class _MutableSession:
    """A mutable copy of a ``Session``, which avoids an allocation per command."""

    __slots__ = ("index", "is_closed", "max_sequence", "missing", "outcomes")

    def __init__(self, session: Session) -> None:
        self.index = session.index
        self.max_sequence = session.max_sequence
        self.missing = session.missing
        self.outcomes = dict(session.outcomes)
        self.is_closed = session.is_closed

    def freeze(self) -> Session:
        """Return the session in its stored form."""
        return Session(self.index, self.max_sequence, self.missing, self.outcomes.copy(), self.is_closed)


class Sessions:
    """The sessions of nodes and routers, by ID.

    For each log entry, call ``deduplicate`` and ``fence``, apply the remaining commands, and then call ``record``.

    Attributes:
        evicted_index: The highest index at which an evicted session was used. A session that began before this index
            and is not in the table may have been evicted. Any other missing session is new.
    """

    def __init__(self, stored: dict[int, Session], evicted_index: int = 0) -> None:
        """Create the table from the ``stored`` sessions. The ID of a node's session is its run ID."""
        by_age = sorted(stored.items(), key=lambda item: item[1].index)
        self._sessions = OrderedDict((session_id, _MutableSession(session)) for session_id, session in by_age)
        self._outcome_count = sum(len(session.outcomes) for session in stored.values())
        self._changed: set[int] = set()
        self.evicted_index = evicted_index

    # ----------------------------------------------------------------------------------------------------------- nodes

    def deduplicate(self, proposals: list[Proposal], index: Index) -> list[Proposal]:
        """Return the proposals of log entry ``index`` that have not been applied yet, and mark them as applied."""
        new = []
        for proposal in proposals:
            origin = proposal.origin.run_id
            sequence = proposal.origin.sequence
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
        session = self._use(origin, index)
        if sequence == session.max_sequence + 1:
            session.max_sequence = sequence
        elif sequence > session.max_sequence:
            skipped = range(max(session.max_sequence + 1, sequence - MAX_HOLES), sequence)
            session.max_sequence = sequence
            session.missing = (*session.missing, *skipped)[-MAX_HOLES:]
        else:
            session.missing = tuple(hole for hole in session.missing if hole != sequence)

    # --------------------------------------------------------------------------------------------------------- routers

    def fence(self, proposals: list[Proposal]) -> tuple[list[Proposal], list[tuple[Proposal, SessionEnded]]]:
        """Return the proposals that may be applied, and those whose session has ended with their outcomes."""
        admitted = []
        fenced = []
        open_id = None  # An entry usually holds consecutive writes of one session, which need only one check.
        for proposal in proposals:
            tag: SessionTag | None = getattr(proposal.command, "session", None)
            while tag is not None and (tag.session_id == open_id or self._is_open(tag)):
                open_id = tag.session_id
                tag = tag.previous
            if tag is None:
                admitted.append(proposal)
            else:
                fenced.append((proposal, SessionEnded(tag.session_id)))
        return admitted, fenced

    def record(self, proposals: list[Proposal], outcomes: Sequence[Outcome | RetryableRejection], index: Index) -> None:
        """Store the outcomes of the routed writes of log entry ``index``, close sessions, and enforce the limits."""
        for number, proposal in enumerate(proposals):
            command = proposal.command
            tag: SessionTag | None = getattr(command, "session", None)
            if tag is None:
                if type(command) is CloseSession:
                    self._close(command, index)
                continue
            outcome = outcomes[number]
            stored = outcome if type(outcome) is Appended else _encode_for_router(outcome)
            if stored is None:
                continue
            while tag is not None:  # Each router that the write has passed needs the outcome.
                session = self._sessions.get(tag.session_id)
                if session is None or session.index != index:
                    session = self._use(tag.session_id, index)
                if tag.acknowledged_upto:
                    self._forget_acknowledged(session, tag)
                if tag.write_id not in session.outcomes:
                    session.outcomes[tag.write_id] = stored
                    self._outcome_count += 1
                tag = tag.previous
        while len(self._sessions) > MAX_SESSIONS:
            self._evict(self._find_oldest())
        while self._outcome_count > MAX_OUTCOMES:
            self._evict(self._find_oldest_with_outcomes())

    def _is_open(self, tag: SessionTag) -> bool:
        session = self._sessions.get(tag.session_id)
        if session is None:
            return not self._may_be_evicted(tag.session_id, tag.start_index)
        return not session.is_closed

    def _may_be_evicted(self, session_id: int, start_index: int) -> bool:
        return session_id not in self._sessions and start_index < self.evicted_index

    def _close(self, command: CloseSession, index: Index) -> None:
        if not self._may_be_evicted(command.session_id, command.start_index):
            self._use(command.session_id, index).is_closed = True

    def _forget_acknowledged(self, session: _MutableSession, tag: SessionTag) -> None:
        unacknowledged = frozenset(tag.unacknowledged)
        remaining = {
            write_id: outcome
            for write_id, outcome in session.outcomes.items()
            if write_id > tag.acknowledged_upto or write_id in unacknowledged
        }
        self._outcome_count -= len(session.outcomes) - len(remaining)
        session.outcomes = remaining

    # ----------------------------------------------------------------------------------------------------------- table

    def take_changes(self) -> dict[int, Session | None]:
        """Return the sessions that changed since the last call. An evicted session maps to None."""
        changes: dict[int, Session | None] = {}
        for session_id in sorted(self._changed):
            session = self._sessions.get(session_id)
            changes[session_id] = session.freeze() if session is not None else None
        self._changed.clear()
        return changes

    def _use(self, session_id: int, index: Index) -> _MutableSession:
        """Return a session, which is created if necessary, and mark it as changed and as the most recently used."""
        session = self._sessions.pop(session_id, None) or _MutableSession(Session(index, 0))
        self._sessions[session_id] = session
        session.index = index
        self._changed.add(session_id)
        return session

    def _find_oldest(self) -> int:
        oldest = next(iter(self._sessions.values())).index
        # Break ties by ID, so that all replicas evict the same session. A restarted replica does not know the order of
        # the sessions within one entry.
        tied = takewhile(lambda item: item[1].index == oldest, self._sessions.items())
        return min(session_id for session_id, _ in tied)

    def _find_oldest_with_outcomes(self) -> int:
        _, oldest_id = min((session.index, key) for key, session in self._sessions.items() if session.outcomes)
        return oldest_id

    def _evict(self, session_id: int) -> None:
        session = self._sessions.pop(session_id)
        self._outcome_count -= len(session.outcomes)
        self._changed.add(session_id)
        self.evicted_index = max(self.evicted_index, session.index)


def _encode_for_router(outcome: Outcome | RetryableRejection) -> bytes | None:
    """Return the part of an outcome that a router needs, or None if the write had no effect and may be resent.

    A session must not keep the path of an erased stream.
    """
    if isinstance(outcome, RetryableRejection):
        return None
    match outcome:
        case UnpinQueued():
            return encode_outcome(Deleted(soft=False))
        case IntentStored(pin):
            return encode_outcome(ForkStarted(pin.fork_ref.id))
        case _:
            return encode_outcome(outcome)
