"""Group commit that waits for the writers who were just answered, as long as that pays. Pure.

Writers who send their next append when the last one is answered fall into two parts, of which each waits while the
entry of the other is replicated: an append takes two rounds, and each round is paid for by half of them. If the leader
waits a moment for those it has answered, all share one. This is PostgreSQL's ``commit_delay`` with nothing to be set: a
wait ends as soon as so many are back, one writer alone never waits, and where they do not come it is seldom tried.

What a leader does with writes, its own and those that others forward: takes them or not, stamps and appends them.
"""

from collections import deque
from collections.abc import Callable
from typing import Generic

from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.common.limits import KIB, MAX_ENTRY_BYTES, MAX_INFLIGHT_BYTES
from durable_streams_cluster.raft import EntryKind, RaftCore, Role
from durable_streams_cluster.replica.cluster_time import ClusterTime, Now
from durable_streams_cluster.replica.feature_level import MIN_FEATURE_LEVEL, Levels
from durable_streams_cluster.replica.forwarding import Letters, by_no_leader
from durable_streams_cluster.replica.messages import Forward, Reason, Refused
from durable_streams_cluster.replica.proposals import Proposals, W, size_of
from durable_streams_cluster.storage.codecs import Origin, Proposal, encode_proposals
from durable_streams_cluster.storage.raft_log import RaftLogStore
from durable_streams_cluster.streams.commands import Append, Command

MOST_WRITES, MOST_BYTES = 64, 64 * KIB
"""More take so long by themselves that it is better to take in one part while the other is replicated."""
ROUNDS, LONGEST_MS = 2, 10
"""A wait lasts at most so many times as long as the last entry took to be committed, and at most so long."""
LONGEST_PAUSE = 255
"""Rounds without a wait, after many in vain."""


class Gathering:
    """Of one leader. Times are of its steady clock; ``waiting`` counts the writes that are in no entry."""

    def __init__(self) -> None:
        self._writes = self._bytes = self._since_ms = 0
        """Of the entries under way."""
        self.expected = 0
        """So many writes are waited for; 0: none are."""
        self._until_ms = 0
        self._pause = self._next_pause = 0
        """Rounds without a wait: from now on, and after the next one that is in vain."""

    def appended(self, writes: int, size: int, now_ms: int) -> None:
        """An entry of so many writes and bytes is under way."""
        self._writes += writes
        self._bytes += size
        self._since_ms = now_ms

    def committed(self, waiting: int, now_ms: int) -> None:
        """No entry is under way; whoever had a write in one is answered now."""
        writes, size, self._writes, self._bytes = self._writes, self._bytes, 0, 0
        if not (writes and 1 < writes + waiting <= MOST_WRITES and size <= MOST_BYTES):
            return
        if now_ms == self._since_ms:
            return  # The shortest wait that a timer can end is longer than the round that it would spare.
        if self._pause:
            self._pause -= 1
        else:
            round_ms = now_ms - self._since_ms + 1  # Rounded up.
            self.expected, self._until_ms = writes + waiting, now_ms + min(ROUNDS * round_ms, LONGEST_MS)

    def left_ms(self, waiting: int, now_ms: int) -> int:
        """For how long more writes are waited for; 0: not at all."""
        return max(0, self._until_ms - now_ms) if waiting < self.expected else 0

    def end(self, waiting: int) -> None:
        """Nobody is waited for any more.

        One wait in vain weighs as much as five that were not: writes that come by their own clock are often enough as
        many as were expected, and gain nothing by it.
        """
        if waiting < self.expected:
            self._pause, self._next_pause = self._next_pause, min(2 * self._next_pause + 4, LONGEST_PAUSE)
        elif self.expected:
            self._next_pause = self._next_pause * 7 // 8
        self.expected = 0


NOBODY = Origin()
HOLD_MS = 20
"""Writes wait so long, at most, for the entries under way: several times as long as a majority nearby takes."""


