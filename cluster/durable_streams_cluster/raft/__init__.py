"""The Raft consensus algorithm as a deterministic, sans-I/O state machine.

``core.RaftCore`` is the entry point, and ``ready.Ready`` describes the loop that its caller must run.

Modules:
    messages, log, state: Wire types, the cached tail of the log, and a member's state.
    follower, election, leader: The behavior of each role.
    progress, quorum, read_index: Replication progress, majority arithmetic and linearizable reads.
    membership: Single-server configuration changes.
    rollback_detection, clock_skew: Detection of stale data directories and of diverging wall clocks.
    status: Snapshots of the core's state.

May depend only on ``common``. It must not read a clock, draw a random number or access a disk.
"""

from durable_streams_cluster.raft.core import FEATURE_LEVEL, RaftCore
from durable_streams_cluster.raft.log import LogReader
from durable_streams_cluster.raft.membership import (
    AddLearner,
    Change,
    Member,
    Membership,
    Objection,
    Promote,
    Readdress,
    Remove,
    ReplicaId,
    changed,
)
from durable_streams_cluster.raft.messages import (
    NOTHING,
    SCANT_BYTES,
    AppendEntries,
    AppendReply,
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
    Room,
    SnapshotMeta,
    TimeoutNow,
    VoteReply,
    entry_crc,
)
from durable_streams_cluster.raft.read_index import ReadContext
from durable_streams_cluster.raft.ready import (
    BecameLeader,
    Event,
    LeaderChanged,
    MembershipChanged,
    Ready,
    SnapshotNeeded,
    SteppedDown,
    Truncated,
)
from durable_streams_cluster.raft.rollback_detection import Begun, Lives
from durable_streams_cluster.raft.state import Role, Settings
from durable_streams_cluster.raft.status import Follower, Status

__all__ = [
    "FEATURE_LEVEL",
    "NOTHING",
    "SCANT_BYTES",
    "AddLearner",
    "AppendEntries",
    "AppendReply",
    "BecameLeader",
    "Begun",
    "Change",
    "Entry",
    "EntryId",
    "EntryKind",
    "Event",
    "Follower",
    "HardState",
    "Heartbeat",
    "HeartbeatReply",
    "InstallSnapshot",
    "LeaderChanged",
    "Lives",
    "LogReader",
    "Member",
    "Membership",
    "MembershipChanged",
    "Message",
    "Objection",
    "Outgoing",
    "Promote",
    "RaftCore",
    "ReadContext",
    "Readdress",
    "Ready",
    "Remove",
    "ReplicaId",
    "RequestVote",
    "Role",
    "Room",
    "Settings",
    "SnapshotMeta",
    "SnapshotNeeded",
    "Status",
    "SteppedDown",
    "TimeoutNow",
    "Truncated",
    "VoteReply",
    "changed",
    "entry_crc",
]
