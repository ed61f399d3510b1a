"""The Raft consensus algorithm as a deterministic, sans-I/O state machine.

``core.RaftCore`` is the entry point, and ``ready.Ready`` describes the loop that its caller must run.

Modules:
    messages, log, state: Wire types, the cached tail of the log, and a member's state.
    follower, election, leader: The behavior of each role.
    progress, quorum, read_index: Replication progress, majority arithmetic and linearizable reads.
    membership: Single-server configuration changes.
    rollback_detection, clock_skew: Detection of stale data directories and of diverging wall clocks.
    storage_health: The rules that keep leadership away from stalled or slow storage.
    status: Snapshots of the core's state.

May depend only on ``common``. It must not read a clock, draw a random number or access a disk.
"""

from durable_streams_cluster.raft.core import FEATURE_LEVEL, RaftCore
from durable_streams_cluster.raft.log import LogReader
from durable_streams_cluster.raft.membership import (
    AddLearner,
    ConfChange,
    ConfChangeRejection,
    Member,
    Membership,
    Promote,
    Remove,
    ReplicaId,
    UpdateAddress,
    apply_change,
)
from durable_streams_cluster.raft.messages import (
    FULL_DISK_MESSAGE_BYTES,
    ZERO_ENTRY_ID,
    AppendEntries,
    AppendReply,
    DiskPressure,
    Entry,
    EntryId,
    EntryKind,
    HardState,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    Outgoing,
    RequestVote,
    SnapshotMeta,
    TimeoutNow,
    VoteReply,
    data_bytes,
    entry_crc,
)
from durable_streams_cluster.raft.read_index import ReadContext
from durable_streams_cluster.raft.ready import (
    BecameLeader,
    Event,
    LeaderChanged,
    LogTruncated,
    MembershipChanged,
    Ready,
    SlowLeaderTransfer,
    SnapshotNeeded,
    SteppedDown,
)
from durable_streams_cluster.raft.rollback_detection import RollbackDetector, StartupState
from durable_streams_cluster.raft.state import RaftConfig, Role
from durable_streams_cluster.raft.status import FollowerStatus, Status
from durable_streams_cluster.raft.storage_health import StorageDelay

__all__ = [
    "FEATURE_LEVEL",
    "FULL_DISK_MESSAGE_BYTES",
    "ZERO_ENTRY_ID",
    "AddLearner",
    "AppendEntries",
    "AppendReply",
    "BecameLeader",
    "ConfChange",
    "ConfChangeRejection",
    "DiskPressure",
    "Entry",
    "EntryId",
    "EntryKind",
    "Event",
    "FollowerStatus",
    "HardState",
    "Heartbeat",
    "HeartbeatReply",
    "InstallSnapshot",
    "LeaderChanged",
    "LogReader",
    "LogTruncated",
    "Member",
    "Membership",
    "MembershipChanged",
    "Message",
    "Outgoing",
    "Promote",
    "RaftConfig",
    "RaftCore",
    "ReadContext",
    "Ready",
    "Remove",
    "ReplicaId",
    "RequestVote",
    "Role",
    "RollbackDetector",
    "SlowLeaderTransfer",
    "SnapshotMeta",
    "SnapshotNeeded",
    "StartupState",
    "Status",
    "SteppedDown",
    "StorageDelay",
    "TimeoutNow",
    "UpdateAddress",
    "VoteReply",
    "apply_change",
    "data_bytes",
    "entry_crc",
]
