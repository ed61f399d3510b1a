"""Faults in a sharded deployment. They hit one process, a machine, a shard, or the links between shards."""

from collections.abc import Sequence

from tests.robustness.chaos import partitions, processes
from tests.robustness.chaos.cluster import Node
from tests.robustness.chaos.context import FaultContext

SHARD_OUTAGE_S = (0.0, 7.0)
"""Range of the time for which a killed shard stays down. Routers reject its requests after 5 s."""
LINK_CUT_S = (2.0, 10.0)
"""Range of the time for which links between shards are cut. A link is closed after 5 s of silence."""


def _random_shard(ctx: FaultContext) -> int:
    return ctx.rng.randrange(ctx.cluster.shard_count)


async def _random_leader(ctx: FaultContext) -> Node:
    return await ctx.cluster.leader(shard=_random_shard(ctx))


async def _leader_machine(ctx: FaultContext) -> list[Node]:
    """Return all processes on the machine of a random shard's leader."""
    leader = await _random_leader(ctx)
    return [node for node in ctx.cluster.nodes if node.machine == leader.machine]


def _others(ctx: FaultContext, nodes: Sequence[Node]) -> list[Node]:
    return [node for node in ctx.cluster.nodes if node not in nodes]


async def kill_leader(ctx: FaultContext) -> None:
    await processes.kill(ctx, "kill a leader", [await _random_leader(ctx)])


async def kill_machine(ctx: FaultContext) -> None:
    await processes.kill(ctx, "kill a machine", await _leader_machine(ctx))


async def kill_shard(ctx: FaultContext) -> None:
    """Kill all members of one shard. Its streams must get 503, never 404."""
    members = ctx.cluster.members(_random_shard(ctx))
    await processes.kill(ctx, "kill a shard", members, outage_s=ctx.rng.uniform(*SHARD_OUTAGE_S))


async def pause_leader(ctx: FaultContext) -> None:
    await processes.pause(ctx, "pause a leader", [await _random_leader(ctx)])


async def pause_random(ctx: FaultContext) -> None:
    await processes.pause(ctx, "pause a random node", [ctx.rng.choice(ctx.cluster.nodes)])


async def pause_machine(ctx: FaultContext) -> None:
    await processes.pause(ctx, "pause a machine", await _leader_machine(ctx))


async def terminate_leader(ctx: FaultContext) -> None:
    await processes.terminate(ctx, "terminate a leader", await _random_leader(ctx))


async def terminate_random(ctx: FaultContext) -> None:
    await processes.terminate(ctx, "terminate a random node", ctx.rng.choice(ctx.cluster.nodes))


async def isolate_leader(ctx: FaultContext) -> None:
    """Isolate a leader from its own shard and from all others."""
    await _isolate(ctx, "isolate a leader", [await _random_leader(ctx)])


async def isolate_random(ctx: FaultContext) -> None:
    await _isolate(ctx, "isolate a random node", [ctx.rng.choice(ctx.cluster.nodes)])


async def isolate_machine(ctx: FaultContext) -> None:
    """Isolate a machine. Its processes still reach each other, so their links may end at a deposed leader."""
    await _isolate(ctx, "isolate a machine", await _leader_machine(ctx))


async def isolate_shard_zero(ctx: FaultContext) -> None:
    """Cut all links between shard 0, which holds the directory, and the other shards."""
    await _isolate(ctx, "isolate shard 0", ctx.cluster.members(0))


async def cut_shards_one_way(ctx: FaultContext) -> None:
    """Drop all packets that one shard sends to another."""
    senders, receivers = map(ctx.cluster.members, ctx.rng.sample(range(ctx.cluster.shard_count), 2))
    await _cut(ctx, "cut two shards one way", senders, receivers, symmetric=False)


async def cut_links_to_leader(ctx: FaultContext) -> None:
    """Cut a leader off from the other shards only. Their routers must use its followers."""
    leader = await _random_leader(ctx)
    await _cut(ctx, "cut the links to a leader", [leader], _others(ctx, ctx.cluster.members(leader.shard)))


async def _isolate(ctx: FaultContext, kind: str, nodes: list[Node]) -> None:
    await _cut(ctx, kind, nodes, _others(ctx, nodes))


async def _cut(
    ctx: FaultContext, kind: str, senders: list[Node], receivers: list[Node], *, symmetric: bool = True
) -> None:
    """Drop the packets from ``senders`` to ``receivers``, and those in the other direction too if ``symmetric``."""
    index = ctx.cluster.nodes.index

    def apply_fault() -> None:
        for sources, destinations in [(senders, receivers), (receivers, senders)][: 1 + symmetric]:
            for node in destinations:
                ctx.net.drop(index(node), map(index, sources))

    await ctx.wait_recovered(await partitions.partition(ctx, kind, senders, apply_fault, duration_s=LINK_CUT_S))
