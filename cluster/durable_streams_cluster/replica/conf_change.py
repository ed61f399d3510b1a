"""Configuration changes on the leader, one at a time (DESIGN: Identity).

The Raft core decides whether a change is safe, and ``raft.membership`` computes the new membership. This module adds
two availability checks: a learner must have caught up before it is promoted, and a majority of the resulting voters
must be responsive. A request waits in a queue while another change is in flight.
"""

from collections import deque
from collections.abc import Callable
from typing import TypeAlias

import msgspec

from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.raft import (
    AddLearner,
    Change,
    EntryId,
    Follower,
    Member,
    Membership,
    Objection,
    Promote,
    RaftCore,
    Remove,
    Role,
    changed,
)
from durable_streams_cluster.raft.progress import State
from durable_streams_cluster.raft.quorum import majority
from durable_streams_cluster.replica.cluster_time import Now

LAG_TICKS = 20
"""A learner is caught up if it has every entry that the leader had this many ticks (one second) ago."""
CATCH_UP_TICKS = 100
"""A learner must stay caught up for this many ticks (five seconds). Ticks while it is unresponsive do not count."""
HEARD_TICKS = 10
"""A member is unresponsive after this many ticks (half a second, or three heartbeats) without a response."""
REPLACE_TIMEOUT_TICKS = 600
"""Ticks (30 seconds) for which a member must be silent before a node at another address may take over its name.

The joining node may be misconfigured while the real member is only restarting.
"""
PATIENCE_TICKS = 60
"""Ticks (three seconds) for which a change waits for unresponsive voters. A new leader hears from them sooner."""
MAX_ASKED = 32
"""Maximum number of queued requests."""


