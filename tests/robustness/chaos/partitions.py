"""Network faults between healthy nodes: partitions, packet loss and slow networks."""

from collections.abc import Callable

from tests.robustness.chaos.cluster import Node
from tests.robustness.chaos.context import FaultContext
from tests.robustness.chaos.monitor import Injection
from tests.robustness.chaos.processes import APPENDS_DURING_FAULT

STABLE_S = 60.0
"""Time in seconds during which the leader must not change once the cluster has adapted to a broken link."""
SHORT_STABLE_S = 5.0
LOSS_PERCENT = (5, 30)
DURATION_S = (2.0, 8.0)
"""Range of partition durations, below the 15 s after which a node without a leader fails pending requests."""
LONG_DURATION_S = (17.0, 19.0)
NARROW_LINKS = ((2, 1_000_000), (10, 5_000_000), (30, 15_000_000))
"""Bandwidths in Mbit/s, each with the size of an append that takes 4 s per hop. The first uses the Raft lane."""


async def partition(
    ctx: FaultContext,
    kind: str,
    targets: list[Node],
    apply_fault: Callable[[], None],
    *,
    note: str = "",
    duration_s: tuple[float, float] = DURATION_S,
) -> Injection:
    """Apply a network fault for a random duration, then heal the network."""
    injection = ctx.monitor.begin_fault(kind, [node.name for node in targets])
    injection.note = note
    apply_fault()
    try:
        await ctx.wait_writable(injection)
        await ctx.sleep(ctx.rng.uniform(*duration_s))
    finally:
        ctx.net.heal()
    await ctx.monitor.wait_for_acks(ctx.rng.randrange(*APPENDS_DURING_FAULT))
    return injection


async def isolate_leader(ctx: FaultContext) -> None:
    """Isolate the leader. When it rejoins, it must not disrupt the new leader."""
    await _isolate_leader(ctx, "isolate the leader", DURATION_S)


async def isolate_leader_long(ctx: FaultContext) -> None:
    """Isolate the leader until its pending requests time out. They may or may not commit after it rejoins."""
    await _isolate_leader(ctx, "isolate the leader (long)", LONG_DURATION_S)


async def _isolate_leader(ctx: FaultContext, kind: str, duration_s: tuple[float, float]) -> None:
    leader = await ctx.cluster.leader()
    index = ctx.cluster.nodes.index(leader)
    injection = await partition(ctx, kind, [leader], lambda: ctx.net.isolate(index), duration_s=duration_s)
    await ctx.wait_recovered(injection)


async def isolate_follower(ctx: FaultContext) -> None:
    """Isolate a follower. The leader must not change, either during the partition or when the follower rejoins."""
    node = await ctx.cluster.follower(ctx.rng.choice)
    index = ctx.cluster.nodes.index(node)
    injection = await partition(ctx, "isolate a follower", [node], lambda: ctx.net.isolate(index))
    await ctx.wait_recovered(injection)
    if injection.leader_changes:
        ctx.violations.append(
            f"{injection.kind} {node.name} at {injection.at:.1f} s: {injection.leader_changes} leader changes"
        )


async def drop_inbound(ctx: FaultContext) -> None:
    """Drop all packets that the other nodes send to one node."""
    node = ctx.rng.choice(ctx.cluster.nodes)
    index = ctx.cluster.nodes.index(node)
    others = [sender for sender in range(len(ctx.cluster.nodes)) if sender != index]
    injection = await partition(ctx, "drop inbound packets", [node], lambda: ctx.net.drop(index, others))
    await ctx.wait_recovered(injection)


async def drop_outbound(ctx: FaultContext) -> None:
    """Drop all packets that one node sends to the other nodes."""
    node = ctx.rng.choice(ctx.cluster.nodes)
    index = ctx.cluster.nodes.index(node)

    def apply_fault() -> None:
        for other in range(len(ctx.cluster.nodes)):
            if other != index:
                ctx.net.drop(other, [index])

    injection = await partition(ctx, "drop outbound packets", [node], apply_fault)
    await ctx.wait_recovered(injection)


async def cut_pair(ctx: FaultContext) -> None:
    """Break the link between the leader and one follower. The leader may change once and must then be stable."""
    await _cut_pair(ctx, SHORT_STABLE_S)


async def cut_pair_long(ctx: FaultContext) -> None:
    """Break the link like ``cut_pair``, and require a full minute without a leader change."""
    await _cut_pair(ctx, STABLE_S)


async def _cut_pair(ctx: FaultContext, stable_s: float) -> None:
    leader = await ctx.cluster.leader()
    follower = await ctx.cluster.follower(ctx.rng.choice)
    leader_index = ctx.cluster.nodes.index(leader)
    follower_index = ctx.cluster.nodes.index(follower)
    injection = ctx.monitor.begin_fault("cut one pair", [leader.name, follower.name])
    ctx.net.cut(leader_index, follower_index)
    try:
        await ctx.wait_writable(injection)
        # Wait longer than two election timeouts, so that any node that will campaign has done so.
        await ctx.sleep(8.0)
        initial_changes = ctx.cluster.count_leader_changes(injection.at)
        await ctx.sleep(stable_s)
        injection.leader_changes = ctx.cluster.count_leader_changes(injection.at)
    finally:
        ctx.net.heal()
    injection.note = f"{initial_changes} changes, then {injection.leader_changes - initial_changes} in {stable_s:g} s"
    if initial_changes > 1 or injection.leader_changes > initial_changes:
        ctx.violations.append(f"{injection.kind} {injection.targets} at {injection.at:.1f} s: {injection.note}")
    await ctx.wait_recovered(injection)


async def slow_networks(ctx: FaultContext) -> None:
    """Throttle all links, and append more than they can carry within an election or keepalive timeout."""
    assert ctx.workload is not None
    mbit_per_s, size = ctx.rng.choice(NARROW_LINKS)
    node = ctx.rng.choice(ctx.cluster.nodes)
    injection = ctx.monitor.begin_fault("slow networks", [member.name for member in ctx.cluster.nodes])
    injection.note = f"{size} bytes to {node.name} at {mbit_per_s} Mbit/s"
    with ctx.net.throttled(mbit_per_s):
        attempts = await ctx.workload.append_bulk(size, ctx.cluster.nodes.index(node))
        await ctx.monitor.wait_for_acks(ctx.rng.randrange(*APPENDS_DURING_FAULT))
    await ctx.wait_recovered(injection)
    if attempts > 1 or injection.leader_changes:
        ctx.violations.append(
            f"{injection.kind}, {injection.note}: {attempts} attempts, {injection.leader_changes} leader changes"
        )


async def lose_packets(ctx: FaultContext) -> None:
    """Drop a random percentage of the packets between all nodes."""
    percent = ctx.rng.randint(*LOSS_PERCENT)

    def apply_fault() -> None:
        for receiver in range(len(ctx.cluster.nodes)):
            ctx.net.drop(receiver, [sender for sender in range(len(ctx.cluster.nodes)) if sender != receiver], percent)

    nodes = ctx.cluster.nodes
    injection = await partition(ctx, "packet loss", nodes, apply_fault, note=f"{percent} %")
    await ctx.wait_recovered(injection)
