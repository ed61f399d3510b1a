"""Membership faults: lost disks, scaling up and down, and member replacement."""

import asyncio
import signal

from tests.robustness.chaos import members
from tests.robustness.chaos.cluster import Node
from tests.robustness.chaos.context import Scene
from tests.robustness.chaos.monitor import Injection
from tests.robustness.chaos.processes import BETWEEN


async def wipe(scene: Scene) -> None:
    """Wipe the disks of a minority and restart it with the same command, while another minority is down.

    The other minority is paused or killed, so it lags. If no quorum remains, appends must wait for the lagging nodes.
    In that case the outage is measured from the moment they are resumed.
    """
    nodes, most = scene.cluster.nodes, (len(scene.cluster.nodes) - 1) // 2
    lag, lost = scene.chance.randint(1, most), scene.chance.randint(1, most)
    leader = await scene.cluster.leader()
    # If the leader was not picked, include it half of the time, either as a lagging or as a wiped node.
    chosen = scene.chance.sample(nodes, lag + lost)
    if leader not in chosen and scene.chance.random() < 0.5:
        chosen[scene.chance.randrange(lag + lost)] = leader
    lagging, wiped = chosen[:lag], chosen[lag:]
    killed = scene.chance.random() < 0.5
    injection = scene.pulse.inject("wipe", [node.name for node in chosen])
    away, gone = (" and ".join(node.name for node in those) for those in (lagging, wiped))
    injection.note = f"({away} {'killed' if killed else 'paused'} first, {gone} wiped)"
    for node in lagging:
        await _away(scene, node, killed=killed)
    await scene.writable(injection)
    await scene.pulse.more(scene.chance.randrange(*BETWEEN))
    await _lose(scene, wiped)
    for node in wiped:
        node.launch()
    await scene.wait(scene.chance.uniform(0.0, 4.0))
    if 2 * len(chosen) >= len(nodes):
        scene.pulse.begin_again()
    for node in lagging:
        if killed:
            node.launch()
        else:
            node.resume()
    await asyncio.gather(*(members.ready(node) for node in (*wiped, *(lagging if killed else ()))))
    await _calm(scene, injection)


async def _away(scene: Scene, node: Node, *, killed: bool) -> None:
    if not killed:
        node.pause()
        return
    node.signal(signal.SIGKILL)
    await scene.ended(node, -signal.SIGKILL)


async def _lose(scene: Scene, nodes: list[Node]) -> None:
    """Kill the nodes and delete their data directories."""
    for node in nodes:
        node.signal(signal.SIGKILL)
    for node in nodes:
        await scene.ended(node, -signal.SIGKILL)
        members.wipe(node)


async def tour(scene: Scene) -> None:
    """Add or remove two nodes, so that the cluster size cycles through 1, 3, 5, 3, 1."""
    world, here = scene.growing, len(scene.cluster.nodes)
    if here in {1, world.most}:
        world.rises = here == 1
    await (_grow(scene) if world.rises else _shrink(scene))


async def _grow(scene: Scene) -> None:
    """Add two nodes with ``serve --join``, concurrently or sequentially."""
    world, here = scene.growing, len(scene.cluster.nodes)
    free = [node for node in (*world.nodes, *world.spares) if node not in scene.cluster.nodes]
    chosen = scene.chance.sample(free, 2)
    together = scene.chance.random() < 0.5
    injection = scene.pulse.inject(f"grow {here} to {here + 2}", [node.name for node in chosen])
    injection.note = "concurrently" if together else "sequentially"
    for group in [chosen] if together else [[each] for each in chosen]:
        await members.join(scene.cluster, *group)
    await _calm(scene, injection)


async def _shrink(scene: Scene) -> None:
    """Remove the leader and one follower with ``admin remove``, in random order."""
    here, leader = len(scene.cluster.nodes), await scene.cluster.leader()
    chosen = [leader, await scene.cluster.follower(scene.chance.choice)]
    scene.chance.shuffle(chosen)
    injection = scene.pulse.inject(f"shrink {here} to {here - 2}", [node.name for node in chosen])
    injection.note = f"({leader.name} was leader)"
    for node in chosen:
        await _let_go(scene, node)
    await _calm(scene, injection)


async def _let_go(scene: Scene, node: Node) -> None:
    """Remove a node from the membership, stop it, and delete its data directory."""
    await members.remove(scene.cluster, node)
    await scene.wait(scene.chance.choice([0.0, 1.0]))
    node.signal(signal.SIGTERM)
    await scene.ended(node, 0)
    members.wipe(node)


async def replace_in_its_place(scene: Scene) -> None:
    """Stop or kill the oldest member, then join an empty node with the same name and addresses."""
    node = scene.cluster.nodes[0]  # Joining nodes are appended to the list, so every node is eventually replaced.
    asked = scene.chance.random() < 0.5
    injection = scene.pulse.inject("replace in place", [node.name])
    injection.note = "SIGTERM" if asked else "SIGKILL"
    node.signal(signal.SIGTERM if asked else signal.SIGKILL)
    await scene.ended(node, 0 if asked else -signal.SIGKILL)
    await scene.writable(injection)
    scene.cluster.nodes.remove(node)
    await members.join(scene.cluster, node)
    await _calm(scene, injection)


async def replace_by_another(scene: Scene) -> None:
    """Add a node under a new name, then remove the oldest member, so that no voter is ever missing."""
    node, name = scene.cluster.nodes[0], scene.changing.new_name()
    spare = next(each for each in (*scene.changing.nodes, *scene.changing.spares) if each not in scene.cluster.nodes)
    spare.name = name
    injection = scene.pulse.inject("replace with a new member", [node.name, name])
    leads = await scene.cluster.leader() is node
    injection.note = f"with {name}{', was leader' if leads else ''}"
    await members.join(scene.cluster, spare)
    await _let_go(scene, node)
    await _calm(scene, injection)


async def _calm(scene: Scene, injection: Injection) -> None:
    await members.settled(scene.cluster)
    await scene.writable(injection)
    await scene.calm(injection)
