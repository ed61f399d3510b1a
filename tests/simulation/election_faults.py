"""Faults that crash or isolate leaders and voters at the critical moments of an election."""

import asyncio
import contextlib
from collections.abc import Callable
from functools import wraps

from tests.simulation.churn import FAULTS
from tests.simulation.faults import Fault, FaultInjector, fault
from tests.simulation.node import BrokenConnection, Node

__all__ = ["FAULTS"]  # The complete registry, in registration order: ``faults``, ``churn`` and this module.


def election_fault(weight: int) -> Callable[[Fault], Fault]:
    """Register a fault that waits for elections.

    Only one such fault runs at a time. It may change the election timeout jitter, which is restored afterwards.
    """

    def register(inject: Fault) -> Fault:
        @wraps(inject)
        async def exclusive(faults: FaultInjector) -> None:
            if faults.in_election_fault:
                return
            jitter_ticks = faults.cluster.election_jitter_ticks
            faults.in_election_fault = True
            try:
                await inject(faults)
            finally:
                faults.cluster.election_jitter_ticks = jitter_ticks
                faults.in_election_fault = False

        return fault(weight)(exclusive)

    return register


@election_fault(3)
async def unstable_leaders(faults: FaultInjector) -> None:
    """Crash or isolate several successive leaders while they replicate their logs. Each rejoins later."""
    random = faults.random
    cluster = faults.cluster
    for number in range(random.randint(3, 6)):
        if number:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(cluster.observer.next_leader(), 5)
            await _wait_for_critical_moment(faults)
        node = cluster.leader
        if node is not None:
            _crash_or_isolate(faults, node)


async def _wait_for_critical_moment(faults: FaultInjector) -> None:
    node = faults.cluster.leader
    if node is None or faults.random.random() < 0.5:
        await asyncio.sleep(faults.random.choice((0.001, 0.01, 0.1)) * faults.random.random())
    else:
        await faults.cluster.observer.next_apply(node.name)


def _crash_or_isolate(faults: FaultInjector, node: Node) -> None:
    random = faults.random
    cluster = faults.cluster
    outage_s = random.uniform(2.0, 4.5)
    match random.randrange(4):
        case 0:
            cluster.crash(node, power_loss=random.random() < 0.5)
            faults.schedule_undo(random.choice((0.1, 1.0, outage_s)), lambda: cluster.start(node))
        case 1:
            reachable = random.choice(faults.others(node))
            faults.disconnect(node, [other for other in faults.others(node) if other is not reachable], outage_s)
        case _:
            faults.disconnect(node, faults.others(node), outage_s)


@election_fault(2)
async def unstable_voters(faults: FaultInjector) -> None:
    """Force a split election and cut the power of nodes that have just voted. They must not vote twice in a term."""
    random = faults.random
    cluster = faults.cluster
    cluster.election_jitter_ticks = 1
    # A slow disk delays a candidate's own vote, and therefore its vote requests.
    for node in random.sample(cluster.nodes, random.randint(0, 2)):
        faults.slow_disk_for(node, random.choice(((0.02, 0.06), (0.1, 0.4))), 4.0)
    leader = cluster.leader
    if leader is not None:
        cluster.crash(leader)
        faults.schedule_undo(random.uniform(0.5, 3), lambda: cluster.start(leader))
    for _ in range(random.randint(2, 6)):
        with contextlib.suppress(TimeoutError):
            next_voter = (
                cluster.observer.next_vote_written if random.random() < 0.7 else cluster.observer.next_vote_sent
            )
            node = await asyncio.wait_for(next_voter(), 5)
            await asyncio.sleep(random.choice((0.0, 0.001, 0.02)) * random.random())
            cluster.crash(node, power_loss=True)
            faults.schedule_undo(random.choice((0.005, 0.05, 0.5)), lambda node=node: cluster.start(node))  # type: ignore[misc]


