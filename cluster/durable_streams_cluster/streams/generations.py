"""Eras: which generation the offsets of an append carry, so that none ever means other bytes (DESIGN: Offsets)."""

from msgspec.structs import replace

from durable_streams_cluster.streams.metadata import Era, StreamMeta
from durable_streams_cluster.streams.offsets import MAX_PART
from durable_streams_cluster.streams.view import GroupState

LOST_GENERATIONS = 10**12
"""Nobody opens so many eras beyond what is known of a stream: a hundred thousand a second would take four months."""


def opens_era(state: GroupState, meta: StreamMeta) -> bool:
    """Whether the stream's next append opens a new era: its first own one, and its first after an unsafe recovery."""
    return meta.fresh or meta.generation <= state.lost_floor


def open_era(state: GroupState, meta: StreamMeta) -> tuple[StreamMeta, GroupState]:
    """Open a new era on the stream, and return the updated stream metadata and group state.

    Generations come from one counter per group, so no two streams open an era with the same generation. An offset of
    one stream is therefore never valid in another that did not inherit it.
    """
    # Unique generations for forks and their sources alone would not be enough. If ``a`` and ``b`` shared a generation,
    # ``b`` were deleted and a fork of ``a`` were created at its path, the old offsets of ``b`` would fit the fork.
    generation = state.generation_floor + 1
    meta = replace(meta, fresh=False, eras=(*meta.eras, Era(generation, start=meta.tail)))
    return meta, replace(state, generation_floor=generation)


def after_loss(state: GroupState, drawn: int) -> GroupState:
    """The group when it goes on from one directory, and what the others had is lost (unsafe recovery).

    No stream's generation is above the group's floor; what the lost ones opened is above that by less than
    ``LOST_GENERATIONS``. Every new era is above both.

    Args:
        state: as that directory has it.
        drawn: a random number below ``LOST_GENERATIONS``. Two recoveries of copies of one directory differ by it: an
            offset of one is, as good as surely, none of the other.

    Raises:
        ValueError: there are no generations left, after some thousands of recoveries.
    """
    assert 0 <= drawn < LOST_GENERATIONS
    floor = state.generation_floor + 1 + LOST_GENERATIONS + drawn
    if floor + LOST_GENERATIONS > MAX_PART:
        raise ValueError(f"the streams have come to generation {state.generation_floor}: no further recovery has room")
    return replace(state, generation_floor=floor, lost_floor=floor)
