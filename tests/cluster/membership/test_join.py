"""Tests for bootstrap and join, with in-process RPCs and simulated time. They check what is persisted, and when."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Any

import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.membership.join import MAX_LOGGED, RETRY_S, ClusterJoiner
from durable_streams_cluster.raft import Member
from durable_streams_cluster.replica.bootstrap import Said, cluster_of
from durable_streams_cluster.replica.conf_change import Join
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.transport.rpc_codec import Asked, members_to_wire, said_from_wire, said_to_wire
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse
from tests.support.virtual_time_node import simulate

N1, N2, N3, N4 = (NodeId(f"n{number}") for number in range(1, 5))
INITIAL = {N1: "host:1", N2: "host:2", N3: "host:3"}
WRITE_S = 0.01
"""Duration of one simulated disk write."""


class Net:
    """An in-process RPC network. A call to an address without a running node raises ConnectionError."""

    def __init__(self) -> None:
        self.nodes: dict[str, Node] = {}
        self.said: list[Said] = []
        """Every piece of bootstrap information that was sent in a request or a response."""
        self.asked: list[tuple[str, Asked, str]] = []
        """The address, request and cluster ID of every membership request."""
        self.leads: Callable[[str, Join], MemberChangeResponse] = lambda address, join: MemberChangeResponse(
            result=MemberChangeResponse.NO_LEADER, message="no leader"
        )

    async def introduce(self, address: str, said: Said) -> Said:
        self._say(said)
        answer = self._at(address).birth.introduced(said_from_wire(said_to_wire(said)))
        self._say(answer)
        await asyncio.sleep(0)
        self._at(address)
        return answer

    async def change(self, address: str, wish: Asked, cluster: str, *, handed_on: bool = False) -> MemberChangeResponse:
        assert not handed_on
        self._at(address)
        self.asked.append((address, wish, cluster))
        assert isinstance(wish, Join)
        await asyncio.sleep(0)
        return self.leads(address, wish)

    def _say(self, said: Said) -> None:
        self.said.append(said)
        for node in self.nodes.values():
            if node.disk.incarnation == said.incarnation:
                on_disk = [(each.record, each.begun) for each in (node.first, *node.writes)]
                assert (said.record, said.begun) in on_disk, f"{said} was sent before it was persisted"

    def _at(self, address: str) -> "Node":
        if address not in self.nodes:
            raise ConnectionError(f"{address}: connection refused")
        return self.nodes[address]


class Node:
    """A simulated data directory and its process, which can be killed and restarted."""

    def __init__(
        self,
        net: Net,
        name: NodeId,
        incarnation: int,
        initial: Mapping[NodeId, str] = INITIAL,
        join: Sequence[str] = (),
        address: str | None = None,
    ) -> None:
        self.net, self.initial, self.join = net, initial, join
        self.address = address or INITIAL[name]
        self.disk = self.first = StoredIdentity(name, incarnation)
        self.writes: list[StoredIdentity] = []
        self.dies_in_write = 0
        """The number of the write (from 1) at which the process crashes before storing anything. 0 means never."""

    def start(self) -> "Node":
        self.birth = ClusterJoiner(stored=self.disk, persist=self._keep, rpc=self.net)
        self.net.nodes[self.address] = self
        self.running = asyncio.create_task(self.birth.run(self.address, self.initial, self.join))
        return self

    async def _keep(self, stored: StoredIdentity) -> None:
        if len(self.writes) + 1 == self.dies_in_write:
            del self.net.nodes[self.address]
            self.dies_in_write = 0
            raise asyncio.CancelledError
        await asyncio.sleep(WRITE_S)
        self.disk = stored
        self.writes.append(stored)

    async def kill(self) -> None:
        self.net.nodes.pop(self.address, None)
        self.running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self.running

    async def restart(self) -> None:
        await self.kill()
        self.start()


@contextlib.asynccontextmanager
async def of(*nodes: Node) -> AsyncIterator[None]:
    try:
        yield
    finally:
        for node in nodes:
            await node.kill()


async def born(*nodes: Node) -> None:
    async with asyncio.timeout(60):
        await asyncio.gather(*(node.running for node in nodes))


def three(net: Net) -> list[Node]:
    return [Node(net, name, number) for number, name in enumerate(INITIAL, 1)]


def led_by(leader: Node, *members: Member) -> Callable[[str, Join], MemberChangeResponse]:
    """Return a join handler that adds every node that requests it, idempotently."""
    known = {each.node: each for each in members or leader.disk.record}

    def take(_: str, wish: Join) -> MemberChangeResponse:
        known[wish.member.node] = wish.member
        members = members_to_wire(known.values())
        return MemberChangeResponse(result=MemberChangeResponse.DONE, cluster=leader.disk.cluster, members=members)

    return take


def test_a_node_that_was_told_of_nobody_begins_alone() -> None:
    async def main() -> None:
        for initial in ({}, {N1: "host:1"}):
            node = Node(Net(), N1, 7, initial)
            await node.start().running
            record = (Member(N1, 7, "host:1"),)
            assert node.writes == [StoredIdentity(N1, 7, cluster_of(record), record, begun=True)]
            assert node.birth._members == {}
            assert node.birth.introduced(Said(N2, 2)).begun

    simulate(main)


def test_three_begin_together() -> None:
    async def main() -> None:
        nodes = [node.start() for node in three(Net())]
        await born(*nodes)
        record = tuple(Member(name, number, INITIAL[name]) for number, name in enumerate(INITIAL, 1))
        for node in nodes:
            of_node = node.disk
            assert (of_node.record, of_node.cluster, of_node.begun) == (record, cluster_of(record), True)
            assert [each.begun for each in node.writes] == [False, True]
            assert node.birth._members == INITIAL
            assert node.birth.waits_for == ""

    simulate(main)


def test_one_that_is_late_is_waited_for_by_name() -> None:
    async def main() -> None:
        net = Net()
        one, two, three_ = three(net)
        async with of(one, two, three_):
            one.start(), two.start()
            await asyncio.sleep(120)
            assert len(net.said) < 120 / RETRY_S * 8, "waiting nodes must pause between requests"
            assert one.birth.waits_for == two.birth.waits_for == "waiting for n3 to bootstrap the cluster"
            assert not one.writes + two.writes
            await born(one, two, three_.start())
            assert one.disk.cluster == two.disk.cluster == three_.disk.cluster

    simulate(main)


def test_nothing_is_said_that_is_not_on_disk() -> None:
    """``Net`` checks this invariant in every test. This test shows that the check covers every state."""

    async def main() -> None:
        net = Net()
        nodes = [node.start() for node in three(net)]
        await born(*nodes)
        assert {(bool(said.record), said.begun) for said in net.said} >= {(False, False), (True, False)}
        answer = await net.introduce("host:2", Said(N4, 4))
        assert (answer.record, answer.begun) == (nodes[1].disk.record, True)

    simulate(main)


@pytest.mark.parametrize("write", [1, 2])
@pytest.mark.parametrize("name", [N1, N3])
def test_a_crash_at_any_write_is_gone_on_from(name: NodeId, write: int) -> None:
    async def main() -> None:
        nodes = three(Net())
        victim = nodes[list(INITIAL).index(name)]
        victim.dies_in_write = write
        for node in nodes:
            node.start()
        with contextlib.suppress(asyncio.CancelledError):
            await victim.running
        await asyncio.sleep(5)
        victim.start()
        await born(*nodes)
        assert len({node.disk.record for node in nodes}) == 1

    simulate(main)


def test_one_that_was_wiped_asks_to_join_what_has_begun() -> None:
    async def main() -> None:
        net = Net()
        one, *_ = nodes = three(net)
        for node in nodes:
            node.start()
        await born(*nodes)
        cluster = one.disk.cluster
        wiped = Node(net, N3, 30)
        async with of(*nodes, wiped):
            wiped.start()
            await asyncio.sleep(5)
            assert wiped.birth.waits_for == "cannot join via host:2: no leader"
            assert not wiped.writes
            net.leads = led_by(one)
            await born(wiped)
            others = (N1, "host:1"), (N2, "host:2")
            expected = StoredIdentity(N3, 30, cluster, begun=True, others=others)
            assert wiped.writes == [expected], "a wiped node must not become a founding voter"
            address, wish, named = net.asked[-1]
            assert wish == Join(Member(N3, 30, "host:3", voter=False, rises=True))
            assert named == cluster, "the request must name the cluster, because another one may now use the address"
            assert address == "host:1"
            assert wiped.birth._members == INITIAL

    simulate(main)


def test_one_that_joins_asks_each_until_it_is_taken() -> None:
    async def main() -> None:
        net = Net()
        leader = Node(net, N1, 1, {}).start()
        await born(leader)
        joining = Node(net, N4, 4, {}, ["host:9", "host:1"], "host:4")
        async with of(leader, joining):
            joining.start()
            await asyncio.sleep(10 * RETRY_S)
            assert joining.birth.waits_for == "cannot join via host:1: no leader"
            assert not joining.writes
            net.leads = lambda address, wish: MemberChangeResponse(
                result=MemberChangeResponse.REJECTED, message="this directory was removed"
            )
            await asyncio.sleep(10 * RETRY_S)
            assert joining.birth.waits_for == "cannot join via host:1: this directory was removed"
            assert not joining.birth.introduced(Said(N2, 2)).begun
            net.leads = led_by(leader)
            await born(joining)
            assert joining.writes == [StoredIdentity(N4, 4, leader.disk.cluster, begun=True, others=((N1, "host:1"),))]
            assert joining.birth._members == {N1: "host:1", N4: "host:4"}

    simulate(main)


def test_one_that_may_join_one_cluster_only_is_taken_by_no_other() -> None:
    """Otherwise a mistyped address could make a node under repair quarantine its data."""

    async def main() -> None:
        net = Net()
        joining = Node(net, N4, 4, {}, ["host:1"], "host:4")
        async with of(joining):
            joining.birth = ClusterJoiner(stored=joining.disk, persist=joining._keep, rpc=net)
            net.nodes[joining.address] = joining
            joining.running = asyncio.create_task(joining.birth.run(joining.address, {}, joining.join, "c-own"))
            await asyncio.sleep(1)
            for cluster, there in (("c-other", False), ("c-own", True)):
                joining.birth.introduced(Said(N1, 1, cluster, begun=True, members=(Member(N4, 4, "host:4"),)))
                await asyncio.sleep(5 * RETRY_S)
                assert joining.running.done() is there
            assert joining.disk.cluster == "c-own"

    simulate(main)


def test_an_answer_that_names_no_members_is_no_answer() -> None:
    async def main() -> None:
        net = Net()
        leader = Node(net, N1, 1, {}).start()
        await born(leader)
        joining = Node(net, N4, 4, {}, ["host:1"], "host:4")
        async with of(leader, joining):
            net.leads = led_by(leader, Member(N1, 1, "nowhere"))
            joining.start()
            await asyncio.sleep(5)
            assert not joining.writes
            assert joining.birth.waits_for.startswith("cannot join via 'nowhere' is not HOST:PORT")
            net.leads = led_by(leader)
            await born(joining)

    simulate(main)


def test_a_crash_between_the_leaders_yes_and_the_disk_ends_well() -> None:
    async def main() -> None:
        net = Net()
        leader = Node(net, N1, 1, {}).start()
        await born(leader)
        net.leads = led_by(leader)
        joining = Node(net, N4, 4, {}, ["host:1"], "host:4")
        joining.dies_in_write = 1
        joining.start()
        with contextlib.suppress(asyncio.CancelledError):
            await joining.running
        assert not joining.disk.begun
        await born(joining.start())
        assert [wish for _, wish, _ in net.asked] == [Join(Member(N4, 4, "host:4", voter=False, rises=True))] * 2
        assert joining.disk == StoredIdentity(N4, 4, leader.disk.cluster, begun=True, others=((N1, "host:1"),))

    simulate(main)


def test_a_first_member_that_is_told_to_join_its_own_cluster_keeps_its_record() -> None:
    """The log lacks the founding membership. Without its own copy, this voter would never campaign."""

    async def main() -> None:
        net = Net()
        nodes = three(net)
        late = nodes[2]
        late.dies_in_write = 2
        for node in nodes:
            node.start()
        await born(*nodes[:2])
        with contextlib.suppress(asyncio.CancelledError):
            await late.running
        assert (late.disk.record, late.disk.begun) == (nodes[0].disk.record, False)
        net.leads = led_by(nodes[0])
        late.initial, late.join = {}, ["host:1"]
        await born(late.start())
        assert late.disk.others == ((N1, "host:1"), (N2, "host:2"))
        assert replace(late.disk, others=()) == StoredIdentity(
            N3, 3, nodes[0].disk.cluster, nodes[0].disk.record, begun=True
        )

    simulate(main)


def test_what_is_on_record_of_another_cluster_is_not_kept() -> None:
    async def main() -> None:
        net = Net()
        leader = Node(net, N1, 1, {}).start()
        await born(leader)
        net.leads = led_by(leader)
        joining = Node(net, N4, 4, {}, ["host:1"], "host:4")
        record = (Member(N2, 2, "host:2"), Member(N4, 4, "host:4"))
        joining.disk = joining.first = StoredIdentity(N4, 4, cluster_of(record), record)
        await born(joining.start())
        assert joining.disk == StoredIdentity(N4, 4, leader.disk.cluster, begun=True, others=((N1, "host:1"),))

    simulate(main)


def test_what_is_begun_asks_nobody_again() -> None:
    async def main() -> None:
        nodes = three(Net())
        for node in nodes:
            node.start()
        await born(*nodes)
        one = nodes[0]
        await one.restart()
        await born(one)
        one.initial, one.join = {}, ["host:9"]
        await one.restart()
        await born(one)
        assert len(one.writes) == 2
        assert one.birth._members == INITIAL

    simulate(main)


def texts(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the wait reason of each log record, or its message if it has none."""
    return [getattr(record, "fields", {}).get("reason", record.getMessage()) for record in caplog.records]


