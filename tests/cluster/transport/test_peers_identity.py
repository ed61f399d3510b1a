"""Tests that the transport rejects foreign, duplicate, wiped and stale peers, and replaced connections."""

import contextlib
import logging

import pytest

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import EntryId, StartupState
from durable_streams_cluster.transport.connection import HELLO, PAYLOAD, REJECTED, encode_frame
from durable_streams_cluster.transport.handshake import HandshakeError, PeerIdentity, RejectionReason
from durable_streams_cluster.transport.send_queue import Lane
from tests.cluster.transport.fake_peer import dial, hello_frame, read_frame
from tests.cluster.transport.harness import Node, connected, started

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)

WIPED = HandshakeError(RejectionReason.INSTANCE_ID, "it was wiped")
INVALID_PEERS = {
    "cluster": PeerIdentity("c2", NodeId("n2"), 1),
    "self_connection": PeerIdentity("c1", NodeId("n1"), 1),
    "malformed": PeerIdentity("c1", NodeId("n2"), -1),
    "instance_id": PeerIdentity("c1", NodeId("n2"), 2),
}


@pytest.mark.parametrize("reason", [*INVALID_PEERS, "target"])
async def test_rejects_payloads_from_invalid_peers(reason: str) -> None:
    identity = INVALID_PEERS.get(reason, PeerIdentity("c1", NodeId("n2"), 1))
    target = NodeId("n3" if reason == "target" else "n1")
    one = Node("n1", "n2")
    two = Node("n2", "n1")
    async with connected(one, two):
        for lane in Lane:
            for extra_frame in (b"", encode_frame(PAYLOAD, b"let me in")):
                reader, writer = await dial(one.address, hello_frame(identity, target, lane), extra_frame)
                kind, body = await read_frame(reader)
                assert (kind, body.decode().partition(": ")[0]) == (REJECTED, reason)
                assert await reader.read() == b""
                writer.close()
        assert two.send(one, b"fine")
        await one.until(lambda: len(one.received[two.id]) == 1)
        assert one.received == {two.id: [b"fine"]}
        assert f'peer_rejected_total{{reason="{reason}"}} {2 * len(Lane)}.0' in one.metrics.render().decode()


@pytest.mark.parametrize(
    ("other", "error"),
    [
        (Node("n2", "n1", cluster="c2"), "rejected: cluster: this node belongs to cluster c2"),
        (Node("n3", "n1"), "rejected: target: this node is n3"),
        (Node("n2", "n1", accept=lambda identity: WIPED), "rejected: instance_id: it was wiped"),
    ],
    ids=["cluster", "target", "instance_id"],
)
async def test_rejected_dialer_warns_once_and_keeps_retrying(
    other: Node, error: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    one = Node("n1", "n2")
    async with started(one), started(other):
        caplog.clear()
        one.transport.update_address(NodeId("n2"), other.address)
        await one.until(lambda: one.error("n2") == one.error("n2", Lane.BULK) == error)
        attempts = len(one.backoffs) + 10 * len(Lane)
        await one.until(lambda: len(one.backoffs) >= attempts)
        assert 2.5 <= one.backoffs[-1] <= 5.0
        assert one.connected == one.lost == []
        assert not one.transport.send(NodeId("n2"), b"x", Lane.RAFT)
    logged = [(record.getMessage(), getattr(record, "fields", {})) for record in caplog.records]
    assert sum(fields.get("error") == error for _, fields in logged) == len(Lane), "expected one warning per lane"
    assert [fields["host"] for message, fields in logged if message == "rejected peer handshake"] == ["127.0.0.1"]


async def test_dialer_rejects_changed_instance_id() -> None:
    one = Node("n1", "n2", instance_id=1)
    two = Node("n2", "n1", instance_id=1)
    async with connected(one, two):
        port = two.transport.port
        await two.transport.stop()
        async with started(Node("n2", "n1", instance_id=2, port=port)):
            await one.until(lambda: one.error("n2").startswith("instance_id: n2 had instance ID 1, but now has 2"))
            assert not any(lane.is_connected for lane in one.dialers(two.id).values())


async def test_new_connection_replaces_old_one() -> None:
    identity = PeerIdentity("c1", NodeId("n2"), 1)
    one = Node("n1", "n2")
    async with started(one):
        old, old_writer = await dial(one.address, hello_frame(identity, one.id), encode_frame(PAYLOAD, b"1"))
        assert (await read_frame(old))[0] == HELLO
        await one.until(lambda: one.received[identity.node] == [b"1"])
        new, new_writer = await dial(one.address, hello_frame(identity, one.id))
        assert (await read_frame(new))[0] == HELLO
        old_writer.write(encode_frame(PAYLOAD, b"late"))
        with contextlib.suppress(ConnectionResetError):
            assert await old.read() == b"", "the old connection must be closed"
        new_writer.write(encode_frame(PAYLOAD, b"2"))
        await one.until(lambda: one.received[identity.node] == [b"1", b"2"])
        for writer in (old_writer, new_writer):
            writer.close()


async def test_stale_peer_is_rejected_in_both_directions_and_notified() -> None:
    """Node n1 must neither receive from nor send to the stale n2, and n2 must learn the reason."""
    stale_state = StartupState(1, Term(3), EntryId(Term(3), Index(5)))

    def accept(identity: PeerIdentity) -> HandshakeError | None:
        return (
            HandshakeError(RejectionReason.STALE_DATA_DIR, "rolled back")
            if identity.startup_state == stale_state
            else None
        )

    one = Node("n1", accept=accept)
    two = Node("n2")
    async with started(one, two):
        one.join_cluster(two)
        two.transport.join_cluster(PeerIdentity("c1", two.id, 1, str(two.address), stale_state), {one.id: one.address})
        await two.until(lambda: (one.id, "rolled back") in two.stale_notices)
        await one.until(lambda: one.error("n2") == "stale_data_dir: rolled back")
        assert not two.send(one, b"a vote")
        assert not one.send(two, b"an entry")
        assert one.stale_notices == []
        assert 'peer_rejected_total{reason="stale_data_dir"}' in one.metrics.render().decode()


@pytest.mark.parametrize("reason", [r for r in RejectionReason if r is not RejectionReason.STALE_DATA_DIR])
async def test_other_rejections_do_not_report_stale_data_dir(reason: RejectionReason) -> None:
    one = Node("n1", accept=lambda _: HandshakeError(reason, "no"))
    two = Node("n2", "n1")
    async with started(one, two):
        await two.until(lambda: two.error("n1") == f"rejected: {reason.value}: no")
        assert two.stale_notices == []
        assert set(two.removal_notices) == ({one.id} if reason is RejectionReason.REMOVED else set())


async def test_notifies_peer_removed_while_connected() -> None:
    removed: set[NodeId] = set()
    one = Node(
        "n1",
        "n2",
        accept=lambda identity: (
            HandshakeError(RejectionReason.REMOVED, "removed") if identity.node in removed else None
        ),
    )
    two = Node("n2", "n1")
    async with connected(one, two):
        assert two.removal_notices == []
        removed.add(two.id)
        one.transport.set_members({})
        two.send(one, b"it does not know yet")
        await two.until(lambda: two.removal_notices != [])
        assert set(two.removal_notices) == {one.id}
        assert one.removal_notices == []
