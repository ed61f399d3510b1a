"""Tests that an inbound connection from a restarted peer lets this node reconnect to it quickly."""

import asyncio
import socket

import pytest

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.transport import connection
from durable_streams_cluster.transport.handshake import PeerIdentity
from durable_streams_cluster.transport.send_queue import Lane
from tests.cluster.transport.harness import Node, started

pytestmark = pytest.mark.loop("uvloop", timeout_s=40, tasks_end_within_s=20)

N2 = NodeId("n2")
STALE_IP = "127.0.0.2"
"""An address at which no node listens."""
STALE_NAME = "n2.test"


@pytest.fixture
def stale_dns(monkeypatch: pytest.MonkeyPatch) -> None:
    """Resolve ``STALE_NAME`` to ``STALE_IP``."""
    connect = connection.connect

    async def resolve_and_connect(address: Address, timeout_s: float) -> socket.socket:
        return await connect(Address(STALE_IP, address.port) if address.host == STALE_NAME else address, timeout_s)

    monkeypatch.setattr(connection, "connect", resolve_and_connect)


async def test_redials_restarted_peer_immediately() -> None:
    """In a rolling restart the peer may become the leader at once, and cannot commit until this node can reply."""
    one = Node("n1", "n2")
    stopped = Node("n2")
    one.backoff_expires = False
    async with started(one):
        async with started(stopped):
            address = stopped.address
        await one.until(lambda: len(one.backoffs) == len(Lane))
        one.transport.update_address(N2, address)
        await one.until(lambda: len(one.backoffs) == 2 * len(Lane))
        two = Node("n2", cluster="", port=address.port)
        async with started(two):
            two.join_cluster(one)
            await one.until(lambda: one.is_connected(two))


async def test_keeps_backoff_for_peer_that_closes_connections() -> None:
    """Otherwise two nodes that close each other's connections would redial in a busy loop."""
    one = Node("n1", "n2")
    one.backoff_expires = False
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as server, started(one):
        await one.until(lambda: len(one.backoffs) == len(Lane))
        address = Address("127.0.0.1", server.sockets[0].getsockname()[1])
        one.transport.update_address(N2, address)
        await one.until(lambda: len(one.backoffs) == 2 * len(Lane))
        before = asyncio.all_tasks()
        one.transport.add_discovered_peer(PeerIdentity("c1", N2, 1, str(address)))
        assert asyncio.all_tasks() == before


@pytest.mark.usefixtures("stale_dns")
async def test_dials_source_ip_of_peer_whose_name_is_stale() -> None:
    """Regression: a restarted pod had no leader until its old IP address had expired from the DNS cache."""
    one = Node("n1")
    two = Node("n2", cluster="")
    one.backoff_expires = False
    async with started(one, two):
        address = Address(STALE_NAME, two.address.port)
        one.transport.set_members({N2: address})
        await one.until(lambda: len(one.backoffs) == len(Lane))
        two.transport.join_cluster(PeerIdentity("c1", N2, 1, str(address)), {one.id: one.address})
        await one.until(lambda: one.transport.is_connected(N2))
        assert one.send(two, b"heartbeat")
        await two.until(lambda: two.received[one.id] == [b"heartbeat"])
        assert (one.transport.addresses, one.moved) == ({N2: address}, [])


@pytest.mark.usefixtures("stale_dns")
@pytest.mark.parametrize(
    ("host", "error"),
    [
        pytest.param(STALE_IP, "unreachable: Connection refused", id="an IP address has no fallback"),
        pytest.param(STALE_NAME, "rejected: target: this node is n3", id="another node is at the source IP address"),
    ],
)
async def test_source_ip_neither_overrides_configured_ip_nor_bypasses_handshake(host: str, error: str) -> None:
    one = Node("n1")
    two = Node("n2", cluster="")
    three = Node("n3")
    async with started(one, two, three):
        address = Address(host, three.address.port)
        two.transport.join_cluster(PeerIdentity("c1", N2, 1, str(address)), {one.id: one.address})
        await two.until(lambda: two.is_connected(one))
        one.backoffs.clear()
        await one.until(lambda: len(one.backoffs) > 4 * len(Lane) and one.error("n2") == error)
        assert one.connected == []
