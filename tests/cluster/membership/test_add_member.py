"""Tests for a joining node that cannot reach any member and is added by an operator instead."""

import asyncio

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.membership.join import ClusterJoiner
from durable_streams_cluster.raft import Member
from durable_streams_cluster.replica.bootstrap import Said
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.transport.rpc_codec import Asked, said_from_wire, said_to_wire
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse
from tests.support.virtual_time_node import settle, simulate

N1 = Member(NodeId("n1"), 1, "a:4439")
N4 = Member(NodeId("n4"), 4, "d:4439", voter=False, rises=True)


class Nobody:
    """An RPC client for which every call fails."""

    async def introduce(self, address: str, said: Said) -> Said:
        raise ConnectionError(address)

    async def change(self, address: str, wish: Asked, cluster: str, *, handed_on: bool = False) -> MemberChangeResponse:
        raise ConnectionError(f"{address}: no route")


def waiting(kept: list[StoredIdentity]) -> ClusterJoiner:
    async def keep(stored: StoredIdentity) -> None:
        kept.append(stored)

    return ClusterJoiner(stored=StoredIdentity(NodeId("n4"), 4), persist=keep, rpc=Nobody())


def said(*members: Member, cluster: str = "c-1") -> Said:
    return Said(N1.node, N1.incarnation, cluster, (N1,), True, members=members)


def test_it_is_a_member_once_it_is_told_so() -> None:
    async def main() -> None:
        kept: list[StoredIdentity] = []
        birth = waiting(kept)
        joining = asyncio.create_task(birth.run("d:4439", {}, ["a:4439"]))
        await settle()
        assert birth.waits_for == "cannot join via a:4439: no route"
        told = said_from_wire(said_to_wire(said(N1, N4)))
        assert birth.introduced(told) == Said(NodeId("n4"), 4), "membership must not be reported before it is persisted"
        await asyncio.wait_for(joining, 60)
        assert kept == [StoredIdentity(NodeId("n4"), 4, "c-1", begun=True, others=((N1.node, N1.address),))]
        assert birth._members == {"n1": "a:4439", "n4": "d:4439"}

    simulate(main)


@pytest.mark.parametrize(
    "info",
    [
        said(),
        said(N1),
        said(N1, Member(NodeId("n4"), 5, "d:4439")),
        said(N1, Member(NodeId("n5"), 4, "d:4439")),
        said(N1, N4, cluster=""),
    ],
    ids=["no members", "other members only", "different instance ID", "different name", "no cluster"],
)
def test_nothing_else_makes_it_one(info: Said) -> None:
    async def main() -> None:
        kept: list[StoredIdentity] = []
        birth = waiting(kept)
        joining = asyncio.create_task(birth.run("d:4439", {}, ["a:4439"]))
        await settle()
        birth.introduced(info)
        await asyncio.sleep(5)
        assert not joining.done()
        assert kept == []
        joining.cancel()

    simulate(main)
