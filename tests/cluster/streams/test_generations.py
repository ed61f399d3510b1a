"""The generation floor after an unsafe recovery: above all lost generations, and within the range of offsets."""

import pytest

from durable_streams_cluster.streams.generations import MAX_LOST_GENERATIONS, skip_lost_generations
from durable_streams_cluster.streams.offsets import MAX_OFFSET_PART, Offset, parse
from durable_streams_cluster.streams.view import GroupState

MAX_RECOVERABLE_FLOOR = MAX_OFFSET_PART - 3 * MAX_LOST_GENERATIONS
"""The highest floor from which a recovery with the largest jitter still leaves enough generations."""


def test_new_floor_is_above_all_lost_generations() -> None:
    state = skip_lost_generations(GroupState(7, 41), 0)
    floor = 42 + MAX_LOST_GENERATIONS
    assert state == GroupState(7, floor, floor, fencing_floor=floor)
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