@election_fault(5)
async def voter_crash_in_split_vote(faults: FaultInjector) -> None:
    """Make two partitioned groups compete for the former leader's vote, and cut its power once it has voted."""
    random = faults.random
    cluster = faults.cluster
    voter = cluster.leader
    if voter is None:
        return
    cluster.election_jitter_ticks = 1
    others = random.sample(faults.others(voter), len(cluster.nodes) - 1)
    early = others[: len(others) // 2]
    late = others[len(others) // 2 :]
    faults.block_for([link for a in early for b in late for link in ((a.name, b.name), (b.name, a.name))], 4.0)
    for node in late:  # These nodes campaign first, but request votes only once their own vote is durable.
        faults.slow_disk_for(node, (0.3, 0.5), 3.0)
    for node in (*early, voter):
        node.election_delay_ticks = 10 if node is voter else 2
    restore_timeouts = faults.register_undo(
        lambda: [setattr(node, "election_delay_ticks", 0) for node in cluster.nodes] and None
    )
    cluster.crash(voter)
    await asyncio.sleep(0.02)
    cluster.start(voter)
    if random.random() < 0.5:
        faults.slow_disk_for(voter, (0.02, 0.06), 3.0)
    with contextlib.suppress(TimeoutError):
        while await asyncio.wait_for(cluster.observer.next_vote_sent(), 5) is not voter:
            pass
        await asyncio.sleep(random.choice((0.0, 0.005)))
        cluster.crash(voter, power_loss=True)
        faults.block_for([(node.name, voter.name) for node in early], 1.0)
        await asyncio.sleep(0.005)
        cluster.start(voter)
        await asyncio.sleep(1.0)
    restore_timeouts()


@fault(4)
async def graceful_leadership_transfers(faults: FaultInjector) -> None:
    """Transfer leadership several times while many producer batches are in flight."""
    for _ in range(faults.random.randint(2, 5)):
        leader = faults.cluster.leader
        if leader is not None:
            await _transfer_leadership(faults, leader)
            await asyncio.sleep(faults.random.uniform(0.0, 0.5))


async def _transfer_leadership(faults: FaultInjector, leader: Node) -> None:
    """Transfer leadership on a slow network, so that the old leader's rejections arrive after the new one is known."""
    random = faults.random
    cluster = faults.cluster
    process = leader.process
    if process is None or process.paused or process.stopping or not process.is_serving:
        return
    slow = cluster.network.extra_latency_s
    links = [(other.name, leader.name) for other in faults.others(leader) if random.random() < 0.5]
    slow.update({link: random.choice((0.03, 0.1)) for link in links})
    restore_links = faults.register_undo(lambda: [slow.pop(link, None) for link in links] and None)
    cluster.world.pipeline_until_s = cluster.loop.now_s + 0.5
    await asyncio.sleep(random.uniform(0.05, 0.2))
    with contextlib.suppress(BrokenConnection, TimeoutError):
        await asyncio.wait_for(process.request(process.driver.transfer_leadership, 0.0, 0.0), timeout=5)
    restore_links()


@election_fault(2)
async def contested_elections(faults: FaultInjector) -> None:
    """Isolate leaders repeatedly, with several candidates per term and duplicated messages."""
    random = faults.random
    cluster = faults.cluster
    conditions = cluster.network.conditions
    duplication_rate = cluster.network.conditions.duplication_rate
    cluster.election_jitter_ticks = random.choice((1, 2, 4))
    conditions.duplication_rate = 0.5
    restore_duplication_rate = faults.register_undo(lambda: setattr(conditions, "duplication_rate", duplication_rate))
    for _ in range(random.randint(2, 4)):
        leader = cluster.leader
        if leader is not None:
            faults.disconnect(leader, faults.others(leader), random.uniform(1.0, 2.5))
        if await faults.wait_for_leader() is None:
            break
    restore_duplication_rate()


@election_fault(3)
async def figure_eight(faults: FaultInjector) -> None:
    """Isolate two leaders alternately, each with entries that no other node has (Raft paper, figure 8).

    The first leader reconnects and replicates its old entries. The second leader, isolated right after its election,
    has an entry of a later term at the same index. As soon as the next leader (usually the first one again) applies an
    entry, it is isolated and the second leader reconnects.
    """
    random = faults.random
    cluster = faults.cluster
    first = cluster.leader
    if first is None:
        return
    reconnect_leader = faults.isolate([first])
    second = await faults.wait_for_leader()
    if second is not None and second is not first:
        bystanders = random.sample(
            [node for node in cluster.nodes if node not in (first, second)], len(cluster.nodes) // 2 - 1
        )
        reconnect_second = faults.isolate([second, *bystanders])
        reconnect_leader()
        third = await faults.wait_for_leader()
        if third is not None and third not in (second, *bystanders):
            await cluster.observer.next_apply(third.name)
            reconnect_leader = faults.isolate([third])
        reconnect_second()
        await faults.wait_for_leader()
    reconnect_leader()


@fault(3)
async def forced_majority_restart(faults: FaultInjector) -> None:
    """Slow down the disks of a bare majority and cut its power, while the other nodes stay isolated for seconds."""
    random = faults.random
    cluster = faults.cluster
    nodes = random.sample(cluster.nodes, len(cluster.nodes))
    majority = nodes[: len(nodes) // 2 + 1]
    minority = nodes[len(nodes) // 2 + 1 :]
    for node in random.sample(majority, random.randint(0, len(majority))):
        faults.slow_disk_for(node, random.choice(((0.03, 0.1), (0.1, 0.4))), 1.0)
    await asyncio.sleep(random.uniform(0.1, 0.8))
    for node in minority:
        faults.disconnect(node, faults.others(node), random.uniform(3.0, 5.0))
    for node in majority:
        cluster.crash(node, power_loss=True)
        faults.schedule_undo(random.uniform(0.05, 0.5), lambda node=node: cluster.start(node))  # type: ignore[misc]
