"""Faults between shards, and faults that strike right after a step of a fork."""

import asyncio
from collections.abc import Callable
from functools import partial

from durable_streams_cluster.service.fork_protocol import ForkStep
from tests.simulation.faults import FAULTS, Fault, FaultInjector, fault
from tests.simulation.network import Link
from tests.simulation.node import Node
from tests.simulation.sharding.deployment import Deployment
from tests.simulation.sharding.process import ShardProcess

SINGLE_NODE_FAULTS = {
    name: FAULTS[name]
    for name in (
        *("kill", "power cut", "terminate", "pause", "wall clock jump"),
        *("slow disk", "stalled disk", "write stall", "write rejections", "disk error"),
    )
}
"""The faults that also apply to a group with a single node."""
SHARD_FAULTS: dict[str, tuple[Fault, int]] = {}
STEP_TIMEOUT_S = 5.0

shard_fault: Callable[[int], Callable[[Fault], Fault]] = partial(fault, registry=SHARD_FAULTS)


def _foreign_nodes(faults: FaultInjector) -> list[Node]:
    return [node for node in faults.cluster.world.nodes if node.cluster is not faults.cluster]


def _links_between(nodes: list[Node], others: list[Node]) -> list[Link]:
    return [link for a in nodes for b in others for link in ((a.name, b.name), (b.name, a.name))]


@shard_fault(3)
async def shard_partition(faults: FaultInjector) -> None:
    """Cut a shard off from the others, sometimes for longer than a call waits."""
    links = _links_between(faults.cluster.nodes, _foreign_nodes(faults))
    faults.block_for(links, faults.random.choice((faults.random_duration_s(), 8.0)))


@shard_fault(3)
async def node_isolation(faults: FaultInjector) -> None:
    """Cut a node off from the other shards, in one or both directions, and possibly from its own shard too."""
    node = faults.pick_node()
    others = _foreign_nodes(faults) + (faults.others(node) if faults.random.random() < 0.5 else [])
    links = _links_between([node], others)
    faults.block(faults.random.choice((links, links, links[::2], links[1::2])))


@shard_fault(3)
async def reset_links(faults: FaultInjector) -> None:
    """Reset some of a node's links, while many producer batches are in flight."""
    world = faults.cluster.world
    world.pipeline_until_s = world.loop.now_s + 0.2
    await asyncio.sleep(faults.random.uniform(0.0, 0.2))
    process = faults.pick_node().process
    for channel in tuple(process.channels) if isinstance(process, ShardProcess) else ():
        if faults.random.random() < 0.7:
            channel.reset()


@shard_fault(4)
async def lose_write_results(faults: FaultInjector) -> None:
    """Withhold the leader's replies to the other shards, and then crash the leader or its whole shard."""
    cluster = faults.cluster
    leader = cluster.leader or faults.pick_node()
    cluster.world.pipeline_until_s = cluster.loop.now_s + 0.4
    restore_links = faults.cut([(leader.name, other.name) for other in _foreign_nodes(faults)])
    await asyncio.sleep(faults.random.uniform(0.1, 0.6))
    for node in faults.random.choice(([leader], cluster.nodes)):
        cluster.crash(node, power_loss=faults.random.random() < 0.5)
        faults.schedule_undo(faults.random.uniform(0.05, 2.0), partial(cluster.start, node))
    restore_links()


@shard_fault(4)
async def lose_write_results_before_snapshot(faults: FaultInjector) -> None:
    """Withhold a shard's replies to the others, except those of a member that has to catch up from a snapshot."""
    cluster = faults.cluster
    leader = cluster.leader
    if leader is None or not faults.others(leader):
        return
    member = faults.random.choice(faults.others(leader))
    cluster.crash(member)
    restart = faults.register_undo(partial(cluster.start, member))
    cluster.world.pipeline_until_s = cluster.loop.now_s + 0.4
    faults.block_for([(node.name, other.name) for node in faults.others(member) for other in _foreign_nodes(faults)], 7)
    await asyncio.sleep(0.6)
    if leader.serving is not None:
        driver = leader.serving.driver
        driver.compact_log(driver.status().applied_index)
    await asyncio.sleep(0.3)
    restart()


@shard_fault(3)
async def clog_links(faults: FaultInjector) -> None:
    """Delay the requests that other shards send to the leader, and move leadership away from it meanwhile."""
    node = faults.cluster.leader or faults.pick_node()
    world = faults.cluster.world
    slow = world.network.extra_latency_s
    links = [(other.name, node.name) for other in _foreign_nodes(faults)]
    slow.update(dict.fromkeys(links, faults.random.choice((0.3, 0.8, 1.5, 6.0))))
    if node.serving is not None and faults.others(node):
        world.pipeline_until_s = world.loop.now_s + 0.6
        node.serving.request(node.serving.driver.transfer_leadership, 0.0, 0.0)
    await faults.undo_after(faults.random_duration_s(), lambda: [slow.pop(link, None) for link in links] and None)


@shard_fault(12)
async def fault_after_fork_step(faults: FaultInjector) -> None:
    """Kill or pause the next node of any shard that takes one of three random steps."""
    random = faults.random
    deployment = faults.cluster.world
    assert isinstance(deployment, Deployment)
    waiters = {deployment.pause_after(step): step for step in random.sample(list(ForkStep), 3)}

    def resume_all() -> None:
        for waiter in waiters:
            if not waiter.cancel() and not waiter.cancelled():
                deployment.loop.resume(waiter.result())

    disarm = faults.register_undo(resume_all)
    await asyncio.wait(waiters, timeout=STEP_TIMEOUT_S, return_when=asyncio.FIRST_COMPLETED)
    for waiter, step in waiters.items():
        if not waiter.cancel() and random.random() < 0.7 and not (process := waiter.result()).ended:
            deployment.coverage[f"crash after {step}"] += 1
            node = process.node
            node.cluster.crash(node, power_loss=random.random() < 0.5)
            faults.schedule_undo(random.uniform(0.05, 2.0), partial(node.cluster.start, node))
    await asyncio.sleep(2 * faults.random_duration_s())
    disarm()
