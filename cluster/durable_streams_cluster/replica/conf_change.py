"""Configuration changes on the leader, one at a time.

The Raft core decides whether a change is safe, and ``raft.membership`` computes the new membership. This module adds
two availability checks: a learner must have caught up before it is promoted, and a majority of the resulting voters
must be responsive. A request waits in a queue while another change is in flight.

See docs/design/membership.md#membership-changes.
"""

from collections import deque
from collections.abc import Callable

import msgspec

from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.raft import (
    AddLearner,
    ConfChange,
    ConfChangeRejection,
    EntryId,
    FollowerStatus,
    Member,
    Membership,
    Promote,
    RaftCore,
    Remove,
    apply_change,
)
from durable_streams_cluster.raft.progress import ProgressState
from durable_streams_cluster.raft.quorum import majority
from durable_streams_cluster.replica.cluster_time import Now

MAX_LAG_TICKS = 20
"""A learner is caught up if it has every entry that the leader had this many ticks (one second) ago."""
CATCH_UP_TICKS = 100
"""A learner must stay caught up for this many ticks (five seconds). Ticks while it is unresponsive do not count."""
RESPONSIVE_TICKS = 10
"""A member is unresponsive after this many ticks (half a second, or three heartbeats) without a response."""
REPLACE_TIMEOUT_TICKS = 600
"""Ticks (30 seconds) for which a member must be silent before a node at another address may take over its name.

The joining node may be misconfigured while the real member is only restarting.
"""
QUORUM_WAIT_TICKS = 60
"""Ticks (three seconds) for which a change waits for unresponsive voters. A new leader hears from them sooner."""
MAX_QUEUED_REQUESTS = 32
"""Maximum number of queued requests."""


