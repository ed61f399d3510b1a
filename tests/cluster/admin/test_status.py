"""Node and cluster status: leader detection, replication lag and unreachable members."""

import asyncio
from random import Random

from msgspec.structs import replace

from durable_streams_cluster.admin.status import CATCH_UP_S, ReadinessStatus, StatusReporter
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.version import __version__
from durable_streams_cluster.raft import Member, Membership
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.replica.identity import ReplicaIdentity
from durable_streams_cluster.replica.replica import Replica
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_proto.v1.peer_pb2 import FollowerProgress, NodeStatusResponse
from tests.support.virtual_time_node import SimulatedClock, append, create, new_driver, simulate, started

MEMBERS = tuple(Member(NodeId(f"n{number}"), number, f"h{number}:4439", voter=number < 4) for number in range(1, 5))
STORED = StoredIdentity(NodeId("n1"), 1, "c-1", MEMBERS, begun=True)
FINE = ReadinessStatus((), draining=False)


class Others:
    """A fake peer RPC client. Nodes that are missing from ``reports`` are unreachable."""

    def __init__(self, **reports: NodeStatusResponse) -> None:
        self.reports = {f"h{name[1:]}:4439": report for name, report in reports.items()}
        self.asked: list[tuple[str, str]] = []

    async def report(self, address: str, cluster: str) -> NodeStatusResponse:
        self.asked.append((address, cluster))
        if address not in self.reports:
            raise ConnectionError(f"{address}: no answer within 2 s")
        return self.reports[address]


def one_of_four(others: Others) -> StatusReporter:
    """Return the reporter of n1 in a four-node cluster. n1 has never heard from its peers."""
    clock = SimulatedClock()
    kv = MemoryKv()
    identity = ReplicaIdentity(node=NodeId("n1"), initial_membership=Membership(MEMBERS), run_id=1)
    replica = Replica(identity, kv, Now(clock.steady_ms(), 0), random=Random(1).randrange)
    driver = new_driver(replica, kv, clock)
    return StatusReporter(stored=STORED, driver=driver, readiness=lambda: FINE, rpc=others)


def report(name: str, term: int, **more: object) -> NodeStatusResponse:
    return NodeStatusResponse(node=name, instance_id=int(name[1:]), term=term, **more)  # type: ignore[arg-type]


def leads(name: str, term: int, committed: int, **match: int) -> NodeStatusResponse:
    followers = [FollowerProgress(node=node, match_index=index) for node, index in match.items()]
    return report(
        name,
        term,
        role=NodeStatusResponse.LEADER,
        leader=name,
        committed_index=committed,
        last_index=99,
        followers=followers,
    )


def test_who_keeps_how_much() -> None:
    async def scenario() -> None:
        world = await started()
        for path, owner in (("a", "x"), ("b", "x"), ("c", "y"), ("d", None)):
            await world.streams.create(replace(create(path), owner=owner))
        await world.streams.append(append("b", b"1234"))
        reports = StatusReporter(stored=STORED, driver=world.driver, readiness=lambda: FINE, rpc=None)
        found = [(usage.owner, usage.streams, usage.stored_bytes) for usage in reports.usage("").owners]
        assert found == [("x", 2, 4), ("y", 1, 0)]
        assert [usage.owner for usage in reports.usage("x").owners] == ["y"]

    simulate(scenario)


def test_a_node_alone_says_how_it_is() -> None:
    async def scenario() -> None:
        world = await started()
        await world.streams.create(create("a"))
        stored = StoredIdentity(NodeId("n1"), 7, "c-1", begun=True)
        standing = ReadinessStatus(["disk: almost full"], draining=True)
        reply = await StatusReporter(stored=stored, driver=world.driver, readiness=lambda: standing, rpc=None).gather(
            members_only=False
        )
        assert (reply.cluster, reply.leader, reply.term, reply.leader_confirmed) == ("c-1", "n1", 1, True)
        (row,) = reply.members
        assert row.reachable
        assert (row.lag, row.HasField("match_index")) == (0, False)
        said = row.report
        assert (said.node, said.instance_id, said.version, said.role) == (
            "n1",
            7,
            __version__,
            NodeStatusResponse.LEADER,
        )
        assert (said.first_index, said.last_index, said.committed_index, said.applied_index) == (1, 2, 2, 2)
        assert (said.disk_free_bytes, said.disk_size_bytes) == (0, 0), "an in-memory node has no disk"
        assert (list(said.not_ready), said.draining) == (["disk: almost full"], True)

    simulate(scenario)


def test_the_leader_of_the_newest_term_says_how_far_the_others_are() -> None:
    async def scenario() -> None:
        others = Others(n2=leads("n2", 4, 90, n1=1, n3=1), n3=leads("n3", 5, 50, n1=48, n2=60, n4=10))
        reply = await one_of_four(others).gather(members_only=False)
        assert (reply.leader, reply.term, reply.leader_confirmed) == ("n3", 5, False)
        assert [row.reachable for row in reply.members] == [True, True, True, False]
        assert [row.lag for row in reply.members] == [2, 0, 0, 40]
        assert [row.match_index for row in reply.members] == [48, 60, 0, 10]
        assert reply.members[3].error == "h4:4439: no answer within 2 s"
        assert [row.member.voter for row in reply.members] == [True, True, True, False]
        assert sorted(others.asked) == [(f"h{number}:4439", "c-1") for number in (2, 3, 4)]

    simulate(scenario)


def test_a_leader_that_does_not_answer_is_known_by_those_that_follow_it() -> None:
    async def scenario() -> None:
        reply = await one_of_four(Others(n3=report("n3", 6, leader="n2"))).gather(members_only=False)
        assert (reply.leader, reply.term) == ("n2", 6)
        assert not any(row.HasField("lag") or row.HasField("match_index") for row in reply.members)

    simulate(scenario)


def test_who_answers_in_a_members_place_is_not_that_member() -> None:
    async def scenario() -> None:
        wiped = report("n3", 1)
        wiped.instance_id = 33
        reply = await one_of_four(Others(n2=report("n9", 1), n3=wiped)).gather(members_only=False)
        assert [row.reachable for row in reply.members] == [True, False, False, False]
        assert "unexpected node n9" in reply.members[1].error
        assert "unexpected node n3 with instance ID 33" in reply.members[2].error

    simulate(scenario)


def test_only_members_are_known_without_asking_anybody_and_in_bounded_time() -> None:
    async def scenario() -> None:
        others = Others()
        reports = one_of_four(others)
        before = asyncio.get_running_loop().time()
        reply = await reports.gather(members_only=True)
        assert asyncio.get_running_loop().time() - before <= CATCH_UP_S + 0.01
        assert [row.member.node for row in reply.members] == ["n1", "n2", "n3", "n4"]
        assert not any(row.reachable for row in reply.members)
        assert not reply.leader_confirmed
        assert others.asked == []

    simulate(scenario)
