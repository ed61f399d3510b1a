"""Slot ownership: a shard's own log decides which streams it serves (docs/design/sharding.md#slots-and-ownership)."""

from msgspec.structs import replace

from durable_streams_cluster.streams.commands import AssignSlots
from durable_streams_cluster.streams.outcomes import SlotNotOwned, SlotsAssigned, SlotsConflict
from durable_streams_cluster.streams.view import GroupState, PutGroup, StreamView, Write


def assign_slots(state: GroupState, command: AssignSlots) -> tuple[SlotsAssigned | SlotsConflict, tuple[Write, ...]]:
    """Store the assignment, unless the group has another one or has already stored streams as the only shard."""
    assigned = replace(
        state, shard=command.shard, shard_count=command.shard_count, slots=command.ranges, deployment=command.deployment
    )
    if assigned == state or command.shard_count == state.shard_count == 1:
        return SlotsAssigned(), ()
    is_restored = replace(assigned, deployment="") == state
    if not is_restored and (state.shard_count > 1 or state.next_stream_id > 1):
        return SlotsConflict(state.shard, state.shard_count), ()
    return SlotsAssigned(), (PutGroup(assigned),)


def check_ownership(view: StreamView, path: str) -> SlotNotOwned | None:
    """Return the rejection if ``path`` belongs to another shard.

    A group stores streams only in its own slots, so a caller that has found the stream can skip this check.
    """
    state, slot = view.group_state(), view.slot_of(path)
    return None if state.owns(slot) else SlotNotOwned(slot, state.shard)