def test_nodes_that_were_given_different_names_say_so_once(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        net = Net()
        one, two = Node(net, N1, 1), Node(net, N2, 2, {N1: "host:1", N2: "host:2"})
        async with of(one, two):
            one.start(), two.start()
            await asyncio.sleep(120)
            assert "the initial cluster of n2 (n1=host:1, n2=host:2) differs" in one.birth.waits_for
            assert not one.writes + two.writes
            assert len(texts(caplog)) == len(set(texts(caplog))) <= 4
            # The operator corrects the configuration.
            two.initial = INITIAL
            await two.restart()
            three_ = Node(net, N3, 3)
            await born(one, two, three_.start())

    with caplog.at_level(logging.INFO):
        simulate(main)


@pytest.mark.parametrize("wiped", [True, False])
def test_troubles_that_take_turns_are_each_said_once(caplog: pytest.LogCaptureFixture, *, wiped: bool) -> None:
    async def main() -> None:
        net = Net()
        nodes = three(net)
        for node in nodes:
            node.start()
        await born(*nodes)
        caplog.clear()
        told: Any = (INITIAL, ()) if wiped else ({}, ["host:1", "host:2", "host:9"])
        waits = Node(net, N3, 30, *told)
        async with of(*nodes, waits):
            waits.start()
            await asyncio.sleep(120)
            assert len(texts(caplog)) == len(set(texts(caplog)))
            assert {"cannot join via host:1: no leader", "cannot join via host:2: no leader"} < set(texts(caplog))

    with caplog.at_level(logging.INFO):
        simulate(main)


def test_what_is_remembered_of_troubles_is_bounded() -> None:
    async def main() -> None:
        birth = Node(Net(), N1, 1).start().birth
        for number in range(10 * MAX_LOGGED):
            birth._note_obstacle(f"reason {number}")
            assert len(birth._logged) <= MAX_LOGGED

    simulate(main)
