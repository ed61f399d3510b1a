"""Tests for the membership manager: peer validation, change requests and address tracking."""

import asyncio
from collections.abc import Callable

import pytest

from durable_streams_cluster.common.ids import NodeId, Term
from durable_streams_cluster.membership import manager as module
from durable_streams_cluster.raft import (
    BecameLeader,
    Member,
    Membership,
    Objection,
    Promote,
    Readdress,
    Remove,
)
from durable_streams_cluster.replica.bootstrap import Said
from durable_streams_cluster.replica.conf_change import Join, Result
from durable_streams_cluster.storage.identity import StoredIdentity
from durable_streams_cluster.transport.peers import Identity
from durable_streams_cluster.transport.rpc_codec import Transfer, members_from_wire
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse
from tests.cluster.membership.harness import N1, N2, N3, N9, STORED, THREE, Place, place
from tests.cluster.transport.harness import run

# --- Peer validation.


@pytest.mark.parametrize(
    ("peer", "expected"),
    [
        (Identity("c-1", N2, 2), None),
        (Identity("c-1", N9, 9), None),
        (Identity("c-1", N2, 22), None),
        (Identity("c-1", N9, 8), "removed: n9 and its data directory were removed from the cluster"),
        (Identity("c-1", N3, 8), "removed: n3 and its data directory were removed from the cluster"),
    ],
    ids=["member", "unknown node", "replacement of a member", "removed", "removed under another name"],
)
def test_whom_it_speaks_with(peer: Identity, expected: str | None) -> None:
    async def main() -> None:
        async with place(N2) as made:
            made.driver.know(*THREE, removed=(7, 8))
            made.driver.apply()
            refusal = made.node._check_peer(peer)
            assert (None if refusal is None else str(refusal)) == expected

    run(main())


def test_who_was_removed_is_heard_until_that_cannot_be_taken_back() -> None:
    """Regression: one log held an uncommitted removal of the leader, so that node rejected the leader forever."""

    async def main() -> None:
        async with place(N2) as made:
            three = Identity("c-1", N3, 3)
            made.driver.know(*THREE[:2], removed=(3,))
            assert made.node._check_peer(three) is None
            made.driver.apply()
            refusal = made.node._check_peer(three)
            assert str(refusal) == "removed: n3 and its data directory were removed from the cluster"

    run(main())


def test_a_member_of_which_no_directory_is_known_may_have_any() -> None:
    async def main() -> None:
        async with place(N2) as made:
            made.driver.know(Member(N2, 0, "127.0.0.1:2"))
            assert made.node._check_peer(Identity("c-1", N2, 77)) is None

    run(main())


# --- Change requests.


def test_a_leader_sees_to_it_and_tells_who_belongs_then() -> None:
    async def main() -> None:
        async with place(N1) as made:
            asked = asyncio.create_task(made.change(Remove(N3)))
            await until(lambda: Remove(N3) in made.driver.wishes)
            made.driver.told[-1](Membership(THREE[:2], (3,)))
            reply = await asked
            assert (reply.result, reply.cluster) == (MemberChangeResponse.DONE, "c-1")
            assert members_from_wire(reply.members) == THREE[:2]
            assert not made.contacts.asked

    run(main())


@pytest.mark.parametrize(
    ("result", "kind", "expected"),
    [
        (Objection.BEHIND, MemberChangeResponse.REJECTED, Objection.BEHIND.value),
        (Objection.NOT_LEADER, MemberChangeResponse.NO_LEADER, Objection.NOT_LEADER.value),
        (None, MemberChangeResponse.UNKNOWN, "may still be applied"),
    ],
)
def test_what_a_leader_says_when_it_is_not_done(result: Result, kind: int, expected: str) -> None:
    async def main() -> None:
        async with place(N1) as made:
            asked = asyncio.create_task(made.change(Promote(N3)))
            await until(lambda: Promote(N3) in made.driver.wishes)
            made.driver.told[-1](result)
            reply = await asked
            assert reply.result == kind
            assert expected in reply.message

    run(main())


