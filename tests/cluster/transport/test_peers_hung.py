"""Tests for detecting a peer that is paused with SIGSTOP, and for reconnecting when it resumes."""

import signal

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import PeerLimits
from durable_streams_cluster.transport.send_queue import Lane
from tests.cluster.transport.harness import Node, peer_process, started

pytestmark = [pytest.mark.integration, pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)]

# Short timeouts keep the test fast. Its correctness does not depend on them.
SHORT_TIMEOUTS = {
    "keepalive_s": 0.2,
    "keepalive_timeout_s": 0.3,
    "progress_interval_s": 0.05,
    "handshake_timeout_s": 0.5,
}


async def test_detects_paused_peer_and_reconnects() -> None:
    peer = NodeId("n2")
    one = Node("n1", "n2", limits=PeerLimits(**SHORT_TIMEOUTS))
    async with started(one):
        with peer_process(one.address, SHORT_TIMEOUTS) as (child, address):
            one.transport.update_address(peer, address)
            await one.until(lambda: len(one.connected) == len(Lane))
            child.send_signal(signal.SIGSTOP)
            await one.until(lambda: not any(lane.is_connected for lane in one.dialers(peer).values()))
            assert "n2" in one.lost
            assert not one.transport.send(peer, b"x", Lane.RAFT)
            await one.until(lambda: one.error("n2") == one.error("n2", Lane.BULK) == "handshake timed out after 0.5 s")
            one.connected.clear()
            child.send_signal(signal.SIGCONT)
            await one.until(lambda: len(one.connected) == len(Lane))
            assert one.transport.send(peer, b"x", Lane.RAFT)
