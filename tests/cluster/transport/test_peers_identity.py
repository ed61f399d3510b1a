"""Tests that the transport rejects foreign, duplicate, wiped and stale peers, and replaced connections."""

import contextlib
import logging

import pytest

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import Begun, EntryId
from durable_streams_cluster.transport.connection import HELLO, PAYLOAD, REFUSED, frame
from durable_streams_cluster.transport.handshake import Reason, Refused
from durable_streams_cluster.transport.peers import Identity, Kind, Lane
from tests.cluster.transport.fake_peer import dial, greeting, read_frame
from tests.cluster.transport.harness import Node, connected, run, started

WIPED = Refused(Reason.INCARNATION, "it was wiped")
STRANGERS = {
    "cluster": Identity("c2", NodeId("n2"), 1),
    "self_connection": Identity("c1", NodeId("n1"), 1),
    "malformed": Identity("c1", NodeId("n2"), -1),
    "instance_id": Identity("c1", NodeId("n2"), 2),
}


@pytest.mark.parametrize("reason", [*STRANGERS, "target"])
def test_strangers_get_no_word_in(reason: str) -> None:
    identity = STRANGERS.get(reason, Identity("c1", NodeId("n2"), 1))
    target = NodeId("n3" if reason == "target" else "n1")

    async def main() -> None:
        one, two = Node("n1", "n2"), Node("n2", "n1")
        async with connected(one, two):
            for lane in Lane:
                for more in (b"", frame(PAYLOAD, b"let me in")):
                    reader, writer = await dial(one.address, greeting(identity, target, lane), more)
                    kind, why = await read_frame(reader)
                    assert (kind, why.decode().partition(": ")[0]) == (REFUSED, reason)
                    assert await reader.read() == b""
                    writer.close()
            assert two.send(one, b"fine")
            await one.until(lambda: len(one.received[two.id]) == 1)
            assert one.received == {two.id: [b"fine"]}
            assert f'peer_rejected_total{{reason="{reason}"}} 4.0' in one.metrics.render().decode()

    run(main())


@pytest.mark.parametrize(
    ("other", "error"),
    [
        (Node("n2", "n1", cluster="c2"), "rejected: cluster: this node belongs to cluster c2"),
        (Node("n3", "n1"), "rejected: target: this node is n3"),
        (Node("n2", "n1", accept=lambda identity: WIPED), "rejected: instance_id: it was wiped"),
    ],
    ids=["cluster", "target", "instance_id"],
)
def test_a_dialer_that_is_refused_says_so_once_and_tries_on(
    other: Node, error: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        one = Node("n1", "n2")
        async with started(one), started(other):
            caplog.clear()
            one.peers.readdress(NodeId("n2"), other.address)
            await one.until(lambda: one.error("n2") == one.error("n2", Lane.BULK) == error)
            tries = len(one.pauses) + 16
            await one.until(lambda: len(one.pauses) >= tries)
            assert 2.5 <= one.pauses[-1] <= 5.0
            assert one.connected == one.lost == []
            assert not one.peers.send(NodeId("n2"), b"x", Kind.RAFT)

    with caplog.at_level(logging.WARNING):
        run(main())
    logged = [(record.getMessage(), getattr(record, "fields", {})) for record in caplog.records]
    assert sum(fields.get("error") == error for _, fields in logged) == 2, "expected one warning per lane"
    assert [fields["host"] for message, fields in logged if message == "rejected peer handshake"] == ["127.0.0.1"]


def test_a_dialer_believes_no_other_incarnation_either() -> None:
    async def main() -> None:
        one, two = Node("n1", "n2", incarnation=1), Node("n2", "n1", incarnation=1)
        async with connected(one, two):
            port = two.peers.port
            await two.peers.stop()
            async with started(Node("n2", "n1", incarnation=2, port=port)):
                await one.until(lambda: one.error("n2").startswith("instance_id: n2 had instance ID 1, but now has 2"))
                assert not any(lane.connected for lane in one.peers.status()[two.id].values())

    run(main())


def test_the_newest_stream_of_a_peer_is_the_one() -> None:
    identity = Identity("c1", NodeId("n2"), 1)

    async def main() -> None:
        one = Node("n1", "n2")
        async with started(one):
            old, old_writer = await dial(one.address, greeting(identity, one.id), frame(PAYLOAD, b"1"))
            assert (await read_frame(old))[0] == HELLO
            await one.until(lambda: one.received[identity.node] == [b"1"])
            new, new_writer = await dial(one.address, greeting(identity, one.id))
            assert (await read_frame(new))[0] == HELLO
            old_writer.write(frame(PAYLOAD, b"late"))
            with contextlib.suppress(ConnectionResetError):
                assert await old.read() == b"", "the old connection must be closed"
            new_writer.write(frame(PAYLOAD, b"2"))
            await one.until(lambda: one.received[identity.node] == [b"1", b"2"])
            for writer in (old_writer, new_writer):
                writer.close()

    run(main())


def test_whoever_has_forgotten_is_refused_at_both_ends_and_told() -> None:
    """Node n1 must neither receive from nor send to the stale n2, and n2 must learn the reason."""
    begun = Begun(1, Term(3), EntryId(Term(3), Index(5)))

    def accept(identity: Identity) -> Refused | None:
        return Refused(Reason.IMAGE, "rolled back") if identity.begun == begun else None

    async def main() -> None:
        one, two = Node("n1", accept=accept), Node("n2")
        async with started(one, two):
            one.belong(two)
            two.peers.belong(Identity("c1", two.id, 1, str(two.address), begun), {one.id: one.address})
            await two.until(lambda: (one.id, "rolled back") in two.told_old)
            await one.until(lambda: one.error("n2") == "stale_data_dir: rolled back")
            assert not two.send(one, b"a vote")
            assert not one.send(two, b"an entry")
            assert one.told_old == []
            assert 'peer_rejected_total{reason="stale_data_dir"}' in one.metrics.render().decode()

    run(main())


@pytest.mark.parametrize("reason", [each for each in Reason if each is not Reason.IMAGE])
def test_no_other_refusal_says_that_it_has_forgotten(reason: Reason) -> None:
    async def main() -> None:
        one, two = Node("n1", accept=lambda _: Refused(reason, "no")), Node("n2", "n1")
        async with started(one, two):
            await two.until(lambda: two.error("n1") == f"rejected: {reason.value}: no")
            assert two.told_old == []
            assert set(two.told_removed) == ({one.id} if reason is Reason.REMOVED else set())


def test_who_was_removed_while_it_was_connected_is_told_so() -> None:
    async def main() -> None:
        gone: set[NodeId] = set()
        one = Node(
            "n1", "n2", accept=lambda identity: Refused(Reason.REMOVED, "removed") if identity.node in gone else None
        )
        two = Node("n2", "n1")
        async with connected(one, two):
            assert two.told_removed == []
            gone.add(two.id)
            one.peers.set_members({})
            two.send(one, b"it does not know yet")
            await two.until(lambda: two.told_removed != [])
            assert set(two.told_removed) == {one.id}
            assert one.told_removed == []

    run(main())
