"""Host faults: slow and failing disks, power loss, and clock jumps."""

import asyncio
import errno
import signal

from tests.robustness.chaos.cluster import Node
from tests.robustness.chaos.context import Scene
from tests.robustness.chaos.processes import BETWEEN
from tests.robustness.power_loss.shim import Kind, Rule

DAY_S = 24 * 3600


async def slow_sync_leader(scene: Scene) -> None:
    """Delay every fsync of the leader's WAL. The longest delay makes the leader step down."""
    await _slow(scene, "slow fsync on the leader", await scene.cluster.leader())


async def slow_sync_other(scene: Scene) -> None:
    """Delay every fsync of a follower's WAL. Appends must not wait for that follower."""
    await _slow(scene, "slow fsync on a follower", await scene.cluster.follower(scene.chance.choice))


async def _slow(scene: Scene, kind: str, node: Node) -> None:
    delay_ms = scene.chance.choice([50.0, 300.0, 1500.0, 5000.0])
    injection = scene.pulse.inject(kind, [node.name])
    injection.note = f"{delay_ms:.0f} ms each"
    scene.disks.slow(node, Rule({Kind.SYNC}, "*.log", delay_ms=delay_ms))
    await scene.writable(injection)
    await scene.wait(scene.chance.uniform(2.0, 6.0))
    scene.disks.shim_of(node).clear()
    await scene.writable(injection)
    await scene.calm(injection)


async def fail_sync_leader(scene: Scene) -> None:
    """Fail an fsync of the leader's WAL. The node must exit, because it cannot know what is durable."""
    await _fail(scene, "failed fsync on the leader", await scene.cluster.leader())


async def fail_sync_other(scene: Scene) -> None:
    """Fail an fsync of a follower's WAL."""
    await _fail(scene, "failed fsync on a follower", await scene.cluster.follower(scene.chance.choice))


async def _fail(scene: Scene, kind: str, node: Node) -> None:
    injection = scene.pulse.inject(kind, [node.name])
    scene.disks.slow(node, Rule({Kind.SYNC}, "*.log", error=errno.EIO, skip=scene.chance.randrange(5)))
    await scene.ended(node, 1)
    await scene.writable(injection)
    await scene.pulse.more(scene.chance.randrange(*BETWEEN))
    scene.disks.shim_of(node).clear()
    await scene.cluster.restart(node)
    await scene.calm(injection)


async def cut_power(scene: Scene) -> None:
    """Cut the power of all nodes at once. Each disk keeps its synced data and a random part of the rest."""
    nodes = scene.cluster.nodes
    injection = scene.pulse.inject("power cut on all nodes", [node.name for node in nodes])
    for node in nodes:
        node.signal(signal.SIGKILL)
    for node in nodes:
        await scene.ended(node, -signal.SIGKILL)
    loss = await asyncio.to_thread(scene.power.cut, scene.chance)
    scene.pulse.begin_again()  # Measure the outage from the moment the power returns.
    injection.note = f"{loss.dropped} of {loss.unsynced} unsynced bytes dropped"
    await scene.cluster.restart(*nodes)
    await scene.writable(injection)
    await scene.calm(injection)


async def jump_clock(scene: Scene) -> None:
    """Shift the wall clock on one or all nodes by 2 hours to 30 days, then restore it."""
    nodes = scene.cluster.nodes
    chosen = scene.chance.choice([[await scene.cluster.leader()], nodes, [scene.chance.choice(nodes)]])
    injection = scene.pulse.inject("clock jump", [node.name for node in chosen])
    offsets = [scene.chance.choice((-1, 1)) * scene.chance.randrange(2 * 3600, 30 * DAY_S) for _ in chosen]
    injection.note = ", ".join(f"{offset:+d} s" for offset in offsets)
    for node, offset_s in zip(chosen, offsets, strict=True):
        scene.clocks.set_clock(node, offset_s)
    for node, offset_s in zip(chosen, offsets, strict=True):
        await scene.clocks.shown(node, offset_s)
    await scene.writable(injection)
    # Stream expiry runs once per second; let it run at least once.
    await scene.wait(2.0)
    for node in chosen:
        scene.clocks.set_clock(node, 0)
    for node in chosen:
        await scene.clocks.shown(node, 0)
    await scene.calm(injection)
