"""Tests for bootstrap and join, with in-process RPCs and simulated time. They check what is persisted, and when."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Any

import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.membership.join import MAX_LOGGED_REASONS, RETRY_INTERVAL_S, ClusterJoiner
from durable_streams_cluster.raft import Member
from durable_streams_cluster.replica.bootstrap import BootstrapInfo, derive_cluster_id
from durable_streams_cluster.replica.conf_change import Join
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.transport.rpc_codec import (
    MembershipRequest,
    bootstrap_info_from_wire,
    bootstrap_info_to_wire,
    members_to_wire,
)
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse

pytestmark = pytest.mark.loop("virtual")

N1, N2, N3, N4 = (NodeId(f"n{number}") for number in range(1, 5))
INITIAL = {N1: "host:1", N2: "host:2", N3: "host:3"}
WRITE_S = 0.01
"""Duration of one simulated disk write."""


class FakeNetwork:
    """An in-process RPC network. A call to an address without a running node raises ConnectionError."""

    def __init__(self) -> None:
        self.nodes: dict[str, Node] = {}
        self.sent_infos: list[BootstrapInfo] = []
        """Every piece of bootstrap information that was sent in a request or a response."""
        self.requests: list[tuple[str, MembershipRequest, str]] = []
        """The address, request and cluster ID of every membership request."""
        self.handle_join: Callable[[str, Join], MemberChangeResponse] = lambda address, join: MemberChangeResponse(
            result=MemberChangeResponse.NO_LEADER, message="no leader"
        )

    async def exchange_bootstrap_info(self, address: str, info: BootstrapInfo) -> BootstrapInfo:
        self._record_info(info)
        response = self._node_at(address).joiner.on_bootstrap_info(
            bootstrap_info_from_wire(bootstrap_info_to_wire(info))
        )
        self._record_info(response)
        await asyncio.sleep(0)
        self._node_at(address)
        return response

    async def change_membership(
        self, address: str, request: MembershipRequest, cluster: str, *, forwarded: bool = False
    ) -> MemberChangeResponse:
        assert not forwarded
        self._node_at(address)
        self.requests.append((address, request, cluster))
        assert isinstance(request, Join)
        await asyncio.sleep(0)
        return self.handle_join(address, request)

    def _record_info(self, info: BootstrapInfo) -> None:
        self.sent_infos.append(info)
        for node in self.nodes.values():
            if node.disk.instance_id == info.instance_id:
                on_disk = [
                    (identity.initial_members, identity.bootstrapped)
                    for identity in (node.initial_identity, *node.writes)
                ]
                assert (info.initial_members, info.bootstrapped) in on_disk, f"{info} was sent before it was persisted"

    def _node_at(self, address: str) -> Node:
        if address not in self.nodes:
            raise ConnectionError(f"{address}: connection refused")
        return self.nodes[address]


class Node:
    """A simulated data directory and its process, which can be killed and restarted."""

    def __init__(
        self,
        net: FakeNetwork,
        name: NodeId,
        instance_id: int,
        initial: Mapping[NodeId, str] = INITIAL,
        join: Sequence[str] = (),
        address: str | None = None,
    ) -> None:
        self.net = net
        self.initial = initial
        self.join = join
        self.address = address or INITIAL[name]
        self.disk = self.initial_identity = StoredIdentity(name, instance_id)
        self.writes: list[StoredIdentity] = []
        self.crash_at_write = 0
        """The number of the write (from 1) at which the process crashes before storing anything. 0 means never."""

    def start(self) -> Node:
        self.joiner = ClusterJoiner(stored_identity=self.disk, persist=self._persist, rpc=self.net)
        self.net.nodes[self.address] = self
        self.running = asyncio.create_task(self.joiner.run(self.address, self.initial, self.join))
        return self

    async def _persist(self, stored_identity: StoredIdentity) -> None:
        if len(self.writes) + 1 == self.crash_at_write:
            del self.net.nodes[self.address]
            self.crash_at_write = 0
            raise asyncio.CancelledError
        await asyncio.sleep(WRITE_S)
        self.disk = stored_identity
        self.writes.append(stored_identity)

    async def kill(self) -> None:
        self.net.nodes.pop(self.address, None)
        self.running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self.running

    async def restart(self) -> None:
        await self.kill()
        self.start()


@contextlib.asynccontextmanager
async def killed_on_exit(*nodes: Node) -> AsyncIterator[None]:
    try:
        yield
    finally:
        for node in nodes:
            await node.kill()


async def wait_until_joined(*nodes: Node) -> None:
    async with asyncio.timeout(60):
        await asyncio.gather(*(node.running for node in nodes))


def three_nodes(net: FakeNetwork) -> list[Node]:
    return [Node(net, name, number) for number, name in enumerate(INITIAL, 1)]


def accept_joins(leader: Node, *members: Member) -> Callable[[str, Join], MemberChangeResponse]:
    """Return a join handler that adds every node that requests it, idempotently."""
    by_name = {member.node: member for member in members or leader.disk.initial_members}

    def handle_join(_: str, request: Join) -> MemberChangeResponse:
        by_name[request.member.node] = request.member
        members = members_to_wire(by_name.values())
        return MemberChangeResponse(result=MemberChangeResponse.DONE, cluster=leader.disk.cluster, members=members)

    return handle_join


async def test_bootstraps_single_node_cluster_without_peers() -> None:
    for initial in ({}, {N1: "host:1"}):
        node = Node(FakeNetwork(), N1, 7, initial)
        await node.start().running
        initial_members = (Member(N1, 7, "host:1"),)
        assert node.writes == [
            StoredIdentity(
                N1, 7, derive_cluster_id(initial_members), initial_members, bootstrapped=True, address="host:1"
            )
        ]
        assert node.joiner._members == {}
        assert node.joiner.on_bootstrap_info(BootstrapInfo(N2, 2)).bootstrapped


async def test_three_nodes_bootstrap_together() -> None:
    nodes = [node.start() for node in three_nodes(FakeNetwork())]
    await wait_until_joined(*nodes)
    initial_members = tuple(Member(name, number, INITIAL[name]) for number, name in enumerate(INITIAL, 1))
    for node in nodes:
        stored_identity = node.disk
        assert (stored_identity.initial_members, stored_identity.cluster, stored_identity.bootstrapped) == (
            initial_members,
            derive_cluster_id(initial_members),
            True,
        )
        assert [identity.bootstrapped for identity in node.writes] == [False, True]
        assert node.joiner._members == INITIAL
        assert node.joiner.wait_reason == ""


async def test_bootstrap_waits_for_missing_node_and_names_it() -> None:
    net = FakeNetwork()
    one, two, three = three_nodes(net)
    async with killed_on_exit(one, two, three):
        one.start(), two.start()
        await asyncio.sleep(120)
        assert len(net.sent_infos) < 120 / RETRY_INTERVAL_S * 8, "waiting nodes must pause between requests"
        expected = "waiting for n3 to bootstrap the cluster; no connection to n3 at host:3: connection refused"
        assert one.joiner.wait_reason == two.joiner.wait_reason == expected
        assert not one.writes + two.writes
        await wait_until_joined(one, two, three.start())
        assert one.disk.cluster == two.disk.cluster == three.disk.cluster


async def test_bootstrap_info_is_persisted_before_it_is_sent() -> None:
    """``FakeNetwork`` checks this invariant in every test. This test shows that the check covers every state."""
    net = FakeNetwork()
    nodes = [node.start() for node in three_nodes(net)]
    await wait_until_joined(*nodes)
    assert {(bool(info.initial_members), info.bootstrapped) for info in net.sent_infos} >= {
        (False, False),
        (True, False),
    }
    response = await net.exchange_bootstrap_info("host:2", BootstrapInfo(N4, 4))
    assert (response.initial_members, response.bootstrapped) == (nodes[1].disk.initial_members, True)


@pytest.mark.parametrize("write", [1, 2])
@pytest.mark.parametrize("name", [N1, N3])
async def test_bootstrap_resumes_after_crash_at_any_write(name: NodeId, write: int) -> None:
    nodes = three_nodes(FakeNetwork())
    victim = nodes[list(INITIAL).index(name)]
    victim.crash_at_write = write
    for node in nodes:
        node.start()
    with contextlib.suppress(asyncio.CancelledError):
        await victim.running
    await asyncio.sleep(5)
    victim.start()
    await wait_until_joined(*nodes)
    assert len({node.disk.initial_members for node in nodes}) == 1


async def test_wiped_initial_member_joins_existing_cluster() -> None:
    net = FakeNetwork()
    one, *_ = nodes = three_nodes(net)
    for node in nodes:
        node.start()
    await wait_until_joined(*nodes)
    cluster = one.disk.cluster
    wiped = Node(net, N3, 30)
    async with killed_on_exit(*nodes, wiped):
        wiped.start()
        await asyncio.sleep(5)
        assert wiped.joiner.wait_reason == "cannot join via host:2: no leader"
        assert not wiped.writes
        net.handle_join = accept_joins(one)
        await wait_until_joined(wiped)
        peers = (N1, "host:1"), (N2, "host:2")
        expected = StoredIdentity(N3, 30, cluster, bootstrapped=True, peers=peers, address="host:3")
        assert wiped.writes == [expected], "a wiped node must not become an initial voter"
        address, request, requested_cluster = net.requests[-1]
        assert request == Join(Member(N3, 30, "host:3", is_voter=False, auto_promote=True))
        assert requested_cluster == cluster, (
            "the request must name the cluster, because another one may now use the address"
        )
        assert address == "host:1"
        assert wiped.joiner._members == INITIAL


async def test_join_retries_each_address_until_accepted() -> None:
    net = FakeNetwork()
    leader = Node(net, N1, 1, {}).start()
    await wait_until_joined(leader)
    joining = Node(net, N4, 4, {}, ["host:9", "host:1"], "host:4")
    async with killed_on_exit(leader, joining):
        joining.start()
        await asyncio.sleep(10 * RETRY_INTERVAL_S)
        assert joining.joiner.wait_reason == "cannot join via host:1: no leader"
        assert not joining.writes
        net.handle_join = lambda address, request: MemberChangeResponse(
            result=MemberChangeResponse.REJECTED, message="this directory was removed"
        )
        await asyncio.sleep(10 * RETRY_INTERVAL_S)
        assert joining.joiner.wait_reason == "cannot join via host:1: this directory was removed"
        assert not joining.joiner.on_bootstrap_info(BootstrapInfo(N2, 2)).bootstrapped
        net.handle_join = accept_joins(leader)
        await wait_until_joined(joining)
        assert joining.writes == [
            StoredIdentity(N4, 4, leader.disk.cluster, bootstrapped=True, peers=((N1, "host:1"),), address="host:4")
        ]
        assert joining.joiner._members == {N1: "host:1", N4: "host:4"}


async def test_join_is_restricted_to_required_cluster() -> None:
    """Otherwise a mistyped address could make a node under repair quarantine its data."""
    net = FakeNetwork()
    joining = Node(net, N4, 4, {}, ["host:1"], "host:4")
    async with killed_on_exit(joining):
        joining.joiner = ClusterJoiner(stored_identity=joining.disk, persist=joining._persist, rpc=net)
        net.nodes[joining.address] = joining
        joining.running = asyncio.create_task(joining.joiner.run(joining.address, {}, joining.join, "c-own"))
        await asyncio.sleep(1)
        for cluster, should_join in (("c-other", False), ("c-own", True)):
            joining.joiner.on_bootstrap_info(
                BootstrapInfo(N1, 1, cluster, bootstrapped=True, members=(Member(N4, 4, "host:4"),))
            )
            await asyncio.sleep(5 * RETRY_INTERVAL_S)
            assert joining.running.done() is should_join
        assert joining.disk.cluster == "c-own"


async def test_join_ignores_response_with_invalid_members() -> None:
    net = FakeNetwork()
    leader = Node(net, N1, 1, {}).start()
    await wait_until_joined(leader)
    joining = Node(net, N4, 4, {}, ["host:1"], "host:4")
    async with killed_on_exit(leader, joining):
        net.handle_join = accept_joins(leader, Member(N1, 1, "nowhere"))
        joining.start()
        await asyncio.sleep(5)
        assert not joining.writes
        assert joining.joiner.wait_reason.startswith("cannot join via 'nowhere' is not HOST:PORT")
        net.handle_join = accept_joins(leader)
        await wait_until_joined(joining)


async def test_join_resumes_after_crash_before_persisting() -> None:
    net = FakeNetwork()
    leader = Node(net, N1, 1, {}).start()
    await wait_until_joined(leader)
    net.handle_join = accept_joins(leader)
    joining = Node(net, N4, 4, {}, ["host:1"], "host:4")
    joining.crash_at_write = 1
    joining.start()
    with contextlib.suppress(asyncio.CancelledError):
        await joining.running
    assert not joining.disk.bootstrapped
    await wait_until_joined(joining.start())
    assert [request for _, request, _ in net.requests] == [
        Join(Member(N4, 4, "host:4", is_voter=False, auto_promote=True))
    ] * 2
    assert joining.disk == StoredIdentity(
        N4, 4, leader.disk.cluster, bootstrapped=True, peers=((N1, "host:1"),), address="host:4"
    )


async def test_initial_member_that_joins_own_cluster_keeps_initial_members() -> None:
    """The log lacks the initial membership. Without its own copy, this voter would never campaign."""
    net = FakeNetwork()
    nodes = three_nodes(net)
    late = nodes[2]
    late.crash_at_write = 2
    for node in nodes:
        node.start()
    await wait_until_joined(*nodes[:2])
    with contextlib.suppress(asyncio.CancelledError):
        await late.running
    assert (late.disk.initial_members, late.disk.bootstrapped) == (nodes[0].disk.initial_members, False)
    net.handle_join = accept_joins(nodes[0])
    late.initial = {}
    late.join = ["host:1"]
    await wait_until_joined(late.start())
    assert late.disk.peers == ((N1, "host:1"), (N2, "host:2"))
    assert replace(late.disk, peers=(), address="") == StoredIdentity(
        N3, 3, nodes[0].disk.cluster, nodes[0].disk.initial_members, bootstrapped=True
    )


async def test_join_discards_initial_members_of_another_cluster() -> None:
    net = FakeNetwork()
    leader = Node(net, N1, 1, {}).start()
    await wait_until_joined(leader)
    net.handle_join = accept_joins(leader)
    joining = Node(net, N4, 4, {}, ["host:1"], "host:4")
    initial_members = (Member(N2, 2, "host:2"), Member(N4, 4, "host:4"))
    joining.disk = joining.initial_identity = StoredIdentity(N4, 4, derive_cluster_id(initial_members), initial_members)
    await wait_until_joined(joining.start())
    assert joining.disk == StoredIdentity(
        N4, 4, leader.disk.cluster, bootstrapped=True, peers=((N1, "host:1"),), address="host:4"
    )


async def test_restart_does_not_bootstrap_again() -> None:
    nodes = three_nodes(FakeNetwork())
    for node in nodes:
        node.start()
    await wait_until_joined(*nodes)
    one = nodes[0]
    await one.restart()
    await wait_until_joined(one)
    one.initial = {}
    one.join = ["host:9"]
    await one.restart()
    await wait_until_joined(one)
    assert len(one.writes) == 2
    assert one.joiner._members == INITIAL


def logged_reasons(caplog: pytest.LogCaptureFixture) -> list[str]:
    fields = [vars(record).get("fields", {}) for record in caplog.records]
    return [each["reason"] for each in fields if "reason" in each]


async def test_logs_initial_cluster_mismatch_once(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.INFO):
        net = FakeNetwork()
        one = Node(net, N1, 1)
        two = Node(net, N2, 2, {N1: "host:1", N2: "host:2"})
        async with killed_on_exit(one, two):
            one.start(), two.start()
            await asyncio.sleep(120)
            assert "the initial cluster of n2 (n1=host:1, n2=host:2) differs" in one.joiner.wait_reason
            assert not one.writes + two.writes
            assert len(logged_reasons(caplog)) == len(set(logged_reasons(caplog))) <= 4
            # The operator corrects the configuration.
            two.initial = INITIAL
            await two.restart()
            three = Node(net, N3, 3)
            await wait_until_joined(one, two, three.start())


@pytest.mark.parametrize("wiped", [True, False])
async def test_logs_alternating_wait_reasons_once_each(caplog: pytest.LogCaptureFixture, *, wiped: bool) -> None:
    with caplog.at_level(logging.INFO):
        net = FakeNetwork()
        nodes = three_nodes(net)
        for node in nodes:
            node.start()
        await wait_until_joined(*nodes)
        caplog.clear()
        settings: Any = (INITIAL, ()) if wiped else ({}, ["host:1", "host:2", "host:9"])
        joining = Node(net, N3, 30, *settings)
        async with killed_on_exit(*nodes, joining):
            joining.start()
            await asyncio.sleep(120)
            assert len(logged_reasons(caplog)) == len(set(logged_reasons(caplog)))
            assert {"cannot join via host:1: no leader", "cannot join via host:2: no leader"} < set(
                logged_reasons(caplog)
            )


async def test_logs_each_cause_of_failing_peer_once_per_outage(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    net = FakeNetwork()
    one = Node(net, N1, 1).start()
    async with killed_on_exit(one):
        await asyncio.sleep(10)
        for other in (Node(net, N4, 4, {}, address="host:2"), Node(net, N2, 2)):
            other.start()
            await asyncio.sleep(10)
            assert ("no connection to n2" in one.joiner.wait_reason) == (other.disk.node != N2)
            await other.kill()
            await asyncio.sleep(10)
    fields = [vars(record)["fields"] for record in caplog.records]
    assert [each["error"] for each in fields if each.get("peer") == N2] == [
        "connection refused",
        "the node at this address is named n4 (check --node and --initial-cluster)",
        "connection refused",
    ]


async def test_logged_wait_reasons_are_bounded() -> None:
    joiner = Node(FakeNetwork(), N1, 1).start().joiner
    for number in range(10 * MAX_LOGGED_REASONS):
        joiner._set_wait_reason(f"reason {number}")
        assert len(joiner._logged) <= MAX_LOGGED_REASONS
