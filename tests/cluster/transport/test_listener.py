"""Tests for the limits on unauthenticated connections to the peer listener."""

import asyncio
from unittest.mock import Mock

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import PeerLimits
from durable_streams_cluster.transport import listener as listener_module
from durable_streams_cluster.transport.connection import HELLO, PAYLOAD, Connection, encode_frame
from durable_streams_cluster.transport.handshake import PeerIdentity
from durable_streams_cluster.transport.listener import LOG_WINDOW_S, MAX_LOGGED_REJECTIONS, PeerListener
from durable_streams_cluster.transport.send_queue import Lane
from durable_streams_cluster.transport.transfers import TransferTracker
from tests.cluster.transport.fake_peer import dial, hello_frame, read_frame
from tests.cluster.transport.harness import UNREACHABLE, FirstInstanceOnly, Node, RejectingRpcHandler, started

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)

PEER = PeerIdentity("c1", NodeId("n2"), 1)


async def test_full_listener_evicts_only_connections_without_handshake(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: idle connections could take every slot, so that no peer could connect."""
    monkeypatch.setattr(listener_module, "PEER_CONNECTIONS", len(Lane))
    # Disable the timeouts, so that only eviction closes a connection.
    monkeypatch.setattr(listener_module, "FIRST_FRAME_TIMEOUT_S", 3600)
    monkeypatch.setattr(Connection, "_schedule_keepalive", Mock())
    one = Node("n1", "n2")
    async with started(one):
        idle = [await dial(one.address) for _ in Lane]
        established = []
        for lane, (victim, _) in zip(Lane, idle, strict=True):
            established.append(await dial(one.address, hello_frame(PEER, one.id, lane)))
            assert (await read_frame(established[-1][0]))[0] == HELLO
            assert await victim.read() == b""
        excess = await dial(one.address)
        assert await excess[0].read() == b""
        for _, writer in established:
            writer.write(encode_frame(PAYLOAD, b"data"))
        await one.until(lambda: len(one.received[PEER.node]) == len(Lane))
        for _, writer in (*idle, *established, excess):
            writer.close()


@pytest.mark.loop("virtual")
async def test_counts_every_rejection_but_limits_log_rate(caplog: pytest.LogCaptureFixture) -> None:
    hosts = [f"10.0.0.{number}" for number in range(3 * MAX_LOGGED_REJECTIONS)]
    listener = PeerListener(
        PeerIdentity("c1", NodeId("n1"), 1),
        UNREACHABLE,
        accept=FirstInstanceOnly(),
        on_payload=Mock(),
        on_handshake=Mock(),
        rpc=RejectingRpcHandler(),
        limits=PeerLimits(),
        transfers=TransferTracker(1),
        certificates=None,
    )
    for windows in (1, 2):
        for host in hosts:
            assert not listener.handle_handshake(Mock(host=host), b"")
        assert listener.rejected.total() == windows * len(hosts)
        assert caplog.messages.count("rejected peer handshake") == windows * MAX_LOGGED_REJECTIONS
        await asyncio.sleep(LOG_WINDOW_S + 1)
