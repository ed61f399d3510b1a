"""Tests for the TCP peer transport, on loopback."""

import asyncio
import gc
import logging
import os
import random
import socket
from pathlib import Path

import pytest

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import KIB, MIB, PeerLimits
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.transport.handshake import HandshakeError, PeerIdentity, RejectionReason
from durable_streams_cluster.transport.send_queue import Lane
from tests.cluster.transport.fake_peer import FakePeer, fake_peer
from tests.cluster.transport.harness import Node, connected, started
from tests.support.server_process import wait_until_async

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)

SMALL_QUEUES = PeerLimits(raft_queue_bytes=4 * MIB, bulk_queue_bytes=4 * MIB)
SHORT_HANDSHAKE = PeerLimits(handshake_timeout_s=0.2)


def numbered(count: int, start: int = 0) -> list[bytes]:
    return [b"%d" % number for number in range(start, start + count)]


@pytest.mark.parametrize(
    (),
    [
        pytest.param(id=kind, marks=pytest.mark.loop(kind, timeout_s=40, tasks_end_within_s=20))
        for kind in ("asyncio", "uvloop")
    ],
)
async def test_delivers_in_order_on_both_lanes_in_both_directions() -> None:
    one = Node("n1", "n2", instance_id=11)
    two = Node("n2", "n1", instance_id=22)
    async with connected(one, two):
        for small, large in zip(numbered(2000), numbered(2000, 5000), strict=True):
            for node, other in ((one, two), (two, one)):
                assert node.send(other, small)
                assert node.send(other, large, Lane.BULK)
            if small.endswith(b"00"):
                await asyncio.sleep(0)
        for node, other in ((one, two), (two, one)):
            received = node.received[other.id]
            await node.until(lambda received=received: len(received) == 4000)  # type: ignore[misc]
            assert [payload for payload in received if int(payload) < 5000] == numbered(2000)
            assert [payload for payload in received if int(payload) >= 5000] == numbered(2000, 5000)
            assert node.sender_instances == {(other.id, other.identity.instance_id)}
            assert node.lost == []


async def test_heartbeat_does_not_wait_for_entries() -> None:
    one = Node("n1", "n2", limits=SMALL_QUEUES)
    async with fake_peer() as peer, started(one):
        one.transport.update_address(NodeId("n2"), peer.address)
        await one.until(lambda: len(one.connected) == len(Lane))
        while one.dialers(peer.id)[Lane.RAFT].queued_bytes < MIB:
            assert one.transport.send(peer.id, bytes(MIB), Lane.RAFT)
        assert one.transport.send(peer.id, b"beat", Lane.HEARTBEAT)
        assert await peer.read_payload(Lane.HEARTBEAT) == b"beat"


async def test_delivers_largest_payload_and_rejects_larger() -> None:
    limits = PeerLimits()
    one = Node("n1", "n2")
    two = Node("n2", "n1")
    async with connected(one, two):
        large = random.Random(1).randbytes(limits.bulk_payload_bytes)
        assert one.send(two, large, Lane.BULK)
        assert one.send(two, large[: limits.raft_payload_bytes], Lane.RAFT)
        await two.until(lambda: len(two.received[one.id]) == 2)
        assert sorted(two.received[one.id], key=len) == [large[: limits.raft_payload_bytes], large]
        for lane, size in ((Lane.BULK, len(large)), (Lane.RAFT, limits.raft_payload_bytes)):
            with pytest.raises(ValueError, match="exceeds the limit"):
                one.send(two, bytes(size + 1), lane)
        assert one.send(two, b"after")
        await two.until(lambda: b"after" in two.received[one.id])
        assert (one.lost, two.lost) == ([], [])


async def test_full_queue_drops_payloads_and_reports_loss_once() -> None:
    one = Node("n1", "n2", limits=SMALL_QUEUES)
    async with fake_peer() as peer, started(one):
        one.transport.update_address(NodeId("n2"), peer.address)
        await one.until(lambda: len(one.connected) == len(Lane))
        payload = bytes(100 * KIB)
        # The kernel's send buffer is bounded too.
        sent = 0
        while one.transport.send(peer.id, payload, Lane.BULK):
            sent += 1
            assert sent < 1000
            await asyncio.sleep(0)
        assert not any(one.transport.send(peer.id, b"x", Lane.BULK) for _ in range(50))
        assert one.lost == [], "on_lost must not be called from within send"
        await one.until(lambda: one.lost == ["n2"])
        status = one.dialers(peer.id)
        assert (status[Lane.BULK].dropped, status[Lane.RAFT].dropped) == (51, 0)
        assert status[Lane.BULK].queued_bytes <= SMALL_QUEUES.bulk_queue_bytes + len(payload)
        assert one.transport.send(peer.id, b"beat", Lane.RAFT), "the Raft lane must be unaffected"
        assert await peer.read_payload(Lane.RAFT) == b"beat"
        for _ in range(sent):
            assert await peer.read_payload(Lane.BULK) == payload
        assert one.lost == ["n2"]
        assert one.transport.send(peer.id, b"again", Lane.BULK)
        assert await peer.read_payload(Lane.BULK) == b"again"