class Join(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Request from an empty node to be added as a learner, with automatic promotion if ``member`` asks for it.

    An unresponsive member with the same name is removed first, because the joining node is that member with a new data
    directory. This costs no availability, since the cluster was already running without it. If the addresses differ,
    the member must have been silent for ``REPLACE_TIMEOUT_TICKS``, or an operator must remove it.
    """

    member: Member


ConfChangeRequest = ConfChange | Join


ConfChangeResult = Membership | ConfChangeRejection | None
"""The committed membership, the reason for a rejection, or None (outcome unknown) if the leader stepped down."""


class MembershipApplied(msgspec.Struct, frozen=True):
    """Event: a membership was committed and applied, so it can no longer be reverted."""

    membership: Membership


type ResultCallback = Callable[[ConfChangeResult], None]
"""The token of a configuration change. The replica only returns it; the caller invokes it."""


class ConfChangeCompletion(msgspec.Struct, frozen=True):
    """The result of a configuration change request, with the request's token."""

    token: ResultCallback
    result: ConfChangeResult


class ConfChangeQueue:
    """Queue and validator of configuration changes, which also promotes learners. It is idle on a follower."""

    def __init__(self, core: RaftCore) -> None:
        self._core = core
        self._requests: deque[tuple[ConfChangeRequest, ResultCallback]] = deque()
        self._in_flight: tuple[EntryId, ResultCallback | None] | None = None
        """The change in flight and its token. Intermediate changes and automatic promotions have no token."""
        self._recent_last_indexes: deque[Index] = deque(maxlen=MAX_LAG_TICKS)
        """The log's last index at each of the recent ticks."""
        self._caught_up_ticks: dict[NodeId, int] = {}
        """The number of ticks for which each learner has been caught up since it last lagged."""
        self._quorum_wait_ticks = 0
        """The number of ticks for which the first queued request has waited for unresponsive voters."""
        self._is_deferred = False
        """Whether that request was already tried since the last tick."""
        self._leader_ticks = 0
        """The number of ticks since this node became the leader."""
        self.completions: list[ConfChangeCompletion] = []

    def submit(self, request: ConfChangeRequest, token: ResultCallback) -> None:
        """Queue a request. Its result will appear in ``completions`` with this token."""
        if not self._core.is_leader:
            self.completions.append(ConfChangeCompletion(token, ConfChangeRejection.NOT_LEADER))
        elif len(self._requests) >= MAX_QUEUED_REQUESTS:
            self.completions.append(ConfChangeCompletion(token, ConfChangeRejection.IN_FLIGHT))
        else:
            self._requests.append((request, token))

    def tick(self) -> None:
        """Update the catch-up progress of the learners by one tick."""
        if not self._core.is_leader:
            self.reset()
            return
        self._is_deferred = False
        self._leader_ticks += 1
        target_index = (
            self._recent_last_indexes[0] if len(self._recent_last_indexes) == MAX_LAG_TICKS else self._core.log.last
        )
        followers = self._core.status().followers
        self._caught_up_ticks = {
            node: self._count_caught_up_ticks(node, followers[node], target_index)
            for node in self._core.membership.learners
            if node in followers
        }
        self._recent_last_indexes.append(self._core.log.last)

    @property
    def has_more(self) -> bool:
        """Whether ``step`` has work to do now. A sole member gets no message or tick that would trigger a step."""
        if not self._requests and not self._caught_up_ticks:  # Every step asks, and this is the usual case.
            return False
        if self._in_flight is not None or self._core.check_conf_change() is not None:
            return False
        return (bool(self._requests) and not self._is_deferred) or self._next_auto_promotion() is not None

    def step(self, cluster_ms: int, now: Now) -> None:
        """Propose the next queued request or, if there is none, the promotion of a learner that has caught up."""
        if not self._requests and not self._caught_up_ticks:
            return
        while self._in_flight is None and self._core.check_conf_change() is None:
            if self._requests and not self._is_deferred:
                self._process(*self._requests[0], cluster_ms, now)
            elif (promotion := self._next_auto_promotion()) is not None:
                self._propose(promotion, None, cluster_ms, now)
            else:
                return

    def on_applied(self, entry: EntryId, membership: Membership) -> None:
        """Complete the change in flight if ``entry``, which was just applied, contains it."""
        if self._in_flight is not None and self._in_flight[0] == entry:
            token = self._in_flight[1]
            self._in_flight = None
            if token is not None:
                self.completions.append(ConfChangeCompletion(token, membership))

    def reset(self) -> None:
        """Fail all requests and clear the state, because this node is no longer the leader."""
        if self._in_flight is not None and self._in_flight[1] is not None:
            self.completions.append(ConfChangeCompletion(self._in_flight[1], None))
        self.completions += [ConfChangeCompletion(token, ConfChangeRejection.NOT_LEADER) for _, token in self._requests]
        self._in_flight = None
        self._requests.clear()
        self._recent_last_indexes.clear()
        self._caught_up_ticks.clear()
        self._quorum_wait_ticks = 0
        self._is_deferred = False
        self._leader_ticks = 0

    # Processing of a single request

    def _process(self, request: ConfChangeRequest, token: ResultCallback, cluster_ms: int, now: Now) -> None:
        change, is_final = self._next_change(request)
        rejection = self._propose(change, token if is_final else None, cluster_ms, now)
        if rejection is ConfChangeRejection.QUORUM_AT_RISK and self._quorum_wait_ticks < QUORUM_WAIT_TICKS:
            self._quorum_wait_ticks = self._quorum_wait_ticks + 1
            self._is_deferred = True
            return
        self._quorum_wait_ticks = 0
        if is_final or rejection is not None:
            self._requests.popleft()
        if rejection is ConfChangeRejection.NO_CHANGE:
            self.completions.append(ConfChangeCompletion(token, self._core.membership))
        elif rejection is not None:
            self.completions.append(ConfChangeCompletion(token, rejection))

    def _next_change(self, request: ConfChangeRequest) -> tuple[ConfChange, bool]:
        """Return the next change for a request, and whether that change completes the request."""
        if not isinstance(request, Join):
            return request, True
        existing = self._core.membership.member(request.member.node)
        if (
            existing is not None
            and existing.instance_id != request.member.instance_id
            and self._can_replace(existing, request.member)
        ):
            return Remove(existing.node), False
        return AddLearner(request.member), True

    def _propose(
        self, change: ConfChange, token: ResultCallback | None, cluster_ms: int, now: Now
    ) -> ConfChangeRejection | None:
        new_membership = apply_change(self._core.membership, change)
        if isinstance(new_membership, ConfChangeRejection):
            return new_membership
        if isinstance(change, Promote) and not self._can_promote(change.node):
            return ConfChangeRejection.NOT_CAUGHT_UP
        if isinstance(change, Promote | Remove) and not self._has_responsive_quorum(new_membership, change):
            return ConfChangeRejection.QUORUM_AT_RISK
        self._in_flight = self._core.propose_membership(new_membership, cluster_ms, now.wall_ms), token
        return None

    def _next_auto_promotion(self) -> Promote | None:
        membership = self._core.membership
        for member in membership.members:
            if member.auto_promote and not member.is_voter and self._can_promote(member.node):
                change = Promote(member.node)
                new_membership = apply_change(membership, change)
                if isinstance(new_membership, Membership) and self._has_responsive_quorum(new_membership, change):
                    return change
        return None

    def _count_caught_up_ticks(self, node: NodeId, follower: FollowerStatus, target_index: Index) -> int:
        # Silence pauses the count but does not reset it. Neither node runs steps during a memtable flush, and under
        # load the next flush comes before a learner could reach the required count.
        if follower.match < target_index:
            return 0
        return self._caught_up_ticks.get(node, 0) + (follower.idle_ticks <= RESPONSIVE_TICKS)

    def _can_promote(self, node: NodeId) -> bool:
        """Return whether a learner has caught up and is still responsive."""
        if self._caught_up_ticks.get(node, 0) < CATCH_UP_TICKS:
            return False
        return node in self._responsive_nodes()

    def _can_replace(self, existing: Member, joining: Member) -> bool:
        follower = self._core.status().followers.get(existing.node)
        if follower is None or follower.active:
            return False
        return (
            existing.address == joining.address or min(follower.idle_ticks, self._leader_ticks) >= REPLACE_TIMEOUT_TICKS
        )

    def _responsive_nodes(self) -> set[NodeId]:
        """Return this node and the followers that responded recently and have not lost their connection since."""
        followers = self._core.status().followers
        responsive = (node for node, progress in followers.items() if _is_responsive(progress))
        return {self._core.node, *responsive}

    def _has_responsive_quorum(self, new_membership: Membership, change: Promote | Remove) -> bool:
        """Return whether a majority of the new voters has actually responded, not merely is presumed to be active.

        Example: in a cluster of three, n1 has lost its disk, and n2 is elected and asked to remove itself. If n1
        counted as active during the new leader's grace period, the quorum would need both n1 and n3, and would be lost
        permanently.

        The promoted learner does not count, because it may have failed unnoticed. Example: in a cluster of three, n1
        has lost its disk. Learner n4 loses its disk too, and is promoted before the leader notices. The quorum would
        then need three of n1, n2, n3 and n4. The only exception is growing from one voter to two, where there is no
        alternative.
        """
        responsive_voters = set(new_membership.voters) & self._responsive_nodes()
        if isinstance(change, Remove):
            return len(responsive_voters) >= majority(new_membership.voters)
        others = len(new_membership.voters) - 1
        return len(responsive_voters - {change.node}) >= min(majority(new_membership.voters), others)


def _is_responsive(follower: FollowerStatus) -> bool:
    return follower.idle_ticks <= RESPONSIVE_TICKS and follower.state is ProgressState.REPLICATE
