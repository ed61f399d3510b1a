"""Tests that an inbound connection from a restarted peer cuts the reconnect backoff short."""

import asyncio

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.transport.handshake import Identity
from durable_streams_cluster.transport.peers import Lane
from tests.cluster.transport.harness import Node, run, started

N2 = NodeId("n2")


def test_a_peer_that_is_back_is_dialed_at_once() -> None:
    """In a rolling restart the peer may become the leader at once, and cannot commit until this node can reply."""

    async def main() -> None:
        one, gone = Node("n1", "n2"), Node("n2")
        one.pauses_end = False
        async with started(one):
            async with started(gone):
                place = gone.address
            await one.until(lambda: len(one.pauses) == len(Lane))
            one.peers.readdress(N2, place)
            await one.until(lambda: len(one.pauses) == 2 * len(Lane))
            two = Node("n2", cluster="", port=place.port)
            async with started(two):
                two.belong(one)
                await one.until(lambda: one.is_connected(two))

    run(main())


def test_a_peer_that_is_reached_and_hangs_up_is_not_dialed_sooner() -> None:
    """Otherwise two nodes that close each other's connections would redial in a busy loop."""

    async def main() -> None:
        one = Node("n1", "n2")
        one.pauses_end = False
        async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as server, started(one):
            await one.until(lambda: len(one.pauses) == len(Lane))
            place = Address("127.0.0.1", server.sockets[0].getsockname()[1])
            one.peers.readdress(N2, place)
            await one.until(lambda: len(one.pauses) == 2 * len(Lane))
            before = asyncio.all_tasks()
            one.peers.found(Identity("c1", N2, 1, str(place)))
            assert asyncio.all_tasks() == before

    run(main())
