"""Immutable snapshots of the driver's state, for readiness checks, membership and administration."""

from collections.abc import Mapping
from dataclasses import dataclass

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.driver.watchdog import PendingOperation
from durable_streams_cluster.raft import DiskPressure, FollowerStatus, Membership, Role


@dataclass(frozen=True, kw_only=True, slots=True)
class DiskStatus:
    """Free space on this node's disk.

    Attributes:
        free_bytes: Estimated free space; 0 for an in-memory store.
        size_bytes: Size of the file system; 0 for an in-memory store.
        rejects_writes: Whether free space is below the reserve, so that this node rejects appends as the leader.
        pressure: The level that this node reports to its peers.
        summary: A description for operators.
    """

    free_bytes: int
    size_bytes: int
    rejects_writes: bool
    pressure: DiskPressure
    summary: str


@dataclass(frozen=True, kw_only=True, slots=True)
class DriverStatus:
    """The local replica's state at one moment.

    Attributes:
        is_active_leader: See ``GroupHandle.is_active_leader``.
        was_leadership_transferred: Whether this node leads because the previous leader transferred leadership to it.
        leaderless_ticks: Ticks since a leader was last known.
        membership: The effective configuration, which may be uncommitted.
        removed_instances: Instance IDs whose removal has been applied and is therefore final.
        followers: Replication progress by member; empty unless this node is the leader.
        feature_level: The highest feature level applied.
        is_quorum_low_on_disk: Whether this leader rejects appends because too many members are low on disk space.
        overdue_operation: The storage operation that has missed its deadline, if any.
        removal_notice: Instructions for the operator if this node was removed from the cluster, otherwise empty.
    """

    role: Role
    term: Term
    leader: NodeId | None
    is_active_leader: bool
    was_leadership_transferred: bool
    is_sole_voter: bool
    leaderless_ticks: int
    membership: Membership
    removed_instances: tuple[int, ...]
    first_index: Index
    last_index: Index
    committed_index: Index
    applied_index: Index
    followers: Mapping[NodeId, FollowerStatus]
    feature_level: int
    disk: DiskStatus
    is_quorum_low_on_disk: bool
    overdue_operation: PendingOperation | None
    removal_notice: str

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader."""
        return self.role is Role.LEADER
