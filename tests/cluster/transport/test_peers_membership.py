"""Tests for adding and removing peers while the transport runs, and for one-shot RPCs."""

import asyncio
import contextlib
import threading

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import MAX_PEERS, PeerLimits
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.raft import Remove
from durable_streams_cluster.replica.bootstrap import Said
from durable_streams_cluster.transport.connection import (
    ANSWER,
    CHANGE,
    HELLO,
    INTRODUCE,
    PAYLOAD,
    REFUSED,
    REPORT,
    frame,
)
from durable_streams_cluster.transport.handshake import Identity, Reason, Refused
from durable_streams_cluster.transport.peers import Kind
from durable_streams_cluster.transport.rpc_client import PeerRpcClient
from durable_streams_cluster.transport.rpc_codec import Asked, said_to_wire
from durable_streams_proto.v1.peer_pb2 import BootstrapStatus, MemberChangeResponse, NodeStatusResponse
from tests.cluster.transport.fake_peer import dial, greeting, read_frame
from tests.cluster.transport.harness import NOWHERE, Node, connected, run, started

N2 = NodeId("n2")


class Answers:
    """An RPC handler that records requests and returns fixed responses."""

    def __init__(self, said: Said) -> None:
        self.said = said
        self.heard: list[Said] = []
        self.changes: list[tuple[Asked, str, bool]] = []

    def introduced(self, said: Said) -> Said:
        self.heard.append(said)
        return self.said

    async def change(self, wish: Asked, cluster: str, *, handed_on: bool) -> MemberChangeResponse:
        self.changes.append((wish, cluster, handed_on))
        return MemberChangeResponse(result=MemberChangeResponse.REJECTED, message="not today")

    def report(self, cluster: str) -> NodeStatusResponse:
        raise RuntimeError("injected failure")


def test_members_are_dialed_and_former_members_are_not() -> None:
    async def main() -> None:
        one, two, three = Node("n1", "n2"), Node("n2", "n1"), Node("n3")
        async with connected(one, two), started(three):
            one.peers.set_members({three.id: three.address})
            three.peers.set_members({one.id: one.address})
            await one.until(lambda: one.is_connected(three))
            assert list(one.peers.status()) == ["n3"]
            assert not one.send(two, b"dropped")
            assert one.send(three, b"hello")
            await three.until(lambda: three.received[one.id] == [b"hello"])
            await one.until(lambda: "n2" in one.lost)
            one.peers.set_members({three.id: three.address})
            assert one.send(three, b"again"), "an unchanged member must keep its connections"
            await three.until(lambda: len(three.received[one.id]) == 2)

    run(main())


def test_a_member_that_is_named_elsewhere_is_dialed_there() -> None:
    async def main() -> None:
        one, two, moved = Node("n1", "n2"), Node("n2", "n1"), Node("n2", "n1")
        async with connected(one, two), started(moved):
            one.connected.clear()
            one.peers.set_members({moved.id: moved.address})
            await one.until(lambda: len(one.connected) == 2)
            assert one.send(moved, b"here")
            await moved.until(lambda: moved.received[one.id] == [b"here"])

    run(main())


def test_one_of_no_cluster_refuses_streams_and_answers_questions() -> None:
    said = Said(NodeId("n1"), 1)

    async def main() -> None:
        answers = Answers(said)
        one, two = Node("n1", cluster="", questions=answers), Node("n2", "n1")
        async with started(one, two):
            await two.until(lambda: two.error("n1") == "rejected: cluster: this node has not joined a cluster yet")
            other = Said(N2, 2, "c1", begun=True)
            contacts = PeerRpcClient(PeerLimits())
            assert await contacts.introduce(str(one.address), other) == said
            assert answers.heard == [other]
            reply = await contacts.change(str(one.address), Remove(N2), "c1", handed_on=True)
            assert (reply.message, answers.changes) == ("not today", [(Remove(N2), "c1", True)])
            # After the node joins the cluster, connections succeed.
            one.belong(two)
            await one.until(lambda: one.is_connected(two))
            await two.until(lambda: two.is_connected(one))

    run(main())


def test_whoever_has_its_answer_takes_no_place_any_more() -> None:
    async def main() -> None:
        said = Said(NodeId("n1"), 1)
        one = Node("n1", cluster="", questions=Answers(said))
        async with started(one):
            reader, writer = await dial(one.address, frame(INTRODUCE, said_to_wire(said).SerializeToString()))
            assert (await read_frame(reader))[0] == ANSWER
            assert await reader.read() == b""
            writer.close()

    run(main())


def test_questions_that_nobody_can_mean_are_refused() -> None:
    async def main() -> None:
        one = Node("n1", questions=Answers(Said(NodeId("n1"), 1)))
        async with started(one):
            for kind, body, why in (
                (INTRODUCE, BootstrapStatus(node="n 1", instance_id=1).SerializeToString(), "invalid node name"),
                (CHANGE, b"", "unsupported membership change"),
                (REPORT, b"\xff", "cannot decode RPC request"),
                (REPORT, b"", "internal error: RuntimeError"),
            ):
                reader, writer = await dial(one.address, frame(kind, body))
                told, words = await read_frame(reader)
                assert (told, words.decode()[: len(why)]) == (REFUSED, why)
                assert await reader.read() == b""
                writer.close()
            for begin in (frame(99), frame(PAYLOAD, b"x"), b"GET / HTTP/1.1\r\n\r\n", b"\0\0\0\0"):
                reader, writer = await dial(one.address, begin)
                with contextlib.suppress(ConnectionResetError):
                    assert await reader.read() == b""
                writer.close()

    run(main())