def test_an_asker_that_leaves_or_is_told_to_ask_again_disturbs_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CHANGE_TIMEOUT_S", 0.01)

    async def main() -> None:
        async with place(N1) as made:
            reply = await made.change(Promote(N3))
            assert (reply.result, "may still be applied" in reply.message) == (MemberChangeResponse.UNKNOWN, True)
            monkeypatch.setattr(module, "CHANGE_TIMEOUT_S", 60)
            asked = asyncio.create_task(made.change(Promote(N2)))
            await until(lambda: Promote(N2) in made.driver.wishes)
            asked.cancel()
            await asyncio.wait([asked])
            for told in made.driver.told:
                told(Membership(THREE))

    run(main())


def test_a_follower_hands_it_on_once_and_never_twice() -> None:
    async def main() -> None:
        async with place(N2) as made:
            for wish in (Remove(N3), Transfer("n3")):
                made.contacts.asked.clear()
                assert (await made.change(wish, "")).message == "from the leader"
                assert made.contacts.asked == [("127.0.0.1:2", wish, "c-1", True)]
                made.contacts.asked.clear()
                reply = await made.change(wish, handed_on=True)
                assert (reply.result, made.contacts.asked) == (MemberChangeResponse.NO_LEADER, [])
            assert not made.driver.wishes
            assert not made.driver.handed

    run(main())


@pytest.mark.parametrize("leader", [None, N9], ids=["no leader", "leader not in local membership"])
def test_without_a_leader_the_asker_is_to_ask_again(leader: NodeId | None) -> None:
    async def main() -> None:
        async with place(leader) as made:
            reply = await made.change(Remove(N3))
            assert reply.result == MemberChangeResponse.NO_LEADER
            assert members_from_wire(reply.members) == THREE
            assert not made.contacts.asked

    run(main())


def test_a_leader_that_does_not_answer_may_have_done_it() -> None:
    async def main() -> None:
        async with place(N2) as made:
            made.contacts.answer = ConnectionError("127.0.0.1:2: gone")
            reply = await made.change(Remove(N3))
            assert reply.result == MemberChangeResponse.UNKNOWN
            assert reply.message == "no response from leader n2: 127.0.0.1:2: gone"

    run(main())


def test_another_cluster_is_asked_for_nothing_here() -> None:
    async def main() -> None:
        async with place(N1) as made:
            reply = await made.change(Remove(N3), "c-2")
            assert reply.result == MemberChangeResponse.REJECTED
            assert reply.message.startswith("this is cluster c-1, not c-2. A node from another cluster needs an empty")
            assert not made.driver.wishes or made.driver.wishes == [Readdress(N1, made.own)]

    run(main())


def test_a_node_of_no_cluster_says_so_and_who_it_is() -> None:
    async def main() -> None:
        made = Place(None, StoredIdentity(N1, 1))
        assert made.node.introduced(Said(N2, 2)) == Said(N1, 1), "must respond even before its listener has started"
        assert (await made.change(Remove(N3))).result == MemberChangeResponse.NO_LEADER
        await made.node.transport.start()
        try:
            waiting = asyncio.create_task(made.node.bootstrap_or_join(dict.fromkeys((N1, N2), "127.0.0.1:1"), ()))
            await until(lambda: made.node.waits_for == "waiting for n2 to bootstrap the cluster")
            reply = await made.change(Remove(N3))
            assert reply.result == MemberChangeResponse.NO_LEADER
            assert reply.message == "this node has not joined a cluster yet; see its /readyz for the reason"
            waiting.cancel()
            await asyncio.wait([waiting])
        finally:
            await made.node.stop()

    run(main())


