"""Copies of data directories that start at other addresses, as in a rehearsal or on a staging machine."""

import asyncio
from collections.abc import Collection
from copy import copy
from random import Random
from unittest.mock import Mock

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.config.schema import Address, parse_address
from tests.simulation.cluster import Cluster
from tests.simulation.faults import FaultInjector
from tests.simulation.network import SimTransport
from tests.simulation.node import Node, NodeProcess
from tests.simulation.sharding.deployment import Deployment
from tests.simulation.world import World

PORT_OFFSET = 1000
RUN_S = 2.0
BUCKET_RUN_S = 8.0
"""Long enough for a copy to elect a leader, and to retire and delete objects."""


class CopiedCluster(Cluster):
    """A group of copies. The observer cannot check it, because it has not seen the history of the disks."""

    def __init__(self, world: World, random: Random) -> None:
        super().__init__(world, random, 0)
        self.observer = Mock()
        self.faults = FaultInjector(self, random)
        self.faults.stop()
        self.exits: list[str] = []
        """The errors with which processes have exited."""

    def node_failed(self, process: NodeProcess, error: BaseException) -> None:
        self.exits.append(str(error))
        self.loop.call_soon(self.crash, process.node, context=self.world.external_context)


def copy_nodes(original: World, nodes: Collection[Node], random: Random) -> World:
    """Return a world with copies of ``nodes``, which have only each other as seeds and are not started.

    It has its own network. Dialing any address that its configuration lacks is a violation in ``original``.
    """
    world: World
    if isinstance(original, Deployment):
        world = Deployment(original.seed, original.loop, random, [0] * len(original.clusters))
        world.clusters.clear()
        world.directory_caches.update({key: copy(cache) for key, cache in original.directory_caches.items()})
    else:
        world = World(original.seed, original.loop, random, slow_replication=False, traces=False)
    for source in original.clusters:
        cluster = CopiedCluster(world, random)
        for node in source.nodes:
            if node in nodes:
                _copy_node(node, cluster, random)
        for node in cluster.nodes:
            node.initial = {peer.name: peer.address for peer in cluster.nodes}
    world.heal_network()
    if original.object_store is not None:
        world.attach_bucket(original.object_store, is_copy=True)
        world.pack_after_s = original.pack_after_s
    configured = {node.address for node in world.nodes}
    find_listener = world.network.find_listener

    def check_and_find(address: Address, source: NodeId) -> SimTransport | None:
        if str(address) not in configured:
            original.violations.append(f"the copy of {source} dialed {address}, which its configuration lacks")
        return find_listener(address, source)

    world.network.find_listener = check_and_find  # type: ignore[method-assign]
    return world


def _copy_node(source: Node, cluster: Cluster, random: Random) -> None:
    node = Node(cluster, source.name, Random(random.getrandbits(62)))
    address = parse_address(source.address)
    node.address = str(Address(address.host, address.port + PORT_OFFSET))
    node.identity = source.identity
    node.disk.batches = list(source.disk.batches)
    cluster.all_nodes.append(node)
    cluster.nodes.append(node)


async def run_copy(world: World, duration_s: float = RUN_S) -> None:
    """Start the nodes of a copy, and kill them after ``duration_s``."""
    for node in world.nodes:
        node.start()
    await asyncio.sleep(duration_s)
    for node in world.nodes:
        node.cluster.crash(node)


async def run_random_copy(original: World) -> None:
    """Run copies of some members of every group."""
    random = Random(f"copies {original.seed}")
    nodes = [
        node
        for cluster in original.clusters
        for node in random.sample(cluster.nodes, random.randint(1, len(cluster.nodes)))
    ]
    await run_copy(copy_nodes(original, nodes, random), RUN_S if original.object_store is None else BUCKET_RUN_S)
    original.coverage["data directories copied"] += 1
