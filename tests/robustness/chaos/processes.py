"""Process faults: SIGKILL, SIGSTOP and SIGTERM."""

import signal
from collections.abc import Callable

from tests.robustness.chaos.cluster import Node
from tests.robustness.chaos.context import Scene

BETWEEN = (150, 900)
"""Range of the number of appends that must be acknowledged before a fault is healed."""


async def kill_leader(scene: Scene) -> None:
    await kill(scene, "kill the leader", [await scene.cluster.leader()])


async def kill_one(scene: Scene) -> None:
    """Kill a random node."""
    await kill(scene, "kill a random node", [scene.chance.choice(scene.cluster.nodes)])


async def kill_all(scene: Scene) -> None:
    await kill(scene, "kill all", list(scene.cluster.nodes))


async def kill(scene: Scene, kind: str, nodes: list[Node]) -> None:
    """Kill the nodes, and restart them once the others accept appends, or immediately if no quorum remains."""
    injection = scene.pulse.inject(kind, [node.name for node in nodes])
    for node in nodes:
        node.signal(signal.SIGKILL)
    for node in nodes:
        await scene.ended(node, -signal.SIGKILL)
    if 2 * len(nodes) < len(scene.cluster.nodes):
        await scene.writable(injection)
        await scene.pulse.more(scene.chance.randrange(*BETWEEN))
    await scene.cluster.restart(*nodes)
    await scene.writable(injection)
    await scene.calm(injection)


async def pause_leader(scene: Scene) -> None:
    """Pause the leader, either briefly or until well after a new leader has been elected."""
    await pause(scene, "pause the leader", await scene.cluster.leader())


async def pause_other(scene: Scene) -> None:
    await pause(scene, "pause a follower", await scene.cluster.follower(scene.chance.choice))


async def pause(scene: Scene, kind: str, node: Node) -> None:
    long = scene.chance.random() < 0.6
    injection = scene.pulse.inject(kind, [node.name])
    node.pause()
    try:
        if long:
            await scene.writable(injection)
            await scene.pulse.more(scene.chance.randrange(*BETWEEN))
        else:
            await scene.wait(scene.chance.uniform(0.2, 2.5))
    finally:
        node.resume()
    injection.note = "long" if long else "short"
    await scene.writable(injection)
    await scene.calm(injection)


async def term_leader(scene: Scene) -> None:
    """Send SIGTERM to the leader. It transfers leadership, and clients must not notice."""
    await term(scene, "terminate the leader", await scene.cluster.leader())


async def term_other(scene: Scene) -> None:
    await term(scene, "terminate a follower", await scene.cluster.follower(scene.chance.choice))


async def change_build(scene: Scene) -> None:
    """Stop a node with SIGTERM and restart it with the other build."""
    node = scene.builds.due(scene.chance)
    await term(scene, "change the build", node, lambda: scene.builds.change(node))


async def term(scene: Scene, kind: str, node: Node, meanwhile: Callable[[], str] = str) -> None:
    injection = scene.pulse.inject(kind, [node.name])
    failed = scene.pulse.failed.copy()
    breaks = len(scene.pulse.breaks)
    node.signal(signal.SIGTERM)
    await scene.ended(node, 0)
    await scene.writable(injection)
    await scene.pulse.more(scene.chance.randrange(*BETWEEN))
    scene.pulse.settle()
    injection.note = meanwhile()
    await scene.cluster.restart(node)
    await scene.calm(injection, settle=False)
    for what, count in (scene.pulse.failed - failed).items():
        scene.wrong.append(f"{kind} {node.name}: {count} requests failed: {what}")
    for when, at, how in scene.pulse.breaks[breaks:]:
        scene.wrong.append(f"{kind} {node.name}: live read on {at} was disconnected at {when:.2f} s: {how}")