def test_who_waits_to_join_does_not_pass_on_what_it_was_told() -> None:
    """Regression: two corrupt nodes quoted each other's responses, so their logs grew quadratically."""

    async def main() -> None:
        made = Place(None, StoredIdentity(N1, 1))
        made.contacts.answer = MemberChangeResponse(result=MemberChangeResponse.NO_LEADER, message="upstream reason")
        await made.node.transport.start()
        try:
            waiting = asyncio.create_task(made.node.bootstrap_or_join({}, ["127.0.0.1:1"]))
            await until(lambda: "upstream reason" in made.node.waits_for)
            assert "upstream reason" not in (await made.change(Join(Member(N2, 2, "127.0.0.1:1")))).message
            waiting.cancel()
            await asyncio.wait([waiting])
        finally:
            await made.node.stop()

    run(main())


@pytest.mark.parametrize("succeeds", [True, False])
@pytest.mark.parametrize(("to", "transferee"), [("n3", N3), ("", None)])
def test_another_may_be_let_to_lead(to: str, transferee: NodeId | None, *, succeeds: bool) -> None:
    async def main() -> None:
        async with place(N1) as made:
            made.driver.takes_over = succeeds
            reply = await made.change(Transfer(to))
            assert made.driver.handed == [transferee]
            assert reply.result == (MemberChangeResponse.DONE if succeeds else MemberChangeResponse.REJECTED)
            if not succeeds:
                assert reply.message.startswith(
                    "leadership transfer to n3 failed" if to else "leadership transfer failed"
                )

    run(main())


# --- Member addresses.


def moved(node: NodeId, incarnation: int, address: str) -> Identity:
    return Identity("c-1", node, incarnation, address)


def test_it_dials_who_belongs() -> None:
    async def main() -> None:
        async with place(N2) as made:
            assert made.dialed == {"n2": "127.0.0.1:2", "n3": "127.0.0.1:3"}
            made.driver.know(*THREE[:2], Member(N9, 9, "127.0.0.1:9"))
            assert made.dialed == {"n2": "127.0.0.1:2", "n9": "127.0.0.1:9"}

    run(main())


def test_it_dials_members_where_it_heard_of_them_last() -> None:
    """Regression: n2 moved while there was no leader, then this node moved, and neither could reach the other."""
    stored = StoredIdentity(N1, 1, "c-1", THREE, begun=True, others=((N2, "127.0.0.1:22"), (N9, "127.0.0.1:9")))

    async def main() -> None:
        async with place(None, stored) as made:
            assert made.dialed == {"n2": "127.0.0.1:22", "n3": "127.0.0.1:3"}

    run(main())


def test_it_dials_whom_it_was_told_of_when_it_joined() -> None:
    """Regression: the node moved before it received the log, so it and the leader never found each other."""
    joined = StoredIdentity(N1, 1, "c-1", begun=True, others=STORED.others)

    async def main() -> None:
        async with place(None, joined) as made:
            assert made.dialed == {"n2": "127.0.0.1:2", "n3": "127.0.0.1:3"}
            # The log is truncated to before its first membership entry.
            made.driver.know(*THREE)
            made.driver.know()
            assert made.dialed == {"n2": "127.0.0.1:2", "n3": "127.0.0.1:3"}

    run(main())


def test_only_a_leader_lets_the_membership_say_that_a_member_moved() -> None:
    async def main() -> None:
        async with place(N2) as made:
            made.node.transport.found(moved(N3, 3, "127.0.0.1:33"))
            assert made.dialed["n3"] == "127.0.0.1:33"
            assert not made.driver.wishes
            # This node becomes the leader. Its own address has changed too.
            made.driver.core.leader = N1
            made.driver.say(BecameLeader(N1, Term(2)))
            assert sorted(made.driver.wishes, key=str) == [Readdress(N1, made.own), Readdress(N3, "127.0.0.1:33")]
            made.driver.wishes.clear()
            made.driver.know(Member(N1, 1, made.own), THREE[1], Member(N3, 3, "127.0.0.1:33"))
            made.node.transport.found(moved(N2, 2, "127.0.0.1:22"))
            assert made.driver.wishes == [Readdress(N2, "127.0.0.1:22")]
            made.node.transport.found(moved(N9, 9, "127.0.0.1:9"))
            updated = [wish.node for wish in made.driver.wishes if isinstance(wish, Readdress)]
            assert N9 not in updated, "n9 is not a member"

    run(main())


