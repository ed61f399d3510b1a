"""Immutable snapshots of a Raft core's state."""

import msgspec

from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.raft.messages import DiskPressure, EntryId, HardState
from durable_streams_cluster.raft.progress import ProgressState
from durable_streams_cluster.raft.state import Role


class FollowerStatus(msgspec.Struct, frozen=True):
    """The leader's view of one member's replication progress."""

    match: Index
    next: Index
    state: ProgressState
    active: bool
    """Whether the member responded in this or the previous quorum check interval, or was added since."""
    idle_ticks: int
    """Ticks since the last response; very large if there was none in this term."""
    disk_pressure: DiskPressure = DiskPressure.NORMAL
    """The disk pressure that the member last reported."""
    has_slow_storage: bool = False
    """Whether the member's storage is stalled or far slower than the leader's, so that it should not lead."""


class Status(msgspec.Struct, frozen=True):
    """A core's state at one moment."""

    role: Role
    hard_state: HardState
    leader: NodeId | None
    last: EntryId
    durable: Index
    committed: Index
    applied: Index
    transferee: NodeId | None
    followers: dict[NodeId, FollowerStatus]