async def test_reconnects_to_restarted_peer() -> None:
    one = Node("n1", "n2")
    two = Node("n2", "n1")
    async with connected(one, two):
        port = two.transport.port
        await two.transport.stop()
        await one.until(lambda: "n2" in one.lost and not any_connected(one, two))
        assert not one.send(two, b"dropped")
        attempts = len(one.backoffs) + 10
        await one.until(lambda: len(one.backoffs) >= attempts)
        one.connected.clear()
        two = Node("n2", "n1", port=port)
        async with started(two):
            two.dial(one)
            await one.until(lambda: len(one.connected) == len(Lane))
            assert one.error("n2") == ""
            assert one.send(two, b"back")
            await two.until(lambda: two.received[one.id] == [b"back"])


async def test_send_during_disconnect_does_not_raise() -> None:
    """The loop sees the close before the dialer's task does, and uvloop raises on a write in that window."""
    one = Node("n1", "n2")
    two = Node("n2", "n1")
    async with connected(one, two):
        stopping = asyncio.ensure_future(two.transport.stop())
        while any_connected(one, two):
            for lane in Lane:
                one.send(two, b"x", lane)
            await asyncio.sleep(0)
        assert not one.send(two, b"x")
        await one.until(lambda: "n2" in one.lost)
        await stopping


def any_connected(node: Node, other: Node) -> bool:
    return any(lane.is_connected for lane in node.dialers(other.id).values())


async def test_backoff_has_jitter_and_one_second_cap() -> None:
    one = Node("n1", "n2")
    async with started(one):
        await one.until(lambda: len(one.backoffs) >= 12 * len(Lane))
        assert one.error("n2").startswith("unreachable: ")
    assert max(one.backoffs) <= 1.0
    first = one.backoffs[:2]
    later = one.backoffs[-8:]
    assert all(0.025 <= pause <= 0.05 for pause in first)
    assert all(0.5 <= pause <= 1.0 for pause in later)
    assert len(set(later)) == len(later)


