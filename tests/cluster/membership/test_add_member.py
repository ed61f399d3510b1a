"""Tests for a joining node that cannot reach any member and is added by an operator instead."""

import asyncio

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.membership.join import ClusterJoiner
from durable_streams_cluster.raft import Member
from durable_streams_cluster.replica.bootstrap import BootstrapInfo
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.transport.rpc_codec import (
    MembershipRequest,
    bootstrap_info_from_wire,
    bootstrap_info_to_wire,
)
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse
from tests.support.virtual_time_node import settle

pytestmark = pytest.mark.loop("virtual")

N1 = Member(NodeId("n1"), 1, "a:4439")
N4 = Member(NodeId("n4"), 4, "d:4439", is_voter=False, auto_promote=True)


class UnreachableRpcClient:
    """An RPC client for which every call fails."""

    async def exchange_bootstrap_info(self, address: str, info: BootstrapInfo) -> BootstrapInfo:
        raise ConnectionError(address)

    async def change_membership(
        self, address: str, request: MembershipRequest, cluster: str, *, forwarded: bool = False
    ) -> MemberChangeResponse:
        raise ConnectionError(f"{address}: no route")


def create_joiner(persisted: list[StoredIdentity]) -> ClusterJoiner:
    async def persist(stored_identity: StoredIdentity) -> None:
        persisted.append(stored_identity)

    return ClusterJoiner(stored_identity=StoredIdentity(NodeId("n4"), 4), persist=persist, rpc=UnreachableRpcClient())


def member_info(*members: Member, cluster: str = "c-1") -> BootstrapInfo:
    return BootstrapInfo(N1.node, N1.instance_id, cluster, (N1,), True, members=members)


async def test_joins_when_a_member_lists_it() -> None:
    persisted: list[StoredIdentity] = []
    joiner = create_joiner(persisted)
    joining = asyncio.create_task(joiner.run("d:4439", {}, ["a:4439"]))
    await settle()
    assert joiner.wait_reason == "cannot join via a:4439: no route"
    info = bootstrap_info_from_wire(bootstrap_info_to_wire(member_info(N1, N4)))
    assert joiner.on_bootstrap_info(info) == BootstrapInfo(NodeId("n4"), 4), (
        "membership must not be reported before it is persisted"
    )
    await asyncio.wait_for(joining, 60)
    assert persisted == [
        StoredIdentity(NodeId("n4"), 4, "c-1", bootstrapped=True, peers=((N1.node, N1.address),), address="d:4439")
    ]
    assert joiner._members == {"n1": "a:4439", "n4": "d:4439"}


@pytest.mark.parametrize(
    "info",
    [
        member_info(),
        member_info(N1),
        member_info(N1, Member(NodeId("n4"), 5, "d:4439")),
        member_info(N1, Member(NodeId("n5"), 4, "d:4439")),
        member_info(N1, N4, cluster=""),
    ],
    ids=["no members", "other members only", "different instance ID", "different name", "no cluster"],
)
async def test_ignores_bootstrap_info_that_does_not_list_it(info: BootstrapInfo) -> None:
    persisted: list[StoredIdentity] = []
    joiner = create_joiner(persisted)
    joining = asyncio.create_task(joiner.run("d:4439", {}, ["a:4439"]))
    await settle()
    joiner.on_bootstrap_info(info)
    await asyncio.sleep(5)
    assert not joining.done()
    assert persisted == []
    joining.cancel()
