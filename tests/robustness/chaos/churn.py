"""Membership faults: lost disks, scaling up and down, and member replacement."""

import asyncio
import signal

from tests.robustness.chaos import members
from tests.robustness.chaos.cluster import Node
from tests.robustness.chaos.context import FaultContext
from tests.robustness.chaos.monitor import Injection
from tests.robustness.chaos.processes import APPENDS_DURING_FAULT


async def wipe(ctx: FaultContext) -> None:
    """Wipe the disks of a minority and restart it with the same command, while another minority is down.

    The other minority is paused or killed, so it lags. If no quorum remains, appends must wait for the lagging nodes.
    In that case the outage is measured from the moment they are resumed.
    """
    nodes = ctx.cluster.nodes
    max_minority = (len(ctx.cluster.nodes) - 1) // 2
    lagging_count = ctx.rng.randint(1, max_minority)
    wiped_count = ctx.rng.randint(1, max_minority)
    leader = await ctx.cluster.leader()
    # If the leader was not picked, include it half of the time, either as a lagging or as a wiped node.
    targets = ctx.rng.sample(nodes, lagging_count + wiped_count)
    if leader not in targets and ctx.rng.random() < 0.5:
        targets[ctx.rng.randrange(lagging_count + wiped_count)] = leader
    lagging = targets[:lagging_count]
    wiped = targets[lagging_count:]
    killed = ctx.rng.random() < 0.5
    injection = ctx.monitor.begin_fault("wipe", [node.name for node in targets])
    lagging_names, wiped_names = (" and ".join(node.name for node in group) for group in (lagging, wiped))
    injection.note = f"({lagging_names} {'killed' if killed else 'paused'} first, {wiped_names} wiped)"
    for node in lagging:
        await _take_down(ctx, node, killed=killed)
    await ctx.wait_writable(injection)
    await ctx.monitor.wait_for_acks(ctx.rng.randrange(*APPENDS_DURING_FAULT))
    await _kill_and_wipe(ctx, wiped)
    for node in wiped:
        node.launch()
    await ctx.sleep(ctx.rng.uniform(0.0, 4.0))
    if 2 * len(targets) >= len(nodes):
        ctx.monitor.reset_outage()
    for node in lagging:
        if killed:
            node.launch()
        else:
            node.resume()
    await asyncio.gather(*(members.wait_ready(node) for node in (*wiped, *(lagging if killed else ()))))
    await _wait_recovered(ctx, injection)


async def _take_down(ctx: FaultContext, node: Node, *, killed: bool) -> None:
    if not killed:
        node.pause()
        return
    node.signal(signal.SIGKILL)
    await ctx.expect_exit(node, -signal.SIGKILL)


async def _kill_and_wipe(ctx: FaultContext, nodes: list[Node]) -> None:
    """Kill the nodes and delete their data directories."""
    for node in nodes:
        node.signal(signal.SIGKILL)
    for node in nodes:
        await ctx.expect_exit(node, -signal.SIGKILL)
        members.wipe(node)


async def resize(ctx: FaultContext) -> None:
    """Add or remove two nodes, so that the cluster size cycles through 1, 3, 5, 3, 1."""
    env = ctx.scaling_env
    size = len(ctx.cluster.nodes)
    if size in {1, env.max_nodes}:
        env.is_growing = size == 1
    await (_grow(ctx) if env.is_growing else _shrink(ctx))


async def _grow(ctx: FaultContext) -> None:
    """Add two nodes with ``serve --join``, concurrently or sequentially."""
    env = ctx.scaling_env
    size = len(ctx.cluster.nodes)
    free = [node for node in (*env.nodes, *env.spares) if node not in ctx.cluster.nodes]
    targets = ctx.rng.sample(free, 2)
    concurrent = ctx.rng.random() < 0.5
    injection = ctx.monitor.begin_fault(f"grow {size} to {size + 2}", [node.name for node in targets])
    injection.note = "concurrently" if concurrent else "sequentially"
    for group in [targets] if concurrent else [[target] for target in targets]:
        await members.join(ctx.cluster, *group)
    await _wait_recovered(ctx, injection)


async def _shrink(ctx: FaultContext) -> None:
    """Remove the leader and one follower with ``admin remove``, in random order."""
    size = len(ctx.cluster.nodes)
    leader = await ctx.cluster.leader()
    targets = [leader, await ctx.cluster.follower(ctx.rng.choice)]
    ctx.rng.shuffle(targets)
    injection = ctx.monitor.begin_fault(f"shrink {size} to {size - 2}", [node.name for node in targets])
    injection.note = f"({leader.name} was leader)"
    for node in targets:
        await _decommission(ctx, node)
    await _wait_recovered(ctx, injection)


async def _decommission(ctx: FaultContext, node: Node) -> None:
    """Remove a node from the membership, stop it, and delete its data directory."""
    await members.remove(ctx.cluster, node)
    await ctx.sleep(ctx.rng.choice([0.0, 1.0]))
    node.signal(signal.SIGTERM)
    await ctx.expect_exit(node, 0)
    members.wipe(node)


async def replace_in_place(ctx: FaultContext) -> None:
    """Stop or kill the oldest member, then join an empty node with the same name and addresses."""
    node = ctx.cluster.nodes[0]  # Joining nodes are appended to the list, so every node is eventually replaced.
    graceful = ctx.rng.random() < 0.5
    injection = ctx.monitor.begin_fault("replace in place", [node.name])
    injection.note = "SIGTERM" if graceful else "SIGKILL"
    node.signal(signal.SIGTERM if graceful else signal.SIGKILL)
    await ctx.expect_exit(node, 0 if graceful else -signal.SIGKILL)
    await ctx.wait_writable(injection)
    ctx.cluster.nodes.remove(node)
    await members.join(ctx.cluster, node)
    await _wait_recovered(ctx, injection)


async def replace_with_new_member(ctx: FaultContext) -> None:
    """Add a node under a new name, then remove the oldest member, so that no voter is ever missing."""
    node = ctx.cluster.nodes[0]
    name = ctx.snapshot_env.new_name()
    spare = next(
        candidate
        for candidate in (*ctx.snapshot_env.nodes, *ctx.snapshot_env.spares)
        if candidate not in ctx.cluster.nodes
    )
    spare.name = name
    injection = ctx.monitor.begin_fault("replace with a new member", [node.name, name])
    is_leader = await ctx.cluster.leader() is node
    injection.note = f"with {name}{', was leader' if is_leader else ''}"
    await members.join(ctx.cluster, spare)
    await _decommission(ctx, node)
    await _wait_recovered(ctx, injection)


async def _wait_recovered(ctx: FaultContext, injection: Injection) -> None:
    await members.wait_healthy(ctx.cluster)
    await ctx.wait_writable(injection)
    await ctx.wait_recovered(injection)
