"""Network faults between healthy nodes: partitions and packet loss."""

from collections.abc import Callable

from tests.robustness.chaos.cluster import Node
from tests.robustness.chaos.context import Scene
from tests.robustness.chaos.monitor import Injection
from tests.robustness.chaos.processes import BETWEEN

STABLE_S = 60.0
"""Time in seconds during which the leader must not change once the cluster has adapted to a broken link."""
SHORT_STABLE_S = 5.0
LOSS_PERCENT = (5, 30)
LASTS_S = (2.0, 8.0)
"""Range of partition durations, below the 15 s after which a node without a leader fails pending requests."""
LASTS_LONG_S = (17.0, 19.0)


async def _partition(
    scene: Scene,
    kind: str,
    targets: list[Node],
    act: Callable[[], None],
    *,
    note: str = "",
    lasts_s: tuple[float, float] = LASTS_S,
) -> Injection:
    """Apply a network fault for a random duration, then heal the network."""
    injection = scene.pulse.inject(kind, [node.name for node in targets])
    injection.note = note
    act()
    try:
        await scene.writable(injection)
        await scene.wait(scene.chance.uniform(*lasts_s))
    finally:
        scene.net.heal()
    await scene.pulse.more(scene.chance.randrange(*BETWEEN))
    return injection


async def isolate_leader(scene: Scene) -> None:
    """Isolate the leader. When it rejoins, it must not disrupt the new leader."""
    await _isolate_leader(scene, "isolate the leader", LASTS_S)


async def isolate_leader_for_long(scene: Scene) -> None:
    """Isolate the leader until its pending requests time out. They may or may not commit after it rejoins."""
    await _isolate_leader(scene, "isolate the leader (long)", LASTS_LONG_S)


async def _isolate_leader(scene: Scene, kind: str, lasts_s: tuple[float, float]) -> None:
    leader = await scene.cluster.leader()
    number = scene.cluster.nodes.index(leader)
    injection = await _partition(scene, kind, [leader], lambda: scene.net.isolate(number), lasts_s=lasts_s)
    await scene.calm(injection)


async def isolate_other(scene: Scene) -> None:
    """Isolate a follower. The leader must not change, either during the partition or when the follower rejoins."""
    node = await scene.cluster.follower(scene.chance.choice)
    number = scene.cluster.nodes.index(node)
    injection = await _partition(scene, "isolate a follower", [node], lambda: scene.net.isolate(number))
    await scene.calm(injection)
    if injection.changes:
        scene.wrong.append(f"{injection.kind} {node.name} at {injection.at:.1f} s: {injection.changes} leader changes")


async def deafen(scene: Scene) -> None:
    """Drop all packets that the other nodes send to one node."""
    node = scene.chance.choice(scene.cluster.nodes)
    number = scene.cluster.nodes.index(node)
    others = [each for each in range(len(scene.cluster.nodes)) if each != number]
    injection = await _partition(scene, "drop inbound packets", [node], lambda: scene.net.drop(number, others))
    await scene.calm(injection)


async def mute(scene: Scene) -> None:
    """Drop all packets that one node sends to the other nodes."""
    node = scene.chance.choice(scene.cluster.nodes)
    number = scene.cluster.nodes.index(node)

    def act() -> None:
        for other in range(len(scene.cluster.nodes)):
            if other != number:
                scene.net.drop(other, [number])

    injection = await _partition(scene, "drop outbound packets", [node], act)
    await scene.calm(injection)


async def cut_pair(scene: Scene) -> None:
    """Break the link between the leader and one follower. The leader may change once and must then be stable."""
    await _cut_pair(scene, SHORT_STABLE_S)


async def cut_pair_for_long(scene: Scene) -> None:
    """Break the link like ``cut_pair``, and require a full minute without a leader change."""
    await _cut_pair(scene, STABLE_S)


async def _cut_pair(scene: Scene, stable_s: float) -> None:
    leader = await scene.cluster.leader()
    other = await scene.cluster.follower(scene.chance.choice)
    one, two = scene.cluster.nodes.index(leader), scene.cluster.nodes.index(other)
    injection = scene.pulse.inject("cut one pair", [leader.name, other.name])
    scene.net.cut(one, two)
    try:
        await scene.writable(injection)
        # Wait longer than two election timeouts, so that any node that will campaign has done so.
        await scene.wait(8.0)
        begun = scene.cluster.changed_since(injection.at)
        await scene.wait(stable_s)
        injection.changes = scene.cluster.changed_since(injection.at)
    finally:
        scene.net.heal()
    injection.note = f"{begun} changes, then {injection.changes - begun} in {stable_s:g} s"
    if begun > 1 or injection.changes > begun:
        scene.wrong.append(f"{injection.kind} {injection.targets} at {injection.at:.1f} s: {injection.note}")
    await scene.calm(injection)


async def lose(scene: Scene) -> None:
    """Drop a random percentage of the packets between all nodes."""
    percent = scene.chance.randint(*LOSS_PERCENT)

    def act() -> None:
        for at in range(len(scene.cluster.nodes)):
            scene.net.drop(at, [each for each in range(len(scene.cluster.nodes)) if each != at], percent)

    nodes = scene.cluster.nodes
    injection = await _partition(scene, "packet loss", nodes, act, note=f"{percent} %")
    await scene.calm(injection)
