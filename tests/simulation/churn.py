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
    from tests.simulation.world import World

__all__ = ["FAULTS"]

MIN_NODES, MAX_NODES = 3, 6
"""Limits of the cluster size. The maximum is reached only while a node is being replaced."""
REQUEST_TIMEOUT_S = 10.0
"""Timeout of an operator's membership request."""


async def request_conf_change(world: "World", request: MembershipRequest) -> bool:
    """Send a membership change to a random node, as an operator would. Return whether it was confirmed."""
    process = world.faults.random.choice(world.nodes).serving
    if process is None:
        return False

    async def change(process: NodeProcess) -> MemberChangeResponse:
        return await process.endpoint.change_membership(request, "", forwarded=False)

    with contextlib.suppress(BrokenConnection, TimeoutError, ClusterError):
        reply = await asyncio.wait_for(process.request(lambda: change(process), 0.001, 0.001), REQUEST_TIMEOUT_S)
        world.log_event("operator", f"{request}: {reply.result} {reply.message}")
        return bool(reply.result == MemberChangeResponse.DONE)
    return False


def add_node(faults: FaultInjector) -> Node:
    """Start a node with a new name that joins through a random subset of the existing nodes."""
    world = faults.world
    contacts = faults.random.sample(world.nodes, faults.random.randint(1, len(world.nodes)))
    node = world.add_node([contact.address for contact in contacts])
    world.start(node)
    return node


@fault(6)
async def cluster_resize(faults: FaultInjector) -> None:
    """Add an empty node, or remove a member (possibly the leader) and stop it shortly afterwards."""
    world, random, can_grow = faults.world, faults.random, len(faults.world.nodes) < MAX_NODES - 1
    if can_grow and random.random() < (0.5 if len(world.nodes) > MIN_NODES else 1.0):
        world.coverage["node added"] += 1
        add_node(faults)
        return
    node = faults.pick_node()
    if not world.can_lose(node):
        return  # An operator would first check that the other members are healthy.
    world.leaving.add(node.name)
    for _ in range(4):
        if node in world.nodes and len(world.nodes) > MIN_NODES and await request_conf_change(world, Remove(node.name)):
            world.coverage["node removed"] += 1
            faults.schedule_undo(random.uniform(0.0, 2.0), lambda: world.retire(node))
            return
        await asyncio.sleep(random.uniform(0.2, 1.0))


@fault(3)
async def replace_node(faults: FaultInjector) -> None:
    """Destroy a node permanently, add a new one, and remove the old one from the membership."""
    world, node = faults.world, faults.pick_node()
    if len(world.nodes) >= MAX_NODES or not world.can_lose(node):
        return
    crash_and_wipe(faults, node)
    add_node(faults)
    for _ in range(10):
        await asyncio.sleep(faults.random.uniform(0.2, 1.5))
        if node not in world.nodes or node.process is not None:
            return  # Another fault has retired or restarted the node.
        if await request_conf_change(world, Remove(node.name)):
            world.coverage["node replaced"] += 1
            world.retire(node)
            return


def crash_and_wipe(faults: FaultInjector, node: Node) -> None:
    """Crash the node and erase its data directory."""
    faults.world.crash(node, power_loss=faults.random.random() < 0.5)
    faults.world.log_event(node.name, "disk wiped")
    node.wipe()


@fault(3)
async def wiped_disk(faults: FaultInjector) -> None:
    """Restart a node with an empty data directory."""
    node = faults.pick_node()
    if faults.world.can_lose(node):
        crash_and_wipe(faults, node)
        await faults.undo_after(faults.random.uniform(0.05, 2.0), lambda: faults.world.start(node))


@fault(3)
async def corrupt_disk(faults: FaultInjector) -> None:
    """Restart a node with one stored value corrupted."""
    world, node = faults.world, faults.pick_node()
    if not world.can_lose(node):
        return
    world.crash(node, power_loss=faults.random.random() < 0.5)
    if node.identity is not None and node.identity.bootstrapped and node.disk.corrupt():
        world.log_event(node.name, f"disk corrupted: {node.disk.corrupt_keys}")
    await faults.undo_after(faults.random.uniform(0.05, 1.0), lambda: world.start(node))


@fault(1)
async def new_address(faults: FaultInjector) -> None:
    """Restart a node on a new peer address. Only one node moves at a time, so that it can announce the change."""
    world, node = faults.world, faults.pick_node()
    if world.moving or not all(other.identity is not None and other.identity.bootstrapped for other in world.nodes):
        return
    world.moving = True
    world.crash(node)
    address = parse_address(node.address)
    node.address = str(Address(address.host, address.port + 1))
    await faults.undo_after(faults.random.uniform(0.05, 1.0), lambda: world.start(node))
    await asyncio.sleep(10)
    world.moving = False


@fault(6)
async def broken_snapshot(faults: FaultInjector) -> None:
    """Force a snapshot transfer, then reset its connection or crash its sender or receiver."""
    world, random, node = faults.world, faults.random, faults.pick_node()
    log_compaction.RETAINED_LOG_BYTES = min(1_500, log_compaction.RETAINED_LOG_BYTES)  # Restored after the run.
    await asyncio.sleep(random.uniform(0.1, 1.0))
    if len(world.nodes) < MAX_NODES - 1:
        add_node(faults)
    elif world.can_lose(node):
        crash_and_wipe(faults, node)
        faults.schedule_undo(0.1, lambda: world.start(node))
    with contextlib.suppress(TimeoutError):
        link = await asyncio.wait_for(world.observer.next_chunk(), 10)
        await asyncio.sleep(random.choice((0.0, 0.01, 0.2)) * random.random())
        sender, receiver = (world.node_by_name(name) for name in link)
        world.coverage["snapshot interrupted"] += 1
        match random.randrange(3):
            case 0:
                world.network.reset(link)
            case 1:
                _crash_and_restart(faults, sender)
            case _:
                _crash_and_restart(faults, receiver)


def _crash_and_restart(faults: FaultInjector, node: Node) -> None:
    world = faults.world
    world.crash(node, power_loss=faults.random.random() < 0.5)
    faults.schedule_undo(faults.random.uniform(0.02, 1.0), lambda: world.start(node))