class Lead(Generic[W]):
    """Of one group; it does nothing while the node follows."""

    def __init__(self, core: RaftCore, log: RaftLogStore, time: ClusterTime, levels: Levels, own: Proposals[W]) -> None:
        """``own`` are the writes that came in at this node."""
        self._own = own
        self._core = core
        self._log = log
        self._time = time
        self._levels = levels
        self.since_ms = 0
        """Cluster time at which this node began to lead."""
        self.refuses: Callable[[Command, int], Reason | None] = lambda command, size: None
        """Whether a command of another node is not taken now, for want of room or because the store is behind."""
        self.prepare: Callable[[Command], tuple[Command, ...]] = lambda command: (command,)
        """What goes into the log for a command: before it the end of a stream whose time is up."""
        self._term: Term | None = None
        self._foreign: deque[tuple[Proposal, int]] = deque()
        """Of other nodes, to be proposed in the next turn; with their size."""
        self._letters = Letters()
        self._gathering = Gathering()
        self._unapplied: deque[tuple[Index, int]] = deque()
        """Entries proposed here and not applied, and their bytes."""
        self._unapplied_bytes = 0
        self._appended_ms = 0
        """When the newest entry with commands was appended here (steady)."""
        self._left = False
        """Writes that came in here were left, as so much waits to be applied."""

    def take(self, forward: Forward) -> list[Refused]:
        """Another node forwards these: which are not taken, and why.

        While this node hands over, they wait: were they refused, and the hand-over given up, what was sent behind them
        meanwhile would overtake them.
        """
        if self._core.role is not Role.LEADER or forward.term != self._core.term:
            return [by_no_leader(forward)]
        return self._letters.take(forward, self._take)

    def _take(self, proposal: Proposal) -> Reason | None:
        size = size_of(proposal.command)
        if self._unapplied_bytes and self._unapplied_bytes + size > MAX_INFLIGHT_BYTES:
            return Reason.OVERLOADED
        reason = self.refuses(proposal.command, size)
        if reason is None:
            self._foreign.append((proposal, size))
            self._unapplied_bytes += size
        return reason

    def begin(self, now: Now) -> None:
        """Before anything else of the term: restart the clock, and append an entry that commits all before it.

        The clock begins above the newest stamp in the log, applied or not, and above what the last leader's heartbeats
        told: it never goes back, and what this leader stamped is told from what others did.
        """
        if self._term == self._core.term:
            return
        last = self._log.entry(self._log.last) if self._log.last else None
        newest = max(self._time.at(now), self._core.cluster_ms, last.cluster_ms + 1 if last is not None else 0)
        self._time.begin_at(newest, now)
        self._term, self.since_ms = self._core.term, newest
        # Behind a snapshot nothing may be there, nor in the log of a later life: its entries were of some level.
        unknown = MIN_FEATURE_LEVEL if self._core.log.last else None
        self._levels.begin(last.feature_level if last is not None else unknown)
        self.look(newest)
        self._core.propose(EntryKind.NOOP, b"", newest, now.wall_ms)

    def look(self, cluster_ms: int) -> None:
        """See whether entries can be written with another level (``levels``); now and then."""
        if self._core.role is Role.LEADER:
            others = [node for node in self._core.membership.nodes if node != self._core.node]
            self._levels.look(others, cluster_ms)
            self._core.level = self._levels.used

    def stamp(self, now: Now) -> None:
        """Append an entry that only keeps the time."""
        self._core.propose(EntryKind.NOOP, b"", self._time.at(now), now.wall_ms)

    @property
    def holds(self) -> bool:
        """Whether this node leads, and what comes in now shares an entry with what comes later.

        An entry costs its leader and each follower as much time as twenty small appends (measured). So one is under way
        at a time, and the next may wait for the writers that it answers (``gathering``).
        """
        return (self._waiting < self._gathering.expected or self._core.has_uncommitted) and self._core.may_propose

    @property
    def _waiting(self) -> int:
        return self._own.waiting + len(self._foreign)

    def held_ms(self, now: Now, *, syncing: bool) -> int | None:
        """What ``append`` would return; None: it would do something."""
        if self._gathering.expected:
            return self._gathering.left_ms(self._waiting, now.steady_ms) or None
        if not self._waiting:
            return 0
        held_ms = max(0, self._appended_ms + HOLD_MS - now.steady_ms)
        return held_ms if self._core.has_uncommitted and (held_ms or syncing) else None

    def append(self, now: Now, *, syncing: bool) -> int:
        """Append all that waits, what came in here and what others forwarded; or hold it.

        Nothing that came in here is appended while so much waits to be applied: where no majority answers, clients are
        told after a while that nothing was stored, and others come in their place.

        Rounds overlap where a majority is far away: the newest entry is waited for no longer than ``HOLD_MS``. But
        while this disk is busy with it (``syncing``), another could only wait for the disk, too.

        Returns:
            For how many milliseconds it may still be held; 0 when nothing is waited for, or the end of the sync.

        """
        own, self._left = self._own, False
        if not self._core.has_uncommitted:
            self._gathering.committed(self._waiting, now.steady_ms)
        held_ms = self.held_ms(now, syncing=syncing)
        if held_ms is not None:
            return held_ms
        self._gathering.end(self._waiting)
        self._appended_ms = now.steady_ms
        while own.waits and not self._is_full:
            self._append([each.proposal for each in own.take(MAX_ENTRY_BYTES)], now)
        self._left = own.waits
        while self._foreign:
            taken: list[Proposal] = []
            size = 0
            while self._foreign and (not taken or size + self._foreign[0][1] <= MAX_ENTRY_BYTES):
                proposal, needs = self._foreign.popleft()
                taken.append(proposal)
                size += needs
                self._unapplied_bytes -= needs  # counted by entry from here on
            self._append(taken, now)
        return 0

    def _append(self, proposals: list[Proposal], now: Now) -> None:
        if not proposals:
            return
        prepared: list[Proposal] = []
        looked_at: set[str] = set()
        for each in proposals:
            if type(each.command) is Append:
                if each.command.path in looked_at:
                    prepared.append(each)  # What ends before it would be the same again, and is there already.
                    continue
                looked_at.add(each.command.path)
            *before, command = self.prepare(each.command)
            prepared += [Proposal(NOBODY, ending) for ending in before]
            prepared.append(each if command is each.command else Proposal(each.origin, command))
        data = encode_proposals(prepared)
        made = self._core.propose(EntryKind.COMMANDS, data, self._time.at(now), now.wall_ms)
        self._gathering.appended(len(proposals), len(data), now.steady_ms)
        self._unapplied.append((made.index, len(data)))
        self._unapplied_bytes += len(data)

    @property
    def _is_full(self) -> bool:
        return self._unapplied_bytes >= MAX_INFLIGHT_BYTES

    @property
    def has_more(self) -> bool:
        """Whether ``append`` left something that has room now."""
        return self._left and self._core.may_propose and not self._is_full

    def applied(self, index: Index) -> None:
        """Everything up to ``index`` is applied: what it held is free."""
        while self._unapplied and self._unapplied[0][0] <= index:
            self._unapplied_bytes -= self._unapplied.popleft()[1]

    def drop(self) -> None:
        """Not leading any more: whoever sent what waits gives it to the next leader."""
        self._foreign.clear()
        self._gathering = Gathering()
        self._unapplied.clear()
        self._unapplied_bytes = 0
        self._left = False
