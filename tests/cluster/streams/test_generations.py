"""The counters of a new or recovered group: above all lost values, and within the range of offsets."""

import pytest

from durable_streams_cluster.common.limits import MAX_SAFE_INTEGER
from durable_streams_cluster.streams.commands import Create
from durable_streams_cluster.streams.generations import (
    MAX_LOST_GENERATIONS,
    SEED_EPOCH_MS,
    SEED_RANGE,
    seed_counters,
    skip_lost_generations,
    start_generation,
)
from durable_streams_cluster.streams.group_state import GroupState
from durable_streams_cluster.streams.offsets import Offset, parse
from tests.cluster.streams.harness import Machine

MAX_RECOVERABLE_FLOOR = MAX_SAFE_INTEGER - 3 * MAX_LOST_GENERATIONS
"""The highest floor from which a recovery with the largest jitter still leaves enough generations."""


def test_new_floor_is_above_all_lost_generations() -> None:
    state = skip_lost_generations(GroupState(SEED_RANGE + 7, SEED_RANGE + 41), 0)
    floor = SEED_RANGE + 42 + MAX_LOST_GENERATIONS
    assert state == GroupState(SEED_RANGE + 8 + MAX_LOST_GENERATIONS, floor, floor, fencing_floor=floor)
    assert (
        skip_lost_generations(state, 3).highest_lost_generation
        == state.highest_lost_generation + MAX_LOST_GENERATIONS + 4
    )


def test_recovery_fails_when_generations_are_exhausted() -> None:
    newest = (
        skip_lost_generations(GroupState(1, MAX_RECOVERABLE_FLOOR), MAX_LOST_GENERATIONS - 1).generation_floor
        + MAX_LOST_GENERATIONS
    )
    assert parse(str(Offset(newest, 0))) == Offset(newest, 0)
    with pytest.raises(ValueError, match=f"offset generations are exhausted at generation {MAX_RECOVERABLE_FLOOR + 1}"):
        skip_lost_generations(GroupState(1, MAX_RECOVERABLE_FLOOR + 1), MAX_LOST_GENERATIONS - 1)


def test_only_first_stream_seeds_counters() -> None:
    stream_id, state = seed_counters(GroupState(shard=3, shard_count=4), SEED_EPOCH_MS + 256).allocate_stream_id()
    assert stream_id == 256_003
    assert state.generation_floor == 256_000
    assert seed_counters(state, SEED_EPOCH_MS + 10**6) == state


@pytest.mark.parametrize("wall_ms", [0, SEED_EPOCH_MS - 1, SEED_EPOCH_MS, 2**62])
def test_seed_changes_with_any_clock(wall_ms: int) -> None:
    old = seed_counters(GroupState(), wall_ms)
    new = seed_counters(GroupState(), wall_ms + 1)
    assert abs(new.generation_floor - old.generation_floor) >= 1000
    assert abs(new.next_stream_id - old.next_stream_id) >= 1000


@pytest.mark.parametrize("survivor", [GroupState(), GroupState(7, 41)], ids=["empty", "seeded earlier"])
def test_recovery_skips_highest_lost_seed(survivor: GroupState) -> None:
    lost = seed_counters(GroupState(), SEED_EPOCH_MS - 1)
    state = seed_counters(skip_lost_generations(survivor, 0), SEED_EPOCH_MS)
    assert state.generation_floor > lost.generation_floor + MAX_LOST_GENERATIONS
    assert state.next_stream_id > lost.next_stream_id + MAX_LOST_GENERATIONS


@pytest.mark.parametrize("wall_ms", [0, SEED_EPOCH_MS + SEED_RANGE // 1000 - 1, 2**62])
def test_any_clock_leaves_room_for_hundreds_of_recoveries(wall_ms: int) -> None:
    state = seed_counters(GroupState(), wall_ms)
    for _ in range(299):
        state = skip_lost_generations(state, MAX_LOST_GENERATIONS - 1)
    assert state.next_stream_id < MAX_SAFE_INTEGER


def test_shards_with_same_floor_start_different_generations() -> None:
    machine = Machine()
    machine.apply(Create("s", "text/plain", None, None, False, b"", None))
    found = machine.store.committed.find_live("s")
    assert found is not None
    _, meta = found
    first, _ = start_generation(GroupState(shard=0, shard_count=2), meta)
    second, _ = start_generation(GroupState(shard=1, shard_count=2), meta)
    assert first.generation != second.generation
