"""Faults that change the membership, move nodes, wipe or corrupt disks, and interrupt snapshots."""

import asyncio
import contextlib
from typing import TYPE_CHECKING

from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.config.schema import Address, parse_address
from durable_streams_cluster.raft import Remove
from durable_streams_cluster.replica import log_compaction
from durable_streams_cluster.transport.rpc_codec import Asked
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse
from tests.simulation.faults import KINDS, Faults, fault
from tests.simulation.node import BrokenConnection, Life, Node

if TYPE_CHECKING:
    from tests.simulation.world import World

__all__ = ["KINDS"]

FEWEST, MOST = 3, 6
"""Limits of the cluster size. The maximum is reached only while a node is being replaced."""
ASKS_S = 10.0
"""Timeout of an operator's membership request."""


async def ask_for(world: "World", wish: Asked) -> bool:
    """Send a membership change to a random node, as an operator would. Return whether it was confirmed."""
    life = world.faults.random.choice(world.nodes).serving
    if life is None:
        return False

    async def change(life: Life) -> MemberChangeResponse:
        return await life.endpoint.change(wish, "", handed_on=False)

    with contextlib.suppress(BrokenConnection, TimeoutError, ClusterError):
        reply = await asyncio.wait_for(life.ask(lambda: change(life), 0.001, 0.001), ASKS_S)
        world.note("operator", f"{wish}: {reply.result} {reply.message}")
        return bool(reply.result == MemberChangeResponse.DONE)
    return False


def add(faults: Faults) -> Node:
    """Start a node with a new name that joins through a random subset of the existing nodes."""
    world = faults.world
    told = faults.random.sample(world.nodes, faults.random.randint(1, len(world.nodes)))
    node = world.add([each.address for each in told])
    world.start(node)
    return node


@fault(6)
async def cluster_resize(faults: Faults) -> None:
    """Add an empty node, or remove a member (possibly the leader) and stop it shortly afterwards."""
    world, random, few = faults.world, faults.random, len(faults.world.nodes) < MOST - 1
    if few and random.random() < (0.5 if len(world.nodes) > FEWEST else 1.0):
        world.marks["node added"] += 1
        add(faults)
        return
    node = faults.node()
    if not world.may_lose(node):
        return  # An operator would first check that the other members are healthy.
    world.leaving.add(node.name)
    for _ in range(4):
        if node in world.nodes and len(world.nodes) > FEWEST and await ask_for(world, Remove(node.name)):
            world.marks["node removed"] += 1
            faults.later(random.uniform(0.0, 2.0), lambda: world.retire(node))
            return
        await asyncio.sleep(random.uniform(0.2, 1.0))


@fault(3)
async def replace_node(faults: Faults) -> None:
    """Destroy a node permanently, add a new one, and remove the old one from the membership."""
    world, node = faults.world, faults.node()
    if len(world.nodes) >= MOST or not world.may_lose(node):
        return
    lose(faults, node)
    add(faults)
    for _ in range(10):
        await asyncio.sleep(faults.random.uniform(0.2, 1.5))
        if node not in world.nodes or node.life is not None:
            return  # Another fault has retired or restarted the node.
        if await ask_for(world, Remove(node.name)):
            world.marks["node replaced"] += 1
            world.retire(node)
            return


def lose(faults: Faults, node: Node) -> None:
    """Crash the node and erase its data directory."""
    faults.world.end(node, power=faults.random.random() < 0.5)
    faults.world.note(node.name, "disk wiped")
    node.wipe()


@fault(3)
async def wiped_disk(faults: Faults) -> None:
    """Restart a node with an empty data directory."""
    node = faults.node()
    if faults.world.may_lose(node):
        lose(faults, node)
        await faults.lasts(faults.random.uniform(0.05, 2.0), lambda: faults.world.start(node))


@fault(3)
async def corrupt_disk(faults: Faults) -> None:
    """Restart a node with one stored value corrupted."""
    world, node = faults.world, faults.node()
    if not world.may_lose(node):
        return
    world.end(node, power=faults.random.random() < 0.5)
    if node.identity is not None and node.identity.begun and node.disk.damage():
        world.note(node.name, f"disk corrupted: {node.disk.bad}")
    await faults.lasts(faults.random.uniform(0.05, 1.0), lambda: world.start(node))


@fault(1)
async def new_address(faults: Faults) -> None:
    """Restart a node on a new peer address. Only one node moves at a time, so that it can announce the change."""
    world, node = faults.world, faults.node()
    if world.moving or not all(each.identity is not None and each.identity.begun for each in world.nodes):
        return
    world.moving = True
    world.end(node)
    place = parse_address(node.address)
    node.address = str(Address(place.host, place.port + 1))
    await faults.lasts(faults.random.uniform(0.05, 1.0), lambda: world.start(node))
    await asyncio.sleep(10)
    world.moving = False


@fault(6)
async def broken_snapshot(faults: Faults) -> None:
    """Force a snapshot transfer, then reset its connection or crash its sender or receiver."""
    world, random, node = faults.world, faults.random, faults.node()
    log_compaction.RETAINED_LOG_BYTES = min(1_500, log_compaction.RETAINED_LOG_BYTES)  # Restored after the run.
    await asyncio.sleep(random.uniform(0.1, 1.0))
    if len(world.nodes) < MOST - 1:
        add(faults)
    elif world.may_lose(node):
        lose(faults, node)
        faults.later(0.1, lambda: world.start(node))
    with contextlib.suppress(TimeoutError):
        ends = await asyncio.wait_for(world.observer.next_chunk(), 10)
        await asyncio.sleep(random.choice((0.0, 0.01, 0.2)) * random.random())
        sender, receiver = (world.named(name) for name in ends)
        world.marks["snapshot interrupted"] += 1
        match random.randrange(3):
            case 0:
                world.network.break_off(ends)
            case 1:
                _strike(faults, sender)
            case _:
                _strike(faults, receiver)


def _strike(faults: Faults, node: Node) -> None:
    world = faults.world
    world.end(node, power=faults.random.random() < 0.5)
    faults.later(faults.random.uniform(0.02, 1.0), lambda: world.start(node))
