"""Tests for the ``leader`` readiness check."""

from unittest.mock import Mock

import pytest

from durable_streams_cluster.common.ids import NodeId, Term
from durable_streams_cluster.common.limits import MAX_PEERS
from durable_streams_cluster.raft import LeaderChanged, Member, Membership, Role
from durable_streams_cluster.server.leader_check import LeaderCheck
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.transport.connection import MAX_HANDSHAKE_BYTES
from durable_streams_cluster.transport.failures import ConnectionFailure, Outage
from tests.cluster.http_server.harness import ManualClock

N1 = NodeId("n1")
N2 = NodeId("n2")
N3 = NodeId("n3")
OTHERS = (Member(N2, 2), Member(N3, 3))


class Follower:
    """The check of n1, which has followed n2 for one minute."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.outages: dict[NodeId, Outage] = {}
        transport = Mock(outages=lambda: self.outages, is_connected=lambda node: node not in (N1, *self.outages))
        self.check = LeaderCheck(StoredIdentity(N1, 1), transport, self.clock)
        self.status = Mock(role=Role.FOLLOWER, is_sole_voter=False, leaderless_ticks=0, removal_notice="")
        self.status.membership = Membership((Member(N1, 1), *OTHERS))
        self.follow(N2, term=1)
        self.clock.ms += 60_000

    def follow(self, leader: NodeId | None, *, term: int) -> None:
        self.status.leader = leader
        self.status.term = term
        self.check.on_event(LeaderChanged(leader, Term(term)))

    def disconnect(self, peer: NodeId, duration_ms: int = 60_000, cause: str = "refused") -> None:
        self.outages[peer] = Outage(ConnectionFailure(peer, f"{peer}:4439", cause), duration_ms)

    @property
    def is_ready(self) -> bool:
        return self.check.run(self.status)[0]

    @property
    def text(self) -> str:
        return self.check.run(self.status)[1]


@pytest.mark.parametrize(("peer", "duration_ms", "is_ready"), [(N2, 2999, True), (N2, 3000, False), (N3, 60_000, True)])
def test_fails_only_after_long_outage_of_leader(peer: NodeId, duration_ms: int, *, is_ready: bool) -> None:
    follower = Follower()
    follower.disconnect(peer, duration_ms)
    assert follower.is_ready == is_ready
    assert f"led by n2; no connection to {peer} at {peer}:4439: refused" in follower.text


@pytest.mark.parametrize("leader", [N2, N3], ids=["same node", "another node"])
def test_ignores_outage_before_election(leader: NodeId) -> None:
    follower = Follower()
    follower.disconnect(leader)
    follower.status.configure_mock(leader=leader, term=2)
    assert follower.is_ready, "the status may change before the event is delivered"
    follower.follow(leader, term=2)
    follower.clock.ms += 2999
    assert follower.is_ready
    follower.clock.ms += 1
    assert not follower.is_ready


def test_failed_pre_vote_does_not_restart_grace_period() -> None:
    follower = Follower()
    follower.disconnect(N2)
    follower.follow(None, term=1)
    follower.follow(N2, term=1)
    assert not follower.is_ready


@pytest.mark.parametrize(
    ("members", "is_advised"),
    [
        pytest.param((Member(N1, 1), *OTHERS), True, id="voter"),
        pytest.param((), False, id="no membership"),
        pytest.param(OTHERS, False, id="membership before the join"),
        pytest.param((Member(N1, 1, is_voter=False), *OTHERS), False, id="learner"),
        pytest.param((Member(N1, 9), *OTHERS), False, id="replacement"),
    ],
)
def test_advises_recovery_only_to_voter(members: tuple[Member, ...], *, is_advised: bool) -> None:
    follower = Follower()
    follower.status.membership = Membership(members)
    follower.disconnect(N2)
    follower.disconnect(N3)
    follower.follow(None, term=1)
    assert "no connection to n2 at n2:4439: refused; no connection to n3 at n3:4439: refused" in follower.text
    assert ("admin recover" in follower.text) == is_advised


def test_text_fits_into_status_response() -> None:
    follower = Follower()
    for number in range(MAX_PEERS):
        follower.disconnect(NodeId(f"{number:063}"), cause="x" * MAX_HANDSHAKE_BYTES)
    assert len(follower.text) < MAX_HANDSHAKE_BYTES / 2
