"""Faults that change the membership, move nodes, wipe or corrupt disks, and interrupt snapshots."""

import asyncio
import contextlib
from typing import TYPE_CHECKING

from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.config.schema import Address, parse_address
from durable_streams_cluster.raft import Remove
from durable_streams_cluster.replica import log_compaction
from durable_streams_cluster.transport.rpc_codec import MembershipRequest
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse
from tests.simulation.faults import FAULTS, FaultInjector, fault
from tests.simulation.node import BrokenConnection, Node, NodeProcess

if TYPE_CHECKING:
    from tests.simulation.cluster import Cluster

__all__ = ["FAULTS"]

MIN_NODES = 3
MAX_NODES = 6
"""Limits of the cluster size. The maximum is reached only while a node is being replaced."""
REQUEST_TIMEOUT_S = 10.0
"""Timeout of an operator's membership request."""


async def request_conf_change(cluster: Cluster, request: MembershipRequest) -> bool:
    """Send a membership change to a random node, as an operator would. Return whether it was confirmed."""
    process = cluster.faults.random.choice(cluster.nodes).serving
    if process is None:
        return False

    async def change(process: NodeProcess) -> MemberChangeResponse:
        return await process.endpoint.change_membership(request, "", forwarded=False)

    with contextlib.suppress(BrokenConnection, TimeoutError, ClusterError):
        reply = await asyncio.wait_for(process.request(lambda: change(process), 0.001, 0.001), REQUEST_TIMEOUT_S)
        cluster.log_event("operator", f"{request}: {reply.result} {reply.message}")
        return bool(reply.result == MemberChangeResponse.DONE)
    return False


def add_node(faults: FaultInjector) -> Node:
    """Start a node with a new name that joins through a random subset of the existing nodes."""
    cluster = faults.cluster
    contacts = faults.random.sample(cluster.nodes, faults.random.randint(1, len(cluster.nodes)))
    node = cluster.add_node([contact.address for contact in contacts])
    cluster.start(node)
    return node


@fault(6)
async def cluster_resize(faults: FaultInjector) -> None:
    """Add an empty node, or remove a member (possibly the leader) and stop it shortly afterwards."""
    cluster = faults.cluster
    random = faults.random
    can_grow = len(faults.cluster.nodes) < MAX_NODES - 1
    if can_grow and random.random() < (0.5 if len(cluster.nodes) > MIN_NODES else 1.0):
        cluster.coverage["node added"] += 1
        add_node(faults)
        return
    node = faults.pick_node()
    if not cluster.can_lose(node):
        return  # An operator would first check that the other members are healthy.
    cluster.leaving.add(node.name)
    for _ in range(4):
        if (
            node in cluster.nodes
            and len(cluster.nodes) > MIN_NODES
            and await request_conf_change(cluster, Remove(node.name))
        ):
            cluster.coverage["node removed"] += 1
            faults.schedule_undo(random.uniform(0.0, 2.0), lambda: cluster.retire(node))
            return
        await asyncio.sleep(random.uniform(0.2, 1.0))


@fault(3)
async def replace_node(faults: FaultInjector) -> None:
    """Destroy a node permanently, add a new one, and remove the old one from the membership."""
    cluster = faults.cluster
    node = faults.pick_node()
    if len(cluster.nodes) >= MAX_NODES or not cluster.can_lose(node):
        return
    crash_and_wipe(faults, node)
    add_node(faults)
    for _ in range(10):
        await asyncio.sleep(faults.random.uniform(0.2, 1.5))
        if node not in cluster.nodes or node.process is not None:
            return  # Another fault has retired or restarted the node.
        if await request_conf_change(cluster, Remove(node.name)):
            cluster.coverage["node replaced"] += 1
            cluster.retire(node)
            return


def crash_and_wipe(faults: FaultInjector, node: Node) -> None:
    """Crash the node and erase its data directory."""
    faults.cluster.crash(node, power_loss=faults.random.random() < 0.5)
    faults.cluster.log_event(node.name, "disk wiped")
    node.wipe()


@fault(3)
async def wiped_disk(faults: FaultInjector) -> None:
    """Restart a node with an empty data directory."""
    node = faults.pick_node()
    if faults.cluster.can_lose(node):
        crash_and_wipe(faults, node)
        await faults.undo_after(faults.random.uniform(0.05, 2.0), lambda: faults.cluster.start(node))


@fault(3)
async def corrupt_disk(faults: FaultInjector) -> None:
    """Restart a node with one stored value corrupted."""
    cluster = faults.cluster
    node = faults.pick_node()
    if not cluster.can_lose(node):
        return
    cluster.crash(node, power_loss=faults.random.random() < 0.5)
    if node.identity is not None and node.identity.bootstrapped and node.disk.corrupt():
        cluster.log_event(node.name, f"disk corrupted: {node.disk.corrupt_keys}")
    await faults.undo_after(faults.random.uniform(0.05, 1.0), lambda: cluster.start(node))


@fault(1)
async def new_address(faults: FaultInjector) -> None:
    """Restart a node on a new peer address. Only one node moves at a time, so that it can announce the change."""
    cluster = faults.cluster
    node = faults.pick_node()
    if cluster.moving or not all(other.identity is not None and other.identity.bootstrapped for other in cluster.nodes):
        return
    cluster.moving = True
    cluster.crash(node)
    address = parse_address(node.address)
    if len(cluster.world.clusters) > 1:  # A shard needs the flag if none of the peers that it knows has stayed.
        node.moved_from = [*node.moved_from, node.address]
    node.address = str(Address(address.host, address.port + 1))
    await faults.undo_after(faults.random.uniform(0.05, 1.0), lambda: cluster.start(node))
    await asyncio.sleep(10)
    cluster.moving = False


@fault(6)
async def broken_snapshot(faults: FaultInjector) -> None:
    """Force a snapshot transfer, then reset its connection or crash its sender or receiver."""
    cluster = faults.cluster
    random = faults.random
    node = faults.pick_node()
    log_compaction.RETAINED_LOG_BYTES = min(1_500, log_compaction.RETAINED_LOG_BYTES)  # Restored after the run.
    await asyncio.sleep(random.uniform(0.1, 1.0))
    if len(cluster.nodes) < MAX_NODES - 1:
        add_node(faults)
    elif cluster.can_lose(node):
        crash_and_wipe(faults, node)
        faults.schedule_undo(0.1, lambda: cluster.start(node))
    with contextlib.suppress(TimeoutError):
        link = await asyncio.wait_for(cluster.observer.next_chunk(), 10)
        await asyncio.sleep(random.choice((0.0, 0.01, 0.2)) * random.random())
        sender, receiver = (cluster.node_by_name(name) for name in link)
        cluster.coverage["snapshot interrupted"] += 1
        match random.randrange(3):
            case 0:
                cluster.network.reset(link)
            case 1:
                _crash_and_restart(faults, sender)
            case _:
                _crash_and_restart(faults, receiver)


def _crash_and_restart(faults: FaultInjector, node: Node) -> None:
    cluster = faults.cluster
    cluster.crash(node, power_loss=faults.random.random() < 0.5)
    faults.schedule_undo(faults.random.uniform(0.02, 1.0), lambda: cluster.start(node))