def test_a_change_of_something_else_does_not_send_it_back_to_where_a_member_was() -> None:
    async def main() -> None:
        async with place(N2) as made:
            made.node.transport.found(moved(N2, 2, "127.0.0.1:22"))
            made.driver.know(*THREE[:2])
            assert made.dialed == {"n2": "127.0.0.1:22"}
            made.driver.know(THREE[0], Member(N2, 2, "127.0.0.1:222"))
            assert made.dialed == {"n2": "127.0.0.1:222"}, "a changed membership address overrides the reported one"

    run(main())


def test_a_member_whose_address_is_not_on_record_is_not_forgotten() -> None:
    """A membership may lack a node's address. The address is then unknown until that node reports it."""

    async def main() -> None:
        nowhere = Member(N2, 2)
        async with place(N2, StoredIdentity(N1, 1, "c-1", (THREE[0], nowhere), begun=True)) as made:
            made.driver.know(THREE[0], nowhere)
            made.node.transport.found(moved(N2, 2, "127.0.0.1:2"))
            made.driver.know(THREE[0], nowhere, THREE[2])
            assert made.dialed == {"n2": "127.0.0.1:2", "n3": "127.0.0.1:3"}

    run(main())


def test_a_leader_without_an_address_on_record_says_where_it_is() -> None:
    async def main() -> None:
        async with place(N1) as made:
            made.driver.core.membership = Membership((Member(N1, 1),))
            made.driver.say(BecameLeader(N1, Term(1)))
            assert made.driver.wishes == [Readdress(N1, made.own)]

    run(main())


def test_a_stranger_of_the_cluster_is_dialed_until_it_is_known_not_to_belong() -> None:
    async def main() -> None:
        async with place(N2) as made:
            made.node.transport.found(moved(N9, 9, "127.0.0.1:9"))
            assert made.dialed["n9"] == "127.0.0.1:9"
            made.driver.know(*THREE, removed=(9,))
            assert "n9" not in made.dialed

    run(main())


def test_after_the_end_nothing_is_begun() -> None:
    async def main() -> None:
        async with place(N2) as made:
            pass
        before = asyncio.all_tasks()
        made.driver.know(*THREE, Member(N9, 9, "127.0.0.1:9"))
        made.node.transport.found(moved(N9, 9, "127.0.0.1:99"))
        assert asyncio.all_tasks() == before

    run(main())


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110  # There is no event to wait for.
            await asyncio.sleep(0.001)


def test_the_directory_knows_whom_to_ask_if_its_store_is_damaged_later() -> None:
    async def main() -> None:
        async with place(N1) as here:
            assert here.kept == [], "the addresses are already persisted"
            here.driver.know(*THREE, Member(N9, 9, "127.0.0.1:9"))
            here.driver.know(*THREE[:2], Member(N9, 9, "127.0.0.1:9"))
        assert here.kept[-1].others == ((N2, "127.0.0.1:2"), (N9, "127.0.0.1:9"))
        assert here.kept[-1].record == THREE

    run(main())


def test_one_that_joined_forgets_nobody_before_the_log_tells_it_who_belongs() -> None:
    """If its store became corrupt during its first snapshot, the node would have no address to rejoin through."""
    joined = StoredIdentity(N1, 1, "c-1", begun=True, others=STORED.others)

    async def main() -> None:
        async with place(None, joined) as here:
            pass
        assert here.kept == []
        # One peer's new address must not replace the others, or the node would dial only that peer after a restart.
        async with place(None, joined) as here:
            here.node.transport.found(moved(N3, 3, "127.0.0.1:33"))
        assert [dict(each.others) for each in here.kept] == [{"n2": "127.0.0.1:2", "n3": "127.0.0.1:33"}]

    run(main())
