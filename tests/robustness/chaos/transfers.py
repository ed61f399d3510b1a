"""Interrupted snapshot transfers: the sender or the receiver is killed, terminated or paused."""

import asyncio
import signal

from tests.robustness.chaos import members
from tests.robustness.chaos.cluster import Node
from tests.robustness.chaos.context import FaultContext

START_TIMEOUT_S = 60.0
MAX_INTERRUPTIONS = 3
"""Maximum number of interruptions per transfer."""
PAUSE_S = 4.0
"""Duration of a pause. It exceeds the 2.5 s after which an unresponsive peer connection is closed."""


async def begin_transfer(ctx: FaultContext, node: Node) -> None:
    """Wipe and restart a node, and wait until it is receiving a snapshot."""
    node.signal(signal.SIGKILL)
    await ctx.expect_exit(node, -signal.SIGKILL)
    members.wipe(node)
    node.launch()
    await _wait_for_transfer(ctx, node)


async def _wait_for_transfer(ctx: FaultContext, node: Node) -> None:
    async with asyncio.timeout(START_TIMEOUT_S):
        while True:
            if await is_receiving_snapshot(ctx, node):
                return
            await asyncio.sleep(members.RETRY_INTERVAL_S)


async def is_receiving_snapshot(ctx: FaultContext, node: Node) -> bool:
    """Return whether a node is receiving a snapshot, that is, it needs entries that the leader has compacted."""
    response = await members.get_status(ctx.cluster)
    if response is None:
        return False
    reports = {entry.member.node: entry.report for entry in response.members if entry.reachable}
    if response.leader not in reports or node.name not in reports:
        return False
    return bool(reports[node.name].applied_index + 1 < reports[response.leader].first_index)


async def interrupt_transfer(ctx: FaultContext) -> None:
    """Make a follower need a snapshot by wiping or pausing it, and interrupt the transfer up to three times."""
    node = await ctx.cluster.follower(ctx.rng.choice)
    wiped = ctx.rng.random() < 0.5
    injection = ctx.monitor.begin_fault("interrupt a snapshot", [member.name for member in ctx.cluster.nodes])
    if wiped:
        await begin_transfer(ctx, node)
    else:
        await _fall_behind(ctx, node)
    interruptions: list[str] = []
    for _ in range(ctx.rng.randint(1, MAX_INTERRUPTIONS)):
        await ctx.sleep(ctx.rng.uniform(0.0, 3.0))
        if not await is_receiving_snapshot(ctx, node):
            break
        sender = await ctx.cluster.leader()
        target, role = ctx.rng.choice([(node, "receiver"), (sender, "sender")])
        interruptions.append(f"{role} {await _interrupt(ctx, target)}")
    summary = ", ".join(interruptions) or "finished before any interruption"
    injection.note = f"to {node.name}, {'wiped' if wiped else 'lagging'}: {summary}"
    await members.wait_healthy(ctx.cluster)
    await ctx.wait_writable(injection)
    await ctx.wait_recovered(injection)


async def _fall_behind(ctx: FaultContext, node: Node) -> None:
    """Pause a node until it needs a snapshot."""
    node.pause()
    last_index: int | None = None
    async with asyncio.timeout(START_TIMEOUT_S):
        while True:
            log_range = await members.leader_log_range(ctx.cluster)
            last_index = log_range[1] if log_range is not None and last_index is None else last_index
            if log_range is not None and last_index is not None and log_range[0] > last_index + 1:
                break
            await asyncio.sleep(members.RETRY_INTERVAL_S)
    node.resume()
    await _wait_for_transfer(ctx, node)


async def _interrupt(ctx: FaultContext, target: Node) -> str:
    """Kill, terminate or pause one side of the transfer, then restore it without waiting for appends."""
    action = ctx.rng.choice(["killed", "terminated", "paused"])
    if action == "paused":
        target.pause()
        await ctx.sleep(PAUSE_S)
        target.resume()
        return action
    signum = signal.SIGKILL if action == "killed" else signal.SIGTERM
    target.signal(signum)
    await ctx.expect_exit(target, -signal.SIGKILL if action == "killed" else 0)
    target.launch()
    await members.wait_ready(target)
    return action
