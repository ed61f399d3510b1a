"""Faults that crash or isolate leaders and voters at the critical moments of an election."""

import asyncio
import contextlib
from collections.abc import Callable
from functools import wraps

from tests.simulation.faults import KINDS, Fault, Faults, fault
from tests.simulation.node import BrokenConnection, Node

__all__ = ["KINDS"]


def election(weight: int) -> Callable[[Fault], Fault]:
    """Register a fault that waits for elections.

    Only one such fault runs at a time. It may change the election timeout jitter, which is restored afterwards.
    """

    def keep(play: Fault) -> Fault:
        @wraps(play)
        async def alone(faults: Faults) -> None:
            if faults.elections:
                return
            spread, faults.elections = faults.world.spread, True
            try:
                await play(faults)
            finally:
                faults.world.spread, faults.elections = spread, False

        return fault(weight)(alone)

    return keep


@election(3)
async def unstable_leaders(faults: Faults) -> None:
    """Crash or isolate several successive leaders while they replicate their logs. Each returns later."""
    random, world = faults.random, faults.world
    for number in range(random.randint(3, 6)):
        if number:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(world.observer.next_leader(), 5)
            await _moment(faults)
        node = world.leader
        if node is not None:
            _strike(faults, node)


async def _moment(faults: Faults) -> None:
    node = faults.world.leader
    if node is None or faults.random.random() < 0.5:
        await asyncio.sleep(faults.random.choice((0.001, 0.01, 0.1)) * faults.random.random())
    else:
        await faults.world.observer.next_apply(node.name)


def _strike(faults: Faults, node: Node) -> None:
    random, world = faults.random, faults.world
    away_s = random.uniform(2.0, 4.5)
    match random.randrange(4):
        case 0:
            world.end(node, power=random.random() < 0.5)
            faults.later(random.choice((0.1, 1.0, away_s)), lambda: world.start(node))
        case 1:
            spared = random.choice(faults.others(node))
            faults.cut_off(node, [other for other in faults.others(node) if other is not spared], away_s)
        case _:
            faults.cut_off(node, faults.others(node), away_s)


@election(2)
async def unstable_voters(faults: Faults) -> None:
    """Force a split election and cut the power of nodes that have just voted. They must not vote twice in a term."""
    random, world = faults.random, faults.world
    world.spread = 1
    # A slow disk delays a candidate's own vote, and therefore its vote requests.
    for node in random.sample(world.nodes, random.randint(0, 2)):
        faults.slow(node, random.choice(((0.02, 0.06), (0.1, 0.4))), 4.0)
    leader = world.leader
    if leader is not None:
        world.end(leader)
        faults.later(random.uniform(0.5, 3), lambda: world.start(leader))
    for _ in range(random.randint(2, 6)):
        with contextlib.suppress(TimeoutError):
            voted = world.observer.next_vote if random.random() < 0.7 else world.observer.next_told
            node = await asyncio.wait_for(voted(), 5)
            await asyncio.sleep(random.choice((0.0, 0.001, 0.02)) * random.random())
            world.end(node, power=True)
            faults.later(random.choice((0.005, 0.05, 0.5)), lambda node=node: world.start(node))  # type: ignore[misc]