@pytest.mark.parametrize("grace_s", [0.0, 600.0])
async def test_warns_about_stopped_peer_only_after_grace_period(
    grace_s: float, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("durable_streams_cluster.transport.dialer.OUTAGE_GRACE_S", grace_s)
    caplog.set_level(logging.INFO)
    one = Node("n1", "n2")
    two = Node("n2", "n1")
    async with connected(one, two):
        caplog.clear()
        await two.transport.stop()
        await one.until(lambda: one.error("n2").startswith("unreachable: "))
    levels = {record.levelno for record in caplog.records if record.getMessage().endswith("; retrying")}
    assert levels == {logging.INFO if grace_s else logging.WARNING}


async def test_dials_updated_address() -> None:
    one = Node("n1", "n2")
    two = Node("n2", "n1")
    async with connected(one, two):
        moved = Node("n2", "n1")
        async with started(moved):
            one.connected.clear()
            one.dial(moved)
            one.transport.update_address(moved.id, moved.address)
            await one.until(lambda: len(one.connected) == len(Lane))
            assert one.send(moved, b"here")
            await moved.until(lambda: moved.received[one.id] == [b"here"])
            assert two.received[one.id] == []
    with pytest.raises(KeyError):
        one.transport.update_address(NodeId("n9"), moved.address)


async def test_retries_after_handshake_timeout() -> None:
    one = Node("n1", "n2", limits=SHORT_HANDSHAKE)
    # The kernel accepts connections, but no process reads from them.
    with socket.create_server(("127.0.0.1", 0)) as silent:
        async with started(one):
            one.transport.update_address(NodeId("n2"), Address("127.0.0.1", silent.getsockname()[1]))
            await one.until(lambda: one.error("n2") == one.error("n2", Lane.BULK) == "handshake timed out after 0.2 s")
            assert not one.transport.send(NodeId("n2"), b"x", Lane.RAFT)
            attempts = len(one.backoffs) + 4
            await one.until(lambda: len(one.backoffs) >= attempts)


async def test_retries_when_listener_speaks_another_protocol() -> None:
    def reply_with_http(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
        writer.close()

    one = Node("n1", "n2", limits=SHORT_HANDSHAKE)
    async with await asyncio.start_server(reply_with_http, "127.0.0.1", 0) as server, started(one):
        one.transport.update_address(NodeId("n2"), Address("127.0.0.1", server.sockets[0].getsockname()[1]))
        await one.until(lambda: len(one.backoffs) >= 10)
        assert one.error("n2")
        assert one.connected == []


async def test_rejects_handshake_without_identity() -> None:
    one = Node("n1", "n2", limits=SHORT_HANDSHAKE)
    async with fake_peer(FakePeer(hello=b"")) as peer, started(one):
        one.transport.update_address(NodeId("n2"), peer.address)
        expected = "malformed: handshake cannot be decoded"
        await one.until(lambda: one.error("n2") == one.error("n2", Lane.BULK) == expected)
        assert one.connected == []


async def test_stop_during_sends_leaks_nothing() -> None:
    def count_sockets() -> int:
        count = 0
        for link in Path("/proc/self/fd").iterdir():
            try:
                count += os.readlink(link).startswith("socket:")
            except FileNotFoundError:
                continue
        return count

    before = 0
    loops = 6
    for _ in range(loops):
        one = Node("n1", "n2")
        two = Node("n2", "n1")
        async with connected(one, two):
            for _ in range(100):
                one.send(two, bytes(50 * KIB), Lane.BULK)
                two.send(one, bytes(5 * KIB))
            await two.until(lambda two=two, one=one: len(two.received[one.id]) > 0)  # type: ignore[misc]
            # Both connections are in the middle of a write now.
            port = one.transport.port
            one.dial(Node("n2"))
            await one.transport.stop()
            callback_counts = len(one.received[two.id]), len(one.lost), len(one.connected)
            assert not one.send(two, b"too late")
            for _ in range(20):
                await asyncio.sleep(0)
            assert callback_counts == (len(one.received[two.id]), len(one.lost), len(one.connected))
            with socket.create_server(("127.0.0.1", port)):
                pass
        del one, two
        gc.collect()
        await asyncio.sleep(0)
        before = before or count_sockets()
    # Other threads of this process, such as gRPC's, open sockets for a moment. A leaked socket stays open.
    await wait_until_async(lambda: count_sockets() <= before)


async def test_keeps_dialing_after_handler_exception(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.ERROR)
    validated: list[PeerIdentity] = []

    def accept(identity: PeerIdentity) -> HandshakeError | None:
        validated.append(identity)
        if len(validated) <= 2:
            raise RuntimeError("not yet")
        return None

    one = Node("n1", "n2", accept=accept)
    two = Node("n2", accept=lambda _: HandshakeError(RejectionReason.INSTANCE_ID, "not you"))
    async with started(two), started(one):
        one.transport.update_address(two.id, Address("localhost", two.transport.port))
        await one.until(lambda: one.error("n2").startswith("rejected: instance_id: not you"))
    one = Node("n1", "n2", accept=accept)
    two = Node("n2", "n1")
    async with started(two), started(one):
        one.dial(two)
        await one.until(lambda: one.is_connected(two))
    assert sum("not yet" in (record.exc_text or "") for record in caplog.records) == 2


@pytest.mark.parametrize("host", ["no-such-host.invalid", "x" * 64 + ".invalid"])
async def test_retries_unresolvable_host(host: str) -> None:
    one = Node("n1", "n2")
    async with started(one):
        one.transport.update_address(NodeId("n2"), Address(host, 4439))
        attempts = len(one.backoffs) + 6
        await one.until(lambda: len(one.backoffs) >= attempts)
        assert one.error("n2").startswith("unreachable: ")


async def test_listen_address_in_use_raises_config_error(capfd: pytest.CaptureFixture[str]) -> None:
    one = Node("n1", "n2")
    async with started(one):
        duplicate = Node("n1", "n2", port=one.transport.port)
        with pytest.raises(
            ConfigError, match=rf"peer: cannot listen on 127.0.0.1:{one.transport.port}: the address is"
        ):
            await duplicate.transport.start()
        await duplicate.transport.stop()
    assert capfd.readouterr().err == ""


async def test_unresolvable_listen_host_raises_config_error() -> None:
    one = Node("n1", "n2", host="no-such-host.invalid")
    with pytest.raises(ConfigError, match=r"peer: cannot listen on no-such-host\.invalid:0: "):
        await one.start()
    await one.transport.stop()


async def test_ignores_proxy_environment_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("http_proxy", "https_proxy", "grpc_proxy"):
        monkeypatch.setenv(name, "http://127.0.0.1:1")
    one = Node("n1", "n2")
    two = Node("n2", "n1")
    async with connected(one, two):
        assert one.send(two, b"direct")
        await two.until(lambda: two.received[one.id] == [b"direct"])


async def test_exports_peer_metrics() -> None:
    one = Node("n1", "n2")
    two = Node("n2", "n1")
    async with connected(one, two):
        one.send(two, b"12345", Lane.BULK)
        await two.until(lambda: len(two.received[one.id]) == 1)
        await one.until(lambda: 'peer_sent_bytes_total{lane="bulk",peer="n2"} 5.0' in one.metrics.render().decode())
        text = one.metrics.render().decode()
        assert 'peer_connected{lane="raft",peer="n2"} 1.0' in text
        assert 'peer_sent_payloads_total{lane="bulk",peer="n2"} 1.0' in text
        assert 'peer_received_bytes_total{peer="n1"} 5.0' in two.metrics.render().decode()
