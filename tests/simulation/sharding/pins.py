"""Invariants of forks and pins that span the stores of several shards."""

from collections import Counter
from collections.abc import Iterator, Sequence

from tests.simulation.shard_state import ShardState
from tests.simulation.world import World


def newest_states(world: World) -> list[ShardState] | None:
    """Return the state of each shard after the last entry that any node has applied, or None if that node is down.

    These states are consistent with each other, because a shard acts only on what another has applied.
    """
    stores = []
    for cluster in world.clusters:
        newest = (
            node.disk.kv
            for node in cluster.nodes
            if node.disk.kv is not None and not node.disk.corrupt_keys and cluster.observer.is_newest(node)
        )
        if (kv := next(newest, None)) is None:
            return None
        stores.append(kv)
    return [ShardState(kv) for kv in stores]


def check_pins(shards: Sequence[ShardState]) -> Iterator[str]:
    """Check that every fork has its ancestors and its pin, and that something will remove every unused pin."""
    streams = {ref: meta for shard in shards for ref, meta in shard.streams.items()}
    pins = {pin.fork_ref: pin for shard in shards for pin in shard.pins}
    fork_counts = Counter(pin.origin.parent.ref for pin in pins.values())
    for shard in shards:
        for ref, meta in shard.streams.items():
            if not shard.view.group_state().owns(ref.slot):
                yield f"{meta.path} is stored on shard {shard.view.group_state().shard}, which does not own it"
            if meta.generation > shard.view.group_state().generation_floor:
                yield f"{meta.path} has a generation above its shard's floor, so its offsets could decrease"
            if meta.parent is None:
                continue
            if meta.parent.ref in shard.streams:
                fork_counts[meta.parent.ref] += 1
            elif ref not in pins:
                yield f"fork {meta.path} ({ref.id}) has no pin on its source {meta.parent.path}"
            if not all(ancestor in streams for ancestor in (meta.parent.ref, *(part.ref for part in meta.inherited))):
                yield f"fork {meta.path} ({ref.id}) has lost an ancestor"
    for ref, meta in streams.items():
        if meta.forks != fork_counts[ref]:
            yield f"{meta.path} counts {meta.forks} forks, but has {fork_counts[ref]}"
    tracked = {*streams}
    for shard in shards:
        tracked.update(intent.pin.fork_ref for intent in shard.intents)
        tracked.update(unpin.fork_ref for unpin in shard.outbox)
    for ref, pin in pins.items():
        if pin.is_audited and ref not in tracked:
            yield f"the pin of {pin.fork_path} ({ref.id}) has leaked: it is audited, and has no fork, intent or Unpin"


def find_leftovers(shards: Sequence[ShardState]) -> list[str]:
    """Describe the intents, outbox entries, unused pins and holds. All of them must disappear without any request."""
    streams = {ref for shard in shards for ref in shard.streams}
    leftovers: list[str] = []
    for shard in shards:
        leftovers += (f"intent at {intent.pin.fork_path}" for intent in shard.intents)
        leftovers += (f"Unpin of {unpin.path}" for unpin in shard.outbox)
        leftovers += (f"unused pin for {pin.fork_path}" for pin in shard.pins if pin.fork_ref not in streams)
        leftovers += (f"hold {hold.backup_id}" for hold in shard.view.group_state().holds)
    return leftovers


async def wait_for_cleanup(world: World, timeout_s: float) -> list[ShardState]:
    """Wait until no leftovers remain, check the pins, and return the states. Report violations to the world."""

    def is_clean() -> bool:
        shards = newest_states(world)
        return shards is not None and not find_leftovers(shards)

    await world.wait_until(is_clean, 0.0, timeout_s, interval_s=0.5)
    shards = newest_states(world)
    assert shards is not None, "a node is down after healing"
    world.violations += check_pins(shards)
    if leftovers := find_leftovers(shards):
        world.violations.append(f"not cleaned up within {timeout_s} s: {', '.join(leftovers)}")
    return shards
