"""Slot ownership: a shard's own log decides which streams it serves (docs/design/sharding.md#slots-and-ownership)."""

from msgspec.structs import replace

from durable_streams_cluster.streams.commands import AssignSlots, Command, ConfirmUnpin, Offload
from durable_streams_cluster.streams.group_state import GroupState
from durable_streams_cluster.streams.outcomes import SlotNotOwned, SlotsAssigned, SlotsConflict
from durable_streams_cluster.streams.view import StreamView
from durable_streams_cluster.streams.writes import PutGroup, Write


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


def check_slot(state: GroupState, slot: int) -> SlotNotOwned | None:
    """Return the rejection if ``slot`` belongs to another shard, whether or not this shard stores data in it."""
    return None if state.owns(slot) else SlotNotOwned(slot, state.shard)


def check_ownership(view: StreamView, path: str) -> SlotNotOwned | None:
    """Return the rejection if ``path`` belongs to another shard."""
    return check_slot(view.group_state(), view.slot_of(path))


def check_command(view: StreamView, command: Command) -> SlotNotOwned | None:
    """Return the rejection if the command concerns a stream of another shard."""
    if isinstance(command, Offload):
        return check_slot(view.group_state(), command.extent.block.ref.slot)
    if isinstance(command, ConfirmUnpin):
        return check_slot(view.group_state(), command.fork_ref.slot)
    return check_ownership(view, command.path) if command.path else None
