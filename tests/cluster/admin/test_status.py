"""Node and cluster status: leader detection, replication lag and unreachable members."""

import asyncio
from random import Random

import pytest

from durable_streams_cluster.admin.status import READ_BARRIER_TIMEOUT_S, ReadinessStatus, StatusReporter
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.version import __version__
from durable_streams_cluster.raft import Member, Membership
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.replica.identity import ReplicaIdentity
from durable_streams_cluster.replica.replica import Replica
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.storage.kv import SpaceReport
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_proto.v1.peer_pb2 import FollowerProgress, NodeStatusResponse, Traffic
from tests.support.virtual_time_node import SimulatedClock, create, new_driver, start_node

pytestmark = pytest.mark.loop("virtual")

MEMBERS = tuple(Member(NodeId(f"n{number}"), number, f"h{number}:4439", is_voter=number < 4) for number in range(1, 5))
STORED_IDENTITY = StoredIdentity(NodeId("n1"), 1, "c-1", MEMBERS, bootstrapped=True)
READY = ReadinessStatus((), draining=False)


class FakePeerRpc:
    """A fake peer RPC client. Nodes that are missing from ``reports`` are unreachable."""

    def __init__(self, **reports: NodeStatusResponse) -> None:
        self.reports = {f"h{name[1:]}:4439": report for name, report in reports.items()}
        self.requests: list[tuple[str, str]] = []

    async def get_status(self, address: str, cluster: str) -> NodeStatusResponse:
        self.requests.append((address, cluster))
        if address not in self.reports:
            raise ConnectionError(f"{address}: no answer within 2 s")
        return self.reports[address]


def make_reporter(peers: FakePeerRpc) -> StatusReporter:
    """Return the reporter of n1 in a four-node cluster. n1 has never heard from its peers."""
    clock = SimulatedClock()
    kv = MemoryKv()
    identity = ReplicaIdentity(node=NodeId("n1"), initial_membership=Membership(MEMBERS), run_id=1)
    replica = Replica(identity, kv, Now(clock.monotonic_ms(), 0), random=Random(1).randrange)
    driver = new_driver(replica, kv, clock)
    return StatusReporter(
        stored_identity=STORED_IDENTITY, driver=driver, readiness=lambda: READY, traffic=Traffic, rpc=peers
    )


def node_status(name: str, term: int, **fields: object) -> NodeStatusResponse:
    return NodeStatusResponse(node=name, instance_id=int(name[1:]), term=term, **fields)  # type: ignore[arg-type]


def leader_status(name: str, term: int, committed: int, **match: int) -> NodeStatusResponse:
    followers = [FollowerProgress(node=node, match_index=index) for node, index in match.items()]
    return node_status(
        name,
        term,
        role=NodeStatusResponse.LEADER,
        leader=name,
        committed_index=committed,
        last_index=99,
        followers=followers,
    )


async def test_single_node_reports_own_status() -> None:
    world = await start_node()
    await world.streams.submit(create("a"))
    stored_identity = StoredIdentity(NodeId("n1"), 7, "c-1", bootstrapped=True)
    readiness = ReadinessStatus(["disk: almost full"], draining=True)
    response = await StatusReporter(
        stored_identity=stored_identity, driver=world.driver, readiness=lambda: readiness, traffic=Traffic, rpc=None
    ).cluster_status(members_only=False)
    assert (response.cluster, response.leader, response.term, response.leader_confirmed) == ("c-1", "n1", 1, True)
    (row,) = response.members
    assert row.reachable
    assert (row.lag, row.HasField("match_index")) == (0, False)
    status = row.report
    assert (status.node, status.instance_id, status.version, status.role) == (
        "n1",
        7,
        __version__,
        NodeStatusResponse.LEADER,
    )
    assert (status.first_index, status.last_index, status.committed_index, status.applied_index) == (1, 2, 2, 2)
    assert (status.disk_free_bytes, status.disk_size_bytes) == (0, 0), "an in-memory node has no disk"
    assert (list(status.not_ready), status.draining) == (["disk: almost full"], True)


async def test_reports_why_appends_are_rejected() -> None:
    world = await start_node()
    reporter = StatusReporter(
        stored_identity=STORED_IDENTITY, driver=world.driver, readiness=lambda: READY, traffic=Traffic, rpc=None
    )
    assert not reporter.local_status().append_rejection
    world.driver.space.record_measurement(SpaceReport(1, 1000, 100, 0, 1000))
    assert reporter.local_status().append_rejection.startswith("not enough free disk space for this write. Reads")


async def test_computes_lag_from_leader_of_highest_term() -> None:
    peers = FakePeerRpc(n2=leader_status("n2", 4, 90, n1=1, n3=1), n3=leader_status("n3", 5, 50, n1=48, n2=60, n4=10))
    response = await make_reporter(peers).cluster_status(members_only=False)
    assert (response.leader, response.term, response.leader_confirmed) == ("n3", 5, False)
    assert [row.reachable for row in response.members] == [True, True, True, False]
    assert [row.lag for row in response.members] == [2, 0, 0, 40]
    assert [row.match_index for row in response.members] == [48, 60, 0, 10]
    assert response.members[3].error == "h4:4439: no answer within 2 s"
    assert [row.member.voter for row in response.members] == [True, True, True, False]
    assert sorted(peers.requests) == [(f"h{number}:4439", "c-1") for number in (2, 3, 4)]


async def test_learns_unreachable_leader_from_followers() -> None:
    response = await make_reporter(FakePeerRpc(n3=node_status("n3", 6, leader="n2"))).cluster_status(members_only=False)
    assert (response.leader, response.term) == ("n2", 6)
    assert not any(row.HasField("lag") or row.HasField("match_index") for row in response.members)


async def test_member_with_wrong_identity_is_unreachable() -> None:
    wiped = node_status("n3", 1)
    wiped.instance_id = 33
    response = await make_reporter(FakePeerRpc(n2=node_status("n9", 1), n3=wiped)).cluster_status(members_only=False)
    assert [row.reachable for row in response.members] == [True, False, False, False]
    assert "unexpected node n9" in response.members[1].error
    assert "unexpected node n3 with instance ID 33" in response.members[2].error


async def test_members_only_contacts_no_peers_and_has_bounded_time() -> None:
    peers = FakePeerRpc()
    reporter = make_reporter(peers)
    before = asyncio.get_running_loop().time()
    response = await reporter.cluster_status(members_only=True)
    assert asyncio.get_running_loop().time() - before <= READ_BARRIER_TIMEOUT_S + 0.01
    assert [row.member.node for row in response.members] == ["n1", "n2", "n3", "n4"]
    assert not any(row.reachable for row in response.members)
    assert not response.leader_confirmed
    assert peers.requests == []


async def test_requests_that_arrive_during_a_round_share_the_next_one() -> None:
    peers = FakePeerRpc()
    reporter = make_reporter(peers)
    first, *others = await asyncio.gather(*(reporter.cluster_status(members_only=False) for _ in range(20)))
    assert len(peers.requests) == 2 * 3
    assert all(response is others[0] and response is not first for response in others)
