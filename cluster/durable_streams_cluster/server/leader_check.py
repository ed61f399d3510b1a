"""The ``leader`` readiness check of a node."""

from collections.abc import Mapping

from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.driver.status import DriverStatus
from durable_streams_cluster.raft import LeaderChanged
from durable_streams_cluster.raft.quorum import is_majority
from durable_streams_cluster.replica.effects import ReplicaEvent
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.transport.failures import Outage, append_failures
from durable_streams_cluster.transport.interface import PeerTransport

MAX_LEADERLESS_TICKS = 60
"""Ticks (three seconds) for which a node without a leader stays ready, so that an election does not divert traffic."""
MAX_LEADER_OUTAGE_MS = 3000
"""Time for which a follower stays ready without an outbound connection to its leader."""

QUORUM_LOSS_HINT = (
    "Next step: start the nodes that are down, and check the connections to those that are running; only if a majority "
    "is permanently lost, see durable-streams admin recover --help"
)
JOINING_NODE_HINT = (
    "Next step: check that the other members have a leader, and that they and this node can reach each other's peer "
    "addresses"
)
UNREACHABLE_NODE_HINT = "Next step: if this persists, check that the other nodes can reach this node's peer address"
UNREACHABLE_LEADER_HINT = "Next step: check that this node can reach the leader's peer address"


class LeaderCheck:
    """A check that passes while the node has a leader that it can reach, or had one within three seconds.

    A follower hears its leader on an inbound connection, but forwards requests on an outbound one. Behind a one-way
    firewall, it therefore has a leader and cannot serve. A failing connection to any other peer changes only the text.
    """

    def __init__(self, identity: StoredIdentity, transport: PeerTransport | None, clock: Clock) -> None:
        """Create the check. ``transport`` is None on a node that cannot have peers."""
        self._identity = identity
        self._transport = transport
        self._clock = clock
        self._last_election: LeaderChanged | None = None
        self._leader_since_ms = 0

    def on_event(self, event: ReplicaEvent) -> None:
        """Record when this node first learns of the leader of a term."""
        if isinstance(event, LeaderChanged) and event.leader is not None and event != self._last_election:
            self._last_election = event
            self._leader_since_ms = self._clock.monotonic_ms()

    def run(self, status: DriverStatus) -> tuple[bool, str]:
        """Return whether the check passes, and a text that names the failing connections."""
        leader = f"led by {status.leader}" if status.leader else "no leader"
        text = f"{status.role.value} in term {status.term}, {leader}"
        if status.leader is None and status.removal_notice:
            return False, text

        outages = self._transport.outages() if self._transport is not None else {}
        failures = [outage.failure for outage in outages.values()]
        if status.leader is None:
            situation, hint = self._explain_missing_leader(status)
            text = append_failures(f"{text} ({situation})", failures)
            return _has_recent_leader(status), f"{text}. {hint}"
        text = append_failures(text, failures)
        if self._leader_outage_ms(status, outages) >= MAX_LEADER_OUTAGE_MS:
            return False, f"{text}. {UNREACHABLE_LEADER_HINT}"
        return _has_recent_leader(status), text

    def _leader_outage_ms(self, status: DriverStatus, outages: Mapping[NodeId, Outage]) -> int:
        if status.leader is None or status.leader not in outages:
            return 0
        if self._last_election != LeaderChanged(status.leader, status.term):
            return 0  # The leader is so new that its event has not been delivered yet.
        # A node that was down for a long time may win an election before this node has dialed it again.
        leadership_ms = self._clock.monotonic_ms() - self._leader_since_ms
        return min(outages[status.leader].duration_ms, leadership_ms)

    def _explain_missing_leader(self, status: DriverStatus) -> tuple[str, str]:
        """Return the node's situation and the advice for it."""
        local = self._identity
        member = status.membership.member(local.node)
        # A replacement replays memberships in which its name still belongs to the previous data directory.
        if member is None or not member.is_voter or member.instance_id not in (0, local.instance_id):
            return "this node is not a voter", JOINING_NODE_HINT
        voters = status.membership.voters
        reachable = [local.node]
        if self._transport is not None:
            reachable += filter(self._transport.is_connected, voters)
        if is_majority(reachable, voters):
            return f"a majority of {', '.join(voters)} is reachable", UNREACHABLE_NODE_HINT
        return f"a majority of {', '.join(voters)} is needed", QUORUM_LOSS_HINT


def _has_recent_leader(status: DriverStatus) -> bool:
    if status.is_sole_voter:
        return status.is_active_leader
    return status.leaderless_ticks < MAX_LEADERLESS_TICKS
