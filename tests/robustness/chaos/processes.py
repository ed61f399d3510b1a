"""Process faults: SIGKILL, SIGSTOP and SIGTERM."""

import signal
from collections.abc import Callable

from tests.robustness.chaos.cluster import Node
from tests.robustness.chaos.context import FaultContext

APPENDS_DURING_FAULT = (150, 900)
"""Range of the number of appends that must be acknowledged before a fault is healed."""


async def kill_leader(ctx: FaultContext) -> None:
    await kill(ctx, "kill the leader", [await ctx.cluster.leader()])


async def kill_random(ctx: FaultContext) -> None:
    """Kill a random node."""
    await kill(ctx, "kill a random node", [ctx.rng.choice(ctx.cluster.nodes)])


async def kill_all(ctx: FaultContext) -> None:
    await kill(ctx, "kill all", list(ctx.cluster.nodes))


async def kill(ctx: FaultContext, kind: str, nodes: list[Node], *, outage_s: float = 0.0) -> None:
    """Kill the nodes, and restart them once the others accept appends, or after ``outage_s`` if no quorum remains."""
    injection = ctx.monitor.begin_fault(kind, [node.name for node in nodes])
    for node in nodes:
        node.signal(signal.SIGKILL)
    for node in nodes:
        await ctx.expect_exit(node, -signal.SIGKILL)
    if ctx.cluster.has_quorum_without(nodes):
        await ctx.wait_writable(injection)
        await ctx.monitor.wait_for_acks(ctx.rng.randrange(*APPENDS_DURING_FAULT))
    elif outage_s:
        await ctx.sleep(outage_s)
        ctx.monitor.reset_outage()
    await ctx.cluster.restart(*nodes)
    await ctx.wait_writable(injection)
    await ctx.wait_recovered(injection)


async def pause_leader(ctx: FaultContext) -> None:
    """Pause the leader, either briefly or until well after a new leader has been elected."""
    await pause(ctx, "pause the leader", [await ctx.cluster.leader()])


async def pause_follower(ctx: FaultContext) -> None:
    await pause(ctx, "pause a follower", [await ctx.cluster.follower(ctx.rng.choice)])


async def pause(ctx: FaultContext, kind: str, nodes: list[Node]) -> None:
    is_long = ctx.rng.random() < 0.6
    injection = ctx.monitor.begin_fault(kind, [node.name for node in nodes])
    for node in nodes:
        node.pause()
    try:
        if is_long:
            await ctx.wait_writable(injection)
            await ctx.monitor.wait_for_acks(ctx.rng.randrange(*APPENDS_DURING_FAULT))
        else:
            await ctx.sleep(ctx.rng.uniform(0.2, 2.5))
    finally:
        for node in nodes:
            node.resume()
    injection.note = "long" if is_long else "short"
    await ctx.wait_writable(injection)
    await ctx.wait_recovered(injection)


async def terminate_leader(ctx: FaultContext) -> None:
    """Send SIGTERM to the leader. It transfers leadership, and clients must not notice."""
    await terminate(ctx, "terminate the leader", await ctx.cluster.leader())


async def terminate_follower(ctx: FaultContext) -> None:
    await terminate(ctx, "terminate a follower", await ctx.cluster.follower(ctx.rng.choice))


async def change_build(ctx: FaultContext) -> None:
    """Stop a node with SIGTERM and restart it with the other build."""
    node = ctx.builds.next_node(ctx.rng)
    await terminate(ctx, "change the build", node, lambda: ctx.builds.switch_build(node))


async def terminate(ctx: FaultContext, kind: str, node: Node, while_stopped: Callable[[], str] = str) -> None:
    injection = ctx.monitor.begin_fault(kind, [node.name])
    failures_before = ctx.monitor.failures.copy()
    disconnects_before = len(ctx.monitor.disconnects)
    node.signal(signal.SIGTERM)
    await ctx.expect_exit(node, 0)
    await ctx.wait_writable(injection)
    await ctx.monitor.wait_for_acks(ctx.rng.randrange(*APPENDS_DURING_FAULT))
    ctx.monitor.end_fault()
    injection.note = while_stopped()
    await ctx.cluster.restart(node)
    await ctx.wait_recovered(injection, end_fault=False)
    for failure, count in (ctx.monitor.failures - failures_before).items():
        ctx.violations.append(f"{kind} {node.name}: {count} requests failed: {failure}")
    for time_s, node_name, reason in ctx.monitor.disconnects[disconnects_before:]:
        ctx.violations.append(
            f"{kind} {node.name}: live read on {node_name} was disconnected at {time_s:.2f} s: {reason}"
        )
