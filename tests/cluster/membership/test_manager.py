"""Tests for the membership manager: peer validation, change requests and address tracking."""

import asyncio

import pytest

from durable_streams_cluster.common.ids import NodeId, Term
from durable_streams_cluster.membership import manager as module
from durable_streams_cluster.raft import (
    BecameLeader,
    ConfChangeRejection,
    Member,
    Membership,
    Promote,
    Remove,
    UpdateAddress,
)
from durable_streams_cluster.replica.bootstrap import BootstrapInfo
from durable_streams_cluster.replica.conf_change import ConfChangeResult, Join
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.transport.handshake import PeerIdentity
from durable_streams_cluster.transport.rpc_codec import TransferLeadership, members_from_wire
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse
from tests.cluster.membership.harness import N1, N2, N3, N9, STORED_IDENTITY, THREE, MemberFixture, running_member
from tests.support.server_process import wait_until_async

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)

# --- Peer validation.


@pytest.mark.parametrize(
    ("peer", "expected"),
    [
        (PeerIdentity("c-1", N2, 2), None),
        (PeerIdentity("c-1", N9, 9), None),
        (PeerIdentity("c-1", N2, 22), None),
        (PeerIdentity("c-1", N9, 8), "removed: n9 and its data directory were removed from the cluster"),
        (PeerIdentity("c-1", N3, 8), "removed: n3 and its data directory were removed from the cluster"),
    ],
    ids=["member", "unknown node", "replacement of a member", "removed", "removed under another name"],
)
async def test_check_peer_rejects_only_removed_instances(peer: PeerIdentity, expected: str | None) -> None:
    async with running_member(N2) as member:
        member.driver.set_membership(*THREE, removed=(7, 8))
        member.driver.apply()
        rejection = member.endpoint._check_peer(peer)
        assert (None if rejection is None else str(rejection)) == expected


async def test_accepts_removed_peer_until_removal_is_applied() -> None:
    """Regression: one log held an uncommitted removal of the leader, so that node rejected the leader forever."""
    async with running_member(N2) as member:
        three = PeerIdentity("c-1", N3, 3)
        member.driver.set_membership(*THREE[:2], removed=(3,))
        assert member.endpoint._check_peer(three) is None
        member.driver.apply()
        rejection = member.endpoint._check_peer(three)
        assert str(rejection) == "removed: n3 and its data directory were removed from the cluster"


async def test_accepts_any_instance_of_member_without_instance_id() -> None:
    async with running_member(N2) as member:
        member.driver.set_membership(Member(N2, 0, "127.0.0.1:2"))
        assert member.endpoint._check_peer(PeerIdentity("c-1", N2, 77)) is None


# --- Change requests.


async def test_leader_applies_change_and_returns_new_membership() -> None:
    async with running_member(N1) as member:
        request_task = asyncio.create_task(member.change(Remove(N3)))
        await wait_until_async(lambda: Remove(N3) in member.driver.changes)
        member.driver.callbacks[-1](Membership(THREE[:2], (3,)))
        response = await request_task
        assert (response.result, response.cluster) == (MemberChangeResponse.DONE, "c-1")
        assert members_from_wire(response.members) == THREE[:2]
        assert not member.rpc.requests


@pytest.mark.parametrize(
    ("result", "kind", "expected"),
    [
        (ConfChangeRejection.NOT_CAUGHT_UP, MemberChangeResponse.REJECTED, ConfChangeRejection.NOT_CAUGHT_UP.value),
        (ConfChangeRejection.NOT_LEADER, MemberChangeResponse.NO_LEADER, ConfChangeRejection.NOT_LEADER.value),
        (None, MemberChangeResponse.UNKNOWN, "may still be applied"),
    ],
)
async def test_leader_reports_why_change_failed(result: ConfChangeResult, kind: int, expected: str) -> None:
    async with running_member(N1) as member:
        request_task = asyncio.create_task(member.change(Promote(N3)))
        await wait_until_async(lambda: Promote(N3) in member.driver.changes)
        member.driver.callbacks[-1](result)
        response = await request_task
        assert response.result == kind
        assert expected in response.message


