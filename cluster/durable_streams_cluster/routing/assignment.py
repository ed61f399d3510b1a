"""The assignment of slots to a new shard, and the check that a node's settings match its data."""

import asyncio

from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.routing.directory import build_mismatch_error
from durable_streams_cluster.streams.commands import AssignSlots
from durable_streams_cluster.streams.group_state import GroupState
from durable_streams_proto.slots import SlotMap

RETRY_INTERVAL_S = 0.2


def check_assignment(state: GroupState, shard: int, shard_count: int) -> bool:
    """Return whether a group may serve as ``shard`` of ``shard_count``, or False if it first needs its slots.

    Raises:
        ConfigError: The group's data belongs to another shard number or shard count.
    """
    if (state.shard, state.shard_count) == (shard, shard_count):
        return True
    if state.shard_count == 1 and state.next_stream_id == 1:
        return False
    raise build_mismatch_error(state.shard, state.shard_count, shard, shard_count)


def is_assigned(state: GroupState, shard: int, shard_count: int) -> bool:
    """Return whether a group has its slots and, unless it is shard 0, its deployment ID. Raises ConfigError."""
    return check_assignment(state, shard, shard_count) and (shard == 0 or bool(state.deployment))


async def assign_slots(group: GroupHandle, shard: int, slots: SlotMap, deployment: str = "") -> None:
    """Return once the local replica has applied the shard's assignment. Raises ConfigError if it has another one."""
    while not is_assigned(group.view.group_state(), shard, slots.shard_count):
        try:
            await group.propose(AssignSlots(shard, slots.shard_count, slots.ranges_of(shard), deployment))
        except ClusterError as error:
            if not (error.retryable or error.maybe_applied):
                raise
            await asyncio.sleep(RETRY_INTERVAL_S)