def test_whoever_cannot_be_asked_is_no_connection() -> None:
    async def main() -> None:
        contacts, said = PeerRpcClient(PeerLimits()), Said(NodeId("n1"), 1)
        for address in ("127.0.0.1:1", "nowhere", "no-such-host.invalid:1"):
            with pytest.raises(ConnectionError, match=r"^(127|nowhere|no-such)"):
                await contacts.introduce(address, said)
            with pytest.raises(ConnectionError, match=r"^(127|nowhere|no-such)"):
                await contacts.change(address, Remove(N2), "")
        nobody = Node("n1")
        async with started(nobody):
            with pytest.raises(ConnectionError, match="RPCs are not supported"):
                await contacts.introduce(str(nobody.address), said)

    run(main())


def test_one_that_was_not_heard_of_gets_answers_if_it_says_where_it_listens() -> None:
    async def main() -> None:
        one, added, silent = Node("n1"), Node("n4", cluster=""), Node("n5", "n1")
        async with started(one, added, silent):
            added.belong(one)
            silent.dials(one)
            await one.until(lambda: added.id in one.peers.status() and one.is_connected(added))
            assert one.send(added, b"welcome")
            await added.until(lambda: added.received[one.id] == [b"welcome"])
            assert one.moved == [("n4", str(added.address))], "expected one report for both lanes"
            await silent.until(lambda: silent.is_connected(one))
            assert silent.id not in one.peers.status()

    run(main())


def test_one_that_moved_and_says_so_is_found() -> None:
    async def main() -> None:
        one, moved = Node("n1", "n2"), Node("n2", cluster="")
        async with started(one, moved):
            one.peers.readdress(N2, NOWHERE)
            moved.belong(one)
            await one.until(lambda: one.is_connected(moved))
            assert one.peers.addresses == {N2: moved.address}
            assert one.moved == [(N2, str(moved.address))]

    run(main())


def test_one_that_does_not_belong_any_more_is_not_heard_and_is_told_why() -> None:
    async def main() -> None:
        removed: set[str] = set()
        gone = Refused(Reason.INCARNATION, "it was removed")
        one = Node("n1", "n2", "n3", accept=lambda identity: gone if identity.node in removed else None)
        two, three = Node("n2", "n1"), Node("n3", "n1")
        async with started(one, two, three):
            for node in (two, three):
                await node.until(lambda node=node: node.is_connected(one))  # type: ignore[misc]
                await one.until(lambda node=node: one.is_connected(node))  # type: ignore[misc]
            removed.add("n2")
            one.peers.set_members({three.id: three.address})
            two.send(one, b"small")
            two.send(one, b"large", Kind.BULK)
            told = "rejected: instance_id: it was removed"
            await two.until(lambda: two.error("n1") == told)
            assert one.received[two.id] == []
            assert three.send(one, b"still here")
            await one.until(lambda: one.received[three.id] == [b"still here"])

    run(main())


def test_who_speaks_to_this_node_is_answered_whatever_membership_it_has_come_to() -> None:
    """Regression: a new member replayed a membership without the current leader, disconnected it, and stalled."""

    async def main() -> None:
        joined, leader = Node("n1", cluster=""), Node("n2", cluster="")
        async with started(joined, leader):
            joined.belong()
            leader.belong(joined)
            await joined.until(lambda: "n2" in joined.peers.status() and joined.is_connected(leader))
            joined.peers.set_members({NodeId("n3"): NOWHERE})
            assert list(joined.peers.status()) == ["n3", "n2"]
            assert joined.send(leader, b"reply")
            await leader.until(lambda: leader.received[joined.id] == [b"reply"])

    run(main())


def test_no_more_are_dialed_than_there_may_be() -> None:
    async def main() -> None:
        one = Node("n1")
        async with started(one):
            one.peers.set_members({NodeId(f"m{number}"): NOWHERE for number in range(MAX_PEERS - 1)})
            for number in range(3):
                identity = Identity("c1", NodeId(f"s{number}"), 1, "127.0.0.1:1")
                reader, writer = await dial(one.address, greeting(identity, one.id))
                assert (await read_frame(reader))[0] == HELLO
                writer.close()
            assert len(one.peers.status()) == MAX_PEERS

    run(main())


def test_many_changes_leave_nothing_behind() -> None:
    async def main() -> None:
        one, two = Node("n1", "n2"), Node("n2", "n1")
        async with connected(one, two):
            tasks, threads = len(asyncio.all_tasks()), threading.active_count()
            for number in range(60):
                others = {NodeId(f"m{number}{each}"): Address("127.0.0.1", 1 + each) for each in range(4)}
                one.peers.set_members({two.id: two.address, **others})
                await asyncio.sleep(0)
                one.peers.set_members({two.id: two.address})
                await asyncio.sleep(0)
            assert list(one.peers.status()) == ["n2"]
            async with asyncio.timeout(20):
                while len(asyncio.all_tasks()) > tasks:  # noqa: ASYNC110  # There is no event to wait for.
                    await asyncio.sleep(0.01)
            assert threading.active_count() <= threads + 1, "only the DNS resolver thread may be added"
            assert one.send(two, b"still here")
            await two.until(lambda: two.received[one.id] == [b"still here"])

    run(main())