@election(5)
async def voter_crash_in_split_vote(faults: Faults) -> None:
    """Make two partitioned groups compete for the former leader's vote, and cut its power once it has voted."""
    random, world = faults.random, faults.world
    voter = world.leader
    if voter is None:
        return
    world.spread = 1
    others = random.sample(faults.others(voter), len(world.nodes) - 1)
    early, late = others[: len(others) // 2], others[len(others) // 2 :]
    faults.later_block([link for a in early for b in late for link in ((a.name, b.name), (b.name, a.name))], 4.0)
    for node in late:  # These nodes campaign first, but request votes only once their own vote is durable.
        faults.slow(node, (0.3, 0.5), 3.0)
    for node in (*early, voter):
        node.hesitates = 10 if node is voter else 2
    stand_at_will = faults.until_called(lambda: [setattr(node, "hesitates", 0) for node in world.nodes] and None)
    world.end(voter)
    await asyncio.sleep(0.02)
    world.start(voter)
    if random.random() < 0.5:
        faults.slow(voter, (0.02, 0.06), 3.0)
    with contextlib.suppress(TimeoutError):
        while await asyncio.wait_for(world.observer.next_told(), 5) is not voter:
            pass
        await asyncio.sleep(random.choice((0.0, 0.005)))
        world.end(voter, power=True)
        faults.later_block([(node.name, voter.name) for node in early], 1.0)
        await asyncio.sleep(0.005)
        world.start(voter)
        await asyncio.sleep(1.0)
    stand_at_will()


@fault(4)
async def graceful_leadership_transfers(faults: Faults) -> None:
    """Transfer leadership several times while many producer batches are in flight."""
    for _ in range(faults.random.randint(2, 5)):
        leader = faults.world.leader
        if leader is not None:
            await _hand_over(faults, leader)
            await asyncio.sleep(faults.random.uniform(0.0, 0.5))


async def _hand_over(faults: Faults, leader: Node) -> None:
    """Transfer leadership over slow links, so that rejections from the old leader arrive after the new one is known."""
    random, world, life = faults.random, faults.world, leader.life
    if life is None or life.paused or life.stopping or not life.serves:
        return
    slow = world.network.slow
    links = [(other.name, leader.name) for other in faults.others(leader) if random.random() < 0.5]
    slow.update({link: random.choice((0.03, 0.1)) for link in links})
    mend = faults.until_called(lambda: [slow.pop(link, None) for link in links] and None)
    world.rush_until_s = world.loop.now_s + 0.5
    await asyncio.sleep(random.uniform(0.05, 0.2))
    with contextlib.suppress(BrokenConnection, TimeoutError):
        await asyncio.wait_for(life.ask(life.driver.transfer_leadership, 0.0, 0.0), timeout=5)
    mend()


@election(2)
async def contested_elections(faults: Faults) -> None:
    """Isolate leaders repeatedly, with several candidates per term and duplicated messages."""
    random, world = faults.random, faults.world
    weather, doubles = world.network.weather, world.network.weather.doubles
    world.spread, weather.doubles = random.choice((1, 2, 4)), 0.5
    calm = faults.until_called(lambda: setattr(weather, "doubles", doubles))
    for _ in range(random.randint(2, 4)):
        leader = world.leader
        if leader is not None:
            faults.cut_off(leader, faults.others(leader), random.uniform(1.0, 2.5))
        if await faults.elected() is None:
            break
    calm()


@election(3)
async def figure_eight(faults: Faults) -> None:
    """Isolate two leaders alternately, each with entries that no other node has (Raft paper, figure 8).

    The first leader returns and replicates its old entries. The second, isolated right after its election, has an entry
    of a later term at the same index. It returns when the first has just applied an entry and is isolated again.
    """
    random, world = faults.random, faults.world
    first = world.leader
    if first is None:
        return
    alone = faults.isolate([first])
    second = await faults.elected()
    if second is not None and second is not first:
        spare = random.sample([node for node in world.nodes if node not in (first, second)], len(world.nodes) // 2 - 1)
        away = faults.isolate([second, *spare])
        alone()
        third = await faults.elected()
        if third is not None and third not in (second, *spare):
            await world.observer.next_apply(third.name)
            alone = faults.isolate([third])
        away()
        await faults.elected()
    alone()


@fault(3)
async def forced_majority_restart(faults: Faults) -> None:
    """Slow down the disks of a bare majority and cut its power, while the other nodes stay isolated for seconds."""
    random, world = faults.random, faults.world
    nodes = random.sample(world.nodes, len(world.nodes))
    hit, rest = nodes[: len(nodes) // 2 + 1], nodes[len(nodes) // 2 + 1 :]
    for node in random.sample(hit, random.randint(0, len(hit))):
        faults.slow(node, random.choice(((0.03, 0.1), (0.1, 0.4))), 1.0)
    await asyncio.sleep(random.uniform(0.1, 0.8))
    for node in rest:
        faults.cut_off(node, faults.others(node), random.uniform(3.0, 5.0))
    for node in hit:
        world.end(node, power=True)
        faults.later(random.uniform(0.05, 0.5), lambda node=node: world.start(node))  # type: ignore[misc]
