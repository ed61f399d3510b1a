"""Host faults: slow and failing disks, power loss, and clock jumps."""

import asyncio
import errno
import signal

from tests.robustness.chaos.cluster import Node
from tests.robustness.chaos.context import FaultContext
from tests.robustness.chaos.processes import APPENDS_DURING_FAULT
from tests.robustness.power_loss.shim import CallKind, Rule

DAY_S = 24 * 3600


async def slow_sync_leader(ctx: FaultContext) -> None:
    """Delay every fsync of the leader's WAL. The longest delay makes the leader step down."""
    await _delay_fsync(ctx, "slow fsync on the leader", await ctx.cluster.leader())


async def slow_sync_follower(ctx: FaultContext) -> None:
    """Delay every fsync of a follower's WAL. Appends must not wait for that follower."""
    await _delay_fsync(ctx, "slow fsync on a follower", await ctx.cluster.follower(ctx.rng.choice))


async def _delay_fsync(ctx: FaultContext, kind: str, node: Node) -> None:
    delay_ms = ctx.rng.choice([50.0, 300.0, 1500.0, 5000.0])
    injection = ctx.monitor.begin_fault(kind, [node.name])
    injection.note = f"{delay_ms:.0f} ms each"
    ctx.disks.add_rule(node, Rule({CallKind.SYNC}, "*.log", delay_ms=delay_ms))
    await ctx.wait_writable(injection)
    await ctx.sleep(ctx.rng.uniform(2.0, 6.0))
    ctx.disks.get_shim(node).clear()
    await ctx.wait_writable(injection)
    await ctx.wait_recovered(injection)


async def fail_sync_leader(ctx: FaultContext) -> None:
    """Fail an fsync of the leader's WAL. The node must exit, because it cannot know what is durable."""
    await _fail_fsync(ctx, "failed fsync on the leader", await ctx.cluster.leader())


async def fail_sync_follower(ctx: FaultContext) -> None:
    """Fail an fsync of a follower's WAL."""
    await _fail_fsync(ctx, "failed fsync on a follower", await ctx.cluster.follower(ctx.rng.choice))


async def _fail_fsync(ctx: FaultContext, kind: str, node: Node) -> None:
    injection = ctx.monitor.begin_fault(kind, [node.name])
    ctx.disks.add_rule(node, Rule({CallKind.SYNC}, "*.log", error=errno.EIO, skip=ctx.rng.randrange(5)))
    await ctx.expect_exit(node, 1)
    await ctx.wait_writable(injection)
    await ctx.monitor.wait_for_acks(ctx.rng.randrange(*APPENDS_DURING_FAULT))
    ctx.disks.get_shim(node).clear()
    await ctx.cluster.restart(node)
    await ctx.wait_recovered(injection)


async def cut_power(ctx: FaultContext) -> None:
    """Cut the power of all nodes at once. Each disk keeps its synced data and a random part of the rest."""
    nodes = ctx.cluster.nodes
    injection = ctx.monitor.begin_fault("power cut on all nodes", [node.name for node in nodes])
    for node in nodes:
        node.signal(signal.SIGKILL)
    for node in nodes:
        await ctx.expect_exit(node, -signal.SIGKILL)
    loss = await asyncio.to_thread(ctx.power.cut, ctx.rng)
    ctx.monitor.reset_outage()  # Measure the outage from the moment the power returns.
    injection.note = f"{loss.dropped_bytes} of {loss.unsynced_bytes} unsynced bytes dropped"
    await ctx.cluster.restart(*nodes)
    await ctx.wait_writable(injection)
    await ctx.wait_recovered(injection)


async def jump_clock(ctx: FaultContext) -> None:
    """Shift the wall clock on one or all nodes by 2 hours to 30 days, then restore it."""
    nodes = ctx.cluster.nodes
    targets = ctx.rng.choice([[await ctx.cluster.leader()], nodes, [ctx.rng.choice(nodes)]])
    injection = ctx.monitor.begin_fault("clock jump", [node.name for node in targets])
    offsets = [ctx.rng.choice((-1, 1)) * ctx.rng.randrange(2 * 3600, 30 * DAY_S) for _ in targets]
    injection.note = ", ".join(f"{offset:+d} s" for offset in offsets)
    for node, offset_s in zip(targets, offsets, strict=True):
        ctx.clocks.set_clock(node, offset_s)
    for node, offset_s in zip(targets, offsets, strict=True):
        await ctx.clocks.wait_for_clock(node, offset_s)
    await ctx.wait_writable(injection)
    # Stream expiry runs once per second; let it run at least once.
    await ctx.sleep(2.0)
    for node in targets:
        ctx.clocks.set_clock(node, 0)
    for node in targets:
        await ctx.clocks.wait_for_clock(node, 0)
    await ctx.wait_recovered(injection)
