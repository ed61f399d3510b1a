"""Allocation of offset generations, which ensure that an offset never refers to different data.

See docs/design/consistency.md#offsets-and-generations.
"""

from msgspec.structs import replace

from durable_streams_cluster.common.limits import MAX_SAFE_INTEGER
from durable_streams_cluster.streams.group_state import GroupState
from durable_streams_cluster.streams.metadata import Generation, StreamMeta

MAX_LOST_GENERATIONS = 10**13
"""Upper bound on the number of generations that lost log entries can have allocated.

At 10,000 new generations per second, reaching it takes 45 days on one of several shards, whose numbers step by 256.
"""
SEED_EPOCH_MS = 1_750_000_000_000
"""The wall time from which ``seed_counters`` counts, in June 2025. Earlier times wrap to the end of the range."""
SEED_RANGE = 3 * 10**15
"""The number of microseconds (95 years) after which seeds wrap, which leaves room for hundreds of recoveries."""


def seed_counters(state: GroupState, wall_ms: int) -> GroupState:
    """Return the state in which to create a stream. A group's first stream starts both counters at the current time.

    The unit is the microsecond, so the clock outpaces the counters. A deployment that replaces a wiped one therefore
    does not issue its offsets and stream IDs again.
    """
    if state.next_stream_id > 1:
        return state
    seed = (wall_ms - SEED_EPOCH_MS) * 1000 % SEED_RANGE
    return replace(raise_generation_floor(state, seed), next_stream_id=seed + 1)


def needs_new_generation(state: GroupState, meta: StreamMeta) -> bool:
    """Return whether the next append starts a generation: the stream's first, or its first since an unsafe recovery."""
    if meta.awaits_first_append or not meta.generations:
        return True
    return meta.generations[-1].number <= state.highest_lost_generation


def start_generation(state: GroupState, meta: StreamMeta) -> tuple[StreamMeta, GroupState]:
    """Start a new generation on the stream, and return the updated stream metadata and group state.

    Generations come from one counter per shard, and shards allocate disjoint numbers, so no two streams start the same
    generation. An offset of one stream is therefore never valid in another that did not inherit it.
    """
    # Generations must be unique among all streams, not only between a fork and its source. Suppose that ``a`` and ``b``
    # share a generation, ``b`` is deleted, and a fork of ``a`` is created at its path. The old offsets of ``b`` would
    # then be valid in the fork.
    generation = state.next_number(state.generation_floor)
    meta = replace(
        meta, awaits_first_append=False, generations=(*meta.generations, Generation(generation, start=meta.tail))
    )
    return meta, replace(state, generation_floor=generation)


def raise_generation_floor(state: GroupState, generation: int) -> GroupState:
    """Return the state in which all new generations are above ``generation``, which another shard allocated.

    A fork must raise the floor to the newest generation that it inherits, because its offsets have to keep increasing.
    """
    return replace(state, generation_floor=max(state.generation_floor, generation))


def skip_lost_generations(state: GroupState, jitter: int) -> GroupState:
    """Return the group state after an unsafe recovery, which restarts the cluster from a single data directory.

    No surviving stream has a generation above ``generation_floor``. Generations allocated by lost entries exceed that
    floor by less than ``MAX_LOST_GENERATIONS``. The new floor is above both. A lost fork may have raised the floor to
    that of another shard, so this must also be done with the highest floor of all shards (see ``recovery``).

    The group skips as many stream IDs, because clients, and forks and pins on other shards, may refer to lost streams.

    Both skips start above every possible seed. A lost entry may have seeded this group, or the shard that held
    the source of a lost fork.

    Args:
        state: The state in the surviving data directory.
        jitter: A random number below ``MAX_LOST_GENERATIONS``. It separates two recoveries from copies of the same
            directory, so that an offset from one is almost certainly invalid in the other.

    Raises:
        ValueError: The generations are exhausted, which takes hundreds of recoveries.
    """
    assert 0 <= jitter < MAX_LOST_GENERATIONS
    skipped = 1 + MAX_LOST_GENERATIONS + jitter
    floor = max(state.generation_floor, SEED_RANGE) + skipped
    # Fencing tokens start at the floor, and they are JSON numbers.
    if floor + MAX_LOST_GENERATIONS > MAX_SAFE_INTEGER:
        raise ValueError(f"cannot recover: offset generations are exhausted at generation {state.generation_floor}")
    next_stream_id = max(state.next_stream_id, SEED_RANGE) + skipped
    return mark_lost(replace(state, next_stream_id=next_stream_id), floor)


def mark_lost(state: GroupState, floor: int) -> GroupState:
    """Return the state in which no generation and no fencing token up to ``floor`` is issued again."""
    return replace(state, generation_floor=floor, highest_lost_generation=floor, fencing_floor=floor)
