"""Tests for progress reports and keepalives during slow transfers."""

import asyncio
import socket
from unittest.mock import Mock

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import MIB, PeerLimits
from durable_streams_cluster.transport.connection import HELLO, PAYLOAD, PROGRESS, Connection, encode_frame
from durable_streams_cluster.transport.handshake import PeerIdentity
from durable_streams_cluster.transport.send_queue import Lane
from durable_streams_cluster.transport.transfers import TransferTracker
from tests.cluster.transport.fake_peer import dial, fake_peer, hello_frame, read_frame
from tests.cluster.transport.harness import TIMEOUT_S, Node, started

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)

N2 = NodeId("n2")
LIMITS = PeerLimits(progress_interval_s=0.001, keepalive_s=2.9, keepalive_timeout_s=0.1)


async def test_receiver_reports_progress_of_incomplete_frame() -> None:
    """Regression: the sender's ping waited behind the frame, so it received nothing and closed the connection."""
    one = Node("n1", "n2", limits=LIMITS)
    async with started(one):
        reader, writer = await dial(one.address, hello_frame(PeerIdentity("c1", N2, 1), one.id, Lane.BULK))
        assert (await read_frame(reader))[0] == HELLO
        writer.write(encode_frame(PAYLOAD, bytes(MIB))[:10])

        async def trickle() -> None:
            while True:
                writer.write(b"x")
                await asyncio.sleep(LIMITS.progress_interval_s)

        sender = asyncio.create_task(trickle())
        while (await read_frame(reader))[0] != PROGRESS:
            pass
        assert one.transport.transferring_peers() == (N2,)
        sender.cancel()
        writer.close()


async def test_sender_records_progress_report() -> None:
    one = Node("n1", "n2", limits=LIMITS)
    async with fake_peer() as peer, started(one), asyncio.timeout(TIMEOUT_S):
        one.transport.update_address(N2, peer.address)
        await one.until(lambda: len(one.connected) == len(Lane))
        assert not one.transport.transferring_peers()
        await peer.write(Lane.BULK, encode_frame(PROGRESS))
        while N2 not in one.transport.transferring_peers():  # noqa: ASYNC110
            await asyncio.sleep(0)


@pytest.mark.loop("virtual", timeout_s=40, tasks_end_within_s=20)
async def test_silent_lane_stays_open_only_while_another_makes_progress() -> None:
    limits = PeerLimits()
    transfers = TransferTracker(limits.keepalive_s)

    class IdleLane(Connection):
        def is_network_busy(self) -> bool:
            return N2 in transfers.active_peers()

    connection = IdleLane(limits)
    connection.connection_made(Mock(spec=asyncio.Transport, get_extra_info=lambda _: Mock(spec=socket.socket)))
    for _ in range(100):
        await asyncio.sleep(limits.progress_interval_s)
        transfers.record_progress(N2)
    assert not connection.closed.done()
    reason = await asyncio.wait_for(connection.closed, limits.keepalive_s + limits.keepalive_timeout_s)
    assert reason.startswith("keepalive timeout")
