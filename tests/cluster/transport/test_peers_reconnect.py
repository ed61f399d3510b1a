"""Tests that an inbound connection from a restarted peer cuts the reconnect backoff short."""

import asyncio

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.transport.handshake import PeerIdentity
from durable_streams_cluster.transport.peers import Lane
from tests.cluster.transport.harness import Node, run, started

N2 = NodeId("n2")


def test_redials_restarted_peer_immediately() -> None:
    """In a rolling restart the peer may become the leader at once, and cannot commit until this node can reply."""

    async def main() -> None:
        one, stopped = Node("n1", "n2"), Node("n2")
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

    run(main())


def test_keeps_backoff_for_peer_that_closes_connections() -> None:
    """Otherwise two nodes that close each other's connections would redial in a busy loop."""

    async def main() -> None:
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

    run(main())