class Join(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Request from an empty node to be added as a learner, with automatic promotion if ``member`` asks for it.

    An unresponsive member with the same name is removed first, because the joining node is that member with a new data
    directory. This costs no availability, since the cluster was already running without it. If the addresses differ,
    the member must have been silent for ``REPLACE_TIMEOUT_TICKS``, or an operator must remove it.
    """

    member: Member


Wish = Change | Join


Result = Membership | Objection | None
"""The committed membership, the reason for a rejection, or None (outcome unknown) if the leader stepped down."""


class MembershipApplied(msgspec.Struct, frozen=True):
    """Event: a membership was committed and applied, so it can no longer be reverted."""

    membership: Membership


ResultCallback: TypeAlias = Callable[[Result], None]
"""The token of a configuration change. The replica only returns it; the caller invokes it."""


class Answered(msgspec.Struct, frozen=True):
    """The result of a configuration change request, with the request's token."""

    token: ResultCallback
    result: Result


class Members:
    """Queue and validator of configuration changes, which also promotes learners. It is idle on a follower."""

    def __init__(self, core: RaftCore) -> None:
        self._core = core
        self._asked: deque[tuple[Wish, ResultCallback]] = deque()
        self._proposed: tuple[EntryId, ResultCallback | None] | None = None
        """The change in flight and its token. Intermediate changes and automatic promotions have no token."""
        self._ends: deque[Index] = deque(maxlen=LAG_TICKS)
        """The log's last index at each of the recent ticks."""
        self._steady: dict[NodeId, int] = {}
        """The number of ticks for which each learner has been caught up since it last lagged."""
        self._unheard_ticks = 0
        """The number of ticks for which the first queued request has waited for unresponsive voters."""
        self._is_held = False
        """Whether that request was already tried since the last tick."""
        self._led_ticks = 0
        """The number of ticks since this node became the leader."""
        self.answered: list[Answered] = []

    def ask(self, wish: Wish, token: ResultCallback) -> None:
        """Queue a request. Its result will appear in ``completions`` with this token."""
        if self._core.role is not Role.LEADER:
            self.answered.append(Answered(token, Objection.NOT_LEADER))
        elif len(self._asked) >= MAX_ASKED:
            self.answered.append(Answered(token, Objection.IN_FLIGHT))
        else:
            self._asked.append((wish, token))

    def tick(self) -> None:
        """Update the catch-up progress of the learners by one tick."""
        if self._core.role is not Role.LEADER:
            self.drop()
            return
        self._is_held = False
        self._led_ticks += 1
        goal = self._ends[0] if len(self._ends) == LAG_TICKS else self._core.log.last
        followers = self._core.status().followers
        self._steady = {
            node: self._steady_for(node, followers[node], goal)
            for node in self._core.membership.learners
            if node in followers
        }
        self._ends.append(self._core.log.last)

    @property
    def has_more(self) -> bool:
        """Whether ``step`` has work to do now. A sole member gets no message or tick that would trigger a step."""
        if not self._has_wishes or self._proposed is not None or self._core.objection() is not None:
            return False
        return (bool(self._asked) and not self._is_held) or self._rising() is not None

    @property
    def _has_wishes(self) -> bool:
        """Whether a request is queued or a learner exists. Every step checks this first, and it is rarely true."""
        return bool(self._asked or self._steady)

    def step(self, cluster_ms: int, now: Now) -> None:
        """Propose the next queued request or, if there is none, the promotion of a learner that has caught up."""
        while self._has_wishes and self._proposed is None and self._core.objection() is None:
            if self._asked and not self._is_held:
                self._try(*self._asked[0], cluster_ms, now)
            elif (rising := self._rising()) is not None:
                self._propose(rising, None, cluster_ms, now)
            else:
                return

    def applied(self, entry: EntryId, membership: Membership) -> None:
        """Complete the change in flight if ``entry``, which was just applied, contains it."""
        if self._proposed is not None and self._proposed[0] == entry:
            token, self._proposed = self._proposed[1], None
            if token is not None:
                self.answered.append(Answered(token, membership))

    def drop(self) -> None:
        """Fail all requests and clear the state, because this node is no longer the leader."""
        if self._proposed is not None and self._proposed[1] is not None:
            self.answered.append(Answered(self._proposed[1], None))
        self.answered += [Answered(token, Objection.NOT_LEADER) for _, token in self._asked]
        self._proposed = None
        self._asked.clear()
        self._ends.clear()
        self._steady.clear()
        self._unheard_ticks, self._is_held, self._led_ticks = 0, False, 0

    # Processing of a single request

    def _try(self, wish: Wish, token: ResultCallback, cluster_ms: int, now: Now) -> None:
        step, last = self._next_step(wish)
        objection = self._propose(step, token if last else None, cluster_ms, now)
        if objection is Objection.QUORUM and self._unheard_ticks < PATIENCE_TICKS:
            self._unheard_ticks, self._is_held = self._unheard_ticks + 1, True
            return
        self._unheard_ticks = 0
        if last or objection is not None:
            self._asked.popleft()
        if objection is Objection.NOTHING:
            self.answered.append(Answered(token, self._core.membership))
        elif objection is not None:
            self.answered.append(Answered(token, objection))

    def _next_step(self, wish: Wish) -> tuple[Change, bool]:
        """Return the next change for a request, and whether that change completes the request."""
        if not isinstance(wish, Join):
            return wish, True
        known = self._core.membership.member(wish.member.node)
        if known is not None and known.incarnation != wish.member.incarnation and self._is_gone(known, wish.member):
            return Remove(known.node), False
        return AddLearner(wish.member), True

    def _propose(self, change: Change, token: ResultCallback | None, cluster_ms: int, now: Now) -> Objection | None:
        made = changed(self._core.membership, change)
        if isinstance(made, Objection):
            return made
        if isinstance(change, Promote) and not self._may_rise(change.node):
            return Objection.BEHIND
        if isinstance(change, Promote | Remove) and not self._is_reachable(made, change):
            return Objection.QUORUM
        self._proposed = self._core.propose_membership(made, cluster_ms, now.wall_ms), token
        return None

    def _rising(self) -> Promote | None:
        membership = self._core.membership
        for member in membership.members:
            if member.rises and not member.voter and self._may_rise(member.node):
                change = Promote(member.node)
                made = changed(membership, change)
                if isinstance(made, Membership) and self._is_reachable(made, change):
                    return change
        return None

    def _steady_for(self, node: NodeId, follower: Follower, goal: Index) -> int:
        # Silence pauses the count but does not reset it. Neither node runs steps during a memtable flush, and under
        # load the next flush comes before a learner could reach the required count.
        if follower.match < goal:
            return 0
        return self._steady.get(node, 0) + (follower.quiet_ticks <= HEARD_TICKS)

    def _may_rise(self, node: NodeId) -> bool:
        """Return whether a learner has caught up and is still responsive."""
        if self._steady.get(node, 0) < CATCH_UP_TICKS:
            return False
        return node in self._heard()

    def _is_gone(self, known: Member, asks: Member) -> bool:
        follower = self._core.status().followers.get(known.node)
        if follower is None or follower.active:
            return False
        return known.address == asks.address or min(follower.quiet_ticks, self._led_ticks) >= REPLACE_TIMEOUT_TICKS

    def _heard(self) -> set[NodeId]:
        """Return this node and the followers that responded recently and have not lost their connection since."""
        followers = self._core.status().followers
        here = (node for node, each in followers.items() if _answers(each))
        return {self._core.node, *here}

    def _is_reachable(self, made: Membership, change: Promote | Remove) -> bool:
        """Return whether a majority of the new voters has actually responded, not merely is presumed to be active.

        Example: in a cluster of three, n1 has lost its disk, and n2 is elected and asked to remove itself. If n1
        counted as active during the new leader's grace period, the quorum would need both n1 and n3, and would be lost
        permanently.

        The promoted learner does not count, because it may have failed unnoticed. Example: in a cluster of three, n1
        has lost its disk. Learner n4 loses its disk too, and is promoted before the leader notices. The quorum would
        then need three of n1, n2, n3 and n4. The only exception is growing from one voter to two, where there is no
        alternative.
        """
        counted = set(made.voters) & self._heard()
        if isinstance(change, Remove):
            return len(counted) >= majority(made.voters)
        others = len(made.voters) - 1
        return len(counted - {change.node}) >= min(majority(made.voters), others)


def _answers(follower: Follower) -> bool:
    return follower.quiet_ticks <= HEARD_TICKS and follower.state is State.REPLICATE