async def test_late_result_after_timeout_or_cancellation_is_harmless(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CHANGE_TIMEOUT_S", 0.01)
    async with running_member(N1) as member:
        response = await member.change(Promote(N3))
        assert (response.result, "may still be applied" in response.message) == (MemberChangeResponse.UNKNOWN, True)
        monkeypatch.setattr(module, "CHANGE_TIMEOUT_S", 60)
        request_task = asyncio.create_task(member.change(Promote(N2)))
        await wait_until_async(lambda: Promote(N2) in member.driver.changes)
        request_task.cancel()
        await asyncio.wait([request_task])
        for callback in member.driver.callbacks:
            callback(Membership(THREE))


async def test_follower_forwards_request_only_once() -> None:
    async with running_member(N2) as member:
        for change in (Remove(N3), TransferLeadership("n3")):
            member.rpc.requests.clear()
            assert (await member.change(change, "")).message == "from the leader"
            assert member.rpc.requests == [("127.0.0.1:2", change, "c-1", True)]
            member.rpc.requests.clear()
            response = await member.change(change, forwarded=True)
            assert (response.result, member.rpc.requests) == (MemberChangeResponse.NO_LEADER, [])
        assert not member.driver.changes
        assert not member.driver.transferees


@pytest.mark.parametrize("leader", [None, N9], ids=["no leader", "leader not in local membership"])
async def test_responds_no_leader_without_known_leader(leader: NodeId | None) -> None:
    async with running_member(leader) as member:
        response = await member.change(Remove(N3))
        assert response.result == MemberChangeResponse.NO_LEADER
        assert members_from_wire(response.members) == THREE
        assert not member.rpc.requests


async def test_outcome_is_unknown_if_leader_does_not_respond() -> None:
    async with running_member(N2) as member:
        member.rpc.response = ConnectionError("127.0.0.1:2: gone")
        response = await member.change(Remove(N3))
        assert response.result == MemberChangeResponse.UNKNOWN
        assert response.message == "no response from leader n2: 127.0.0.1:2: gone"


async def test_rejects_request_for_another_cluster() -> None:
    async with running_member(N1) as member:
        response = await member.change(Remove(N3), "c-2")
        assert response.result == MemberChangeResponse.REJECTED
        assert response.message.startswith("this is cluster c-1, not c-2. A node from another cluster needs a new")
        assert not member.driver.changes or member.driver.changes == [UpdateAddress(N1, member.address)]


async def test_unjoined_node_answers_rpcs() -> None:
    member = MemberFixture(None, StoredIdentity(N1, 1))
    assert member.endpoint.on_bootstrap_info(BootstrapInfo(N2, 2)) == BootstrapInfo(N1, 1), (
        "must respond even before its listener has started"
    )
    assert (await member.change(Remove(N3))).result == MemberChangeResponse.NO_LEADER
    await member.endpoint.transport.start()
    try:
        waiting = asyncio.create_task(member.endpoint.bootstrap_or_join(dict.fromkeys((N1, N2), "127.0.0.1:1"), ()))
        await wait_until_async(lambda: "waiting for n2 to bootstrap the cluster" in member.endpoint.wait_reason)
        response = await member.change(Remove(N3))
        assert response.result == MemberChangeResponse.NO_LEADER
        assert response.message == "this node has not joined a cluster yet; see its /readyz for the reason"
        waiting.cancel()
        await asyncio.wait([waiting])
    finally:
        await member.endpoint.stop()


async def test_unjoined_node_does_not_quote_other_responses() -> None:
    """Regression: two corrupt nodes quoted each other's responses, so their logs grew quadratically."""
    member = MemberFixture(None, StoredIdentity(N1, 1))
    member.rpc.response = MemberChangeResponse(result=MemberChangeResponse.NO_LEADER, message="upstream reason")
    await member.endpoint.transport.start()
    try:
        waiting = asyncio.create_task(member.endpoint.bootstrap_or_join({}, ["127.0.0.1:1"]))
        await wait_until_async(lambda: "upstream reason" in member.endpoint.wait_reason)
        assert "upstream reason" not in (await member.change(Join(Member(N2, 2, "127.0.0.1:1")))).message
        waiting.cancel()
        await asyncio.wait([waiting])
    finally:
        await member.endpoint.stop()


@pytest.mark.parametrize("succeeds", [True, False])
@pytest.mark.parametrize(("to", "transferee"), [("n3", N3), ("", None)])
async def test_leadership_transfer_request(to: str, transferee: NodeId | None, *, succeeds: bool) -> None:
    async with running_member(N1) as member:
        member.driver.transfer_succeeds = succeeds
        response = await member.change(TransferLeadership(to))
        assert member.driver.transferees == [transferee]
        assert response.result == (MemberChangeResponse.DONE if succeeds else MemberChangeResponse.REJECTED)
        if not succeeds:
            assert response.message.startswith(
                "leadership transfer to n3 failed" if to else "leadership transfer failed"
            )


async def test_leadership_transfer_to_unknown_name_advises_listing_members() -> None:
    async with running_member(N1) as member:
        response = await member.change(TransferLeadership("n9"))
        assert response.result == MemberChangeResponse.REJECTED
        assert "to n9 failed: no member has this name. Next step: list the members" in response.message
        assert not member.driver.transferees


# --- Member addresses.


def peer_at(node: NodeId, instance_id: int, address: str) -> PeerIdentity:
    return PeerIdentity("c-1", node, instance_id, address)


async def test_dials_current_members() -> None:
    async with running_member(N2) as member:
        assert member.dialed == {"n2": "127.0.0.1:2", "n3": "127.0.0.1:3"}
        member.driver.set_membership(*THREE[:2], Member(N9, 9, "127.0.0.1:9"))
        assert member.dialed == {"n2": "127.0.0.1:2", "n9": "127.0.0.1:9"}


async def test_dials_last_known_addresses() -> None:
    """Regression: n2 moved while there was no leader, then this node moved, and neither could reach the other."""
    stored_identity = StoredIdentity(
        N1, 1, "c-1", THREE, bootstrapped=True, peers=((N2, "127.0.0.1:22"), (N9, "127.0.0.1:9"))
    )
    async with running_member(None, stored_identity) as member:
        assert member.dialed == {"n2": "127.0.0.1:22", "n3": "127.0.0.1:3"}


async def test_dials_addresses_stored_at_join() -> None:
    """Regression: the node moved before it received the log, so it and the leader never found each other."""
    joined = StoredIdentity(N1, 1, "c-1", bootstrapped=True, peers=STORED_IDENTITY.peers)
    async with running_member(None, joined) as member:
        assert member.dialed == {"n2": "127.0.0.1:2", "n3": "127.0.0.1:3"}
        # The log is truncated to before its first membership entry.
        member.driver.set_membership(*THREE)
        member.driver.set_membership()
        assert member.dialed == {"n2": "127.0.0.1:2", "n3": "127.0.0.1:3"}


async def test_only_leader_proposes_address_updates() -> None:
    async with running_member(N2) as member:
        member.endpoint.transport.add_discovered_peer(peer_at(N3, 3, "127.0.0.1:33"))
        assert member.dialed["n3"] == "127.0.0.1:33"
        assert not member.driver.changes
        # This node becomes the leader. Its own address has changed too.
        member.driver.core.leader = N1
        member.driver.emit(BecameLeader(N1, Term(2)))
        assert sorted(member.driver.changes, key=str) == [
            UpdateAddress(N1, member.address),
            UpdateAddress(N3, "127.0.0.1:33"),
        ]
        member.driver.changes.clear()
        member.driver.set_membership(Member(N1, 1, member.address), THREE[1], Member(N3, 3, "127.0.0.1:33"))
        member.endpoint.transport.add_discovered_peer(peer_at(N2, 2, "127.0.0.1:22"))
        assert member.driver.changes == [UpdateAddress(N2, "127.0.0.1:22")]
        member.endpoint.transport.add_discovered_peer(peer_at(N9, 9, "127.0.0.1:9"))
        updated = [change.node for change in member.driver.changes if isinstance(change, UpdateAddress)]
        assert N9 not in updated, "n9 is not a member"


async def test_unrelated_change_keeps_reported_address() -> None:
    async with running_member(N2) as member:
        member.endpoint.transport.add_discovered_peer(peer_at(N2, 2, "127.0.0.1:22"))
        member.driver.set_membership(*THREE[:2])
        assert member.dialed == {"n2": "127.0.0.1:22"}
        member.driver.set_membership(THREE[0], Member(N2, 2, "127.0.0.1:222"))
        assert member.dialed == {"n2": "127.0.0.1:222"}, "a changed membership address overrides the reported one"


async def test_keeps_reported_address_of_member_without_one() -> None:
    """A membership may lack a node's address. The address is then unknown until that node reports it."""
    without_address = Member(N2, 2)
    async with running_member(
        N2, StoredIdentity(N1, 1, "c-1", (THREE[0], without_address), bootstrapped=True)
    ) as member:
        member.driver.set_membership(THREE[0], without_address)
        member.endpoint.transport.add_discovered_peer(peer_at(N2, 2, "127.0.0.1:2"))
        member.driver.set_membership(THREE[0], without_address, THREE[2])
        assert member.dialed == {"n2": "127.0.0.1:2", "n3": "127.0.0.1:3"}


async def test_leader_proposes_its_own_missing_address() -> None:
    async with running_member(N1) as member:
        member.driver.core.membership = Membership((Member(N1, 1),))
        member.driver.emit(BecameLeader(N1, Term(1)))
        assert member.driver.changes == [UpdateAddress(N1, member.address)]


async def test_dials_unknown_peer_until_it_is_removed() -> None:
    async with running_member(N2) as member:
        member.endpoint.transport.add_discovered_peer(peer_at(N9, 9, "127.0.0.1:9"))
        assert member.dialed["n9"] == "127.0.0.1:9"
        member.driver.set_membership(*THREE, removed=(9,))
        assert "n9" not in member.dialed


async def test_starts_no_tasks_after_stop() -> None:
    async with running_member(N2) as member:
        pass
    before = asyncio.all_tasks()
    member.driver.set_membership(*THREE, Member(N9, 9, "127.0.0.1:9"))
    member.endpoint.transport.add_discovered_peer(peer_at(N9, 9, "127.0.0.1:99"))
    assert asyncio.all_tasks() == before


async def test_persists_peer_addresses_after_membership_change() -> None:
    async with running_member(N1) as member:
        assert member.persisted == [], "the addresses are already persisted"
        member.driver.set_membership(*THREE, Member(N9, 9, "127.0.0.1:9"))
        member.driver.set_membership(*THREE[:2], Member(N9, 9, "127.0.0.1:9"))
    assert member.persisted[-1].peers == ((N2, "127.0.0.1:2"), (N9, "127.0.0.1:9"))
    assert member.persisted[-1].initial_members == THREE


async def test_new_member_keeps_stored_addresses_until_log_arrives() -> None:
    """If its store became corrupt during its first snapshot, the node would have no address to rejoin through."""
    joined = StoredIdentity(N1, 1, "c-1", bootstrapped=True, peers=STORED_IDENTITY.peers)
    async with running_member(None, joined) as member:
        pass
    assert [stored_identity.peers for stored_identity in member.persisted] == [joined.peers]
    # One peer's new address must not replace the others, or the node would dial only that peer after a restart.
    async with running_member(None, joined) as member:
        member.endpoint.transport.add_discovered_peer(peer_at(N3, 3, "127.0.0.1:33"))
    assert [dict(stored_identity.peers) for stored_identity in member.persisted] == [
        {"n2": "127.0.0.1:2", "n3": "127.0.0.1:33"}
    ]
