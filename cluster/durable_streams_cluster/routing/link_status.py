"""The status that a node reports on the links that it accepts."""

from collections.abc import Callable

from durable_streams_cluster.api.interface import StreamService
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.routing.messages import ShardStatus

UNAVAILABLE = ShardStatus(is_leader=False, leader="", last_stream_id=0, is_available=False)


def member_status(
    group: GroupHandle, local: StreamService, address_of: Callable[[NodeId], str], *, ignores_slots: bool = False
) -> ShardStatus:
    """Return a node's status for its own shard. ``address_of`` returns a member's address, or an empty string."""
    leader = group.leader
    is_starting = group.is_awaiting_slots and not ignores_slots
    return ShardStatus(
        is_leader=group.is_leader,
        leader=address_of(leader) if leader is not None else "",
        last_stream_id=local.last_stream_id(""),
        is_available=leader is not None and not (is_starting or group.is_isolated or group.has_failed),
        term=group.term,
        applied_index=group.view.applied.index,
    )
