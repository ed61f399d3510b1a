"""Value types of the Raft core: log entries, hard state, snapshot metadata and the messages between nodes.

Every message carries its sender's term at the time of creation. The sender's name, cluster and instance ID are
properties of the connection (see ``transport``), so messages from other clusters never reach the core.
"""

from collections.abc import Iterable
from enum import IntEnum
from struct import Struct as Layout
from zlib import crc32

import msgspec

from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.raft.membership import Membership


class EntryKind(IntEnum):
    """The type of a log entry. The values are stored on disk and must never be reused."""

    NOOP = 1
    """A new leader's first entry. Committing it commits all earlier entries (thesis 3.6.2)."""
    COMMANDS = 2
    MEMBERSHIP = 3
    """A configuration change. The data is the encoded membership that is in effect from this entry on."""


class Entry(EncodedStruct, frozen=True, array_like=True):
    """A log entry. The core interprets ``data`` only for membership entries.

    The leader computes the checksum once, and every hop verifies it.
    """

    term: Term
    index: Index
    kind: EntryKind
    feature_level: int
    """The feature level that a replica must support to apply this entry."""
    cluster_ms: int
    wall_ms: int
    data: bytes
    crc: int = 0


FULL_DISK_MESSAGE_BYTES = 16 * KIB
"""Maximum size of the entries in one message to a follower whose disk is full."""


def data_bytes(entries: Iterable[Entry]) -> int:
    """Return the total size of the entries' data."""
    size = 0
    for entry in entries:  # There is usually one entry, for which ``sum`` of a generator takes three times as long.
        size += len(entry.data)
    return size


def consumes_disk_space(entry: Entry) -> bool:
    """Return whether an entry uses significant disk space. Other entries cost no more than an election does."""
    return entry.kind is EntryKind.COMMANDS


class EntryId(EncodedStruct, frozen=True, array_like=True):
    """The term and index of an entry. Two logs with the same ID are identical up to it (thesis 3.5, log matching)."""

    term: Term
    index: Index


ZERO_ENTRY_ID = EntryId(Term(0), Index(0))
"""The position before the first entry of any log."""


class HardState(EncodedStruct, frozen=True, array_like=True):
    """The state that must be durable before any reply that depends on it is sent (thesis 3.3)."""

    term: Term = Term(0)
    vote: NodeId | None = None


class SnapshotMeta(EncodedStruct, frozen=True, array_like=True):
    """The last entry that a snapshot includes, and the membership at that entry."""

    last: EntryId
    membership: Membership


_CRC_HEADER = Layout(">QQBHQQ")


def entry_crc(entry: Entry) -> int:
    """Return the CRC-32 of the entry's term, index, kind, feature level, timestamps and data."""
    header = _CRC_HEADER.pack(entry.term, entry.index, entry.kind, entry.feature_level, entry.cluster_ms, entry.wall_ms)
    return crc32(entry.data, crc32(header))


class DiskPressure(IntEnum):
    """A member's level of disk pressure. Higher values mean less free disk space."""

    NORMAL = 0
    MODERATE = 1
    """Writes are accepted, but leadership should move to a member without disk pressure."""
    HIGH = 2
    """Writes that only add data are rejected if the leader or a majority is at this level."""
    FULL = 3
    """Only the entries that consensus needs are accepted, and at most a few small commands."""


# --------------------------------------------------------------------------------------------------------- messages


class RequestVote(EncodedStruct, frozen=True, array_like=True, tag=1):
    """A request for a vote (thesis 3.4) or a pre-vote (thesis 9.6)."""

    term: Term
    """The term in which the candidate campaigns, or would campaign after a pre-vote."""
    last: EntryId
    """The candidate's last entry."""
    pre_vote: bool = False
    """Whether this is a pre-vote, which changes no term or vote."""
    transfer: bool = False
    """Whether this election is a leadership transfer, which overrides the leader lease (thesis 4.2.3)."""


class VoteReply(EncodedStruct, frozen=True, array_like=True, tag=2):
    """The reply to ``RequestVote``."""

    term: Term
    """The voter's term."""
    request_term: Term
    """The term of the request, which identifies late replies to earlier requests."""
    granted: bool
    pre_vote: bool = False


class AppendEntries(EncodedStruct, frozen=True, array_like=True, tag=3):
    """A request to replicate entries (thesis 3.5). If empty, it probes for ``previous`` and sends the commit index."""

    term: Term
    previous: EntryId
    entries: tuple[Entry, ...]
    commit: Index
    needs_reply: bool = True
    """False for a pure commit notification, which goes to a follower that has been sent all earlier entries.

    The follower then replies only to reject it. Each append costs three messages per follower (entries, acknowledgement
    and commit notification), and this avoids a fourth.
    """


class AppendReply(EncodedStruct, frozen=True, array_like=True, tag=4):
    """The reply to ``AppendEntries``, sent once the acknowledged entries are durable."""

    term: Term
    match: Index
    """The last durable index that matches the leader's log. In a rejection, the unmatched ``previous.index``."""
    rejected: bool = False
    hint: EntryId = ZERO_ENTRY_ID
    """In a rejection, the follower's last entry that may match the leader's log."""


class Heartbeat(EncodedStruct, frozen=True, array_like=True, tag=5):
    """The leader's periodic liveness message. ``commit`` never exceeds the follower's match index."""

    term: Term
    commit: Index
    round: int
    """The latest read index round. The reply confirms the sender's leadership for that round (see ``read_index``)."""
    cluster_ms: int = 0
    """The leader's cluster time. A new leader continues from a higher value (docs/design/time.md)."""
    durable: Index = Index(0)
    """The leader's last durable index if that entry is from the current term, otherwise 0.

    Followers use it to detect a later rollback of the leader's data directory (see ``rollback_detection``).
    """


class HeartbeatReply(EncodedStruct, frozen=True, array_like=True, tag=6):
    """The reply to ``Heartbeat``. With round 0, also the reply to entries dropped because the disk is full."""

    term: Term
    round: int
    disk_pressure: DiskPressure = DiskPressure.NORMAL
    """The follower's disk pressure."""
    wall_ms: int = 0
    """The follower's wall time, in Unix milliseconds (see ``clock_skew``)."""
    storage_delay_ticks: int = 0
    """The delay of the follower's storage (see ``storage_health``)."""


class InstallSnapshot(EncodedStruct, frozen=True, array_like=True, tag=7):
    """A snapshot that has been fully received and verified (thesis 5.3; chunks are handled outside the core)."""

    term: Term
    meta: SnapshotMeta


class TimeoutNow(EncodedStruct, frozen=True, array_like=True, tag=8):
    """A request to campaign immediately, which completes a leadership transfer (thesis 3.10)."""

    term: Term


Message = (
    RequestVote | VoteReply | AppendEntries | AppendReply | Heartbeat | HeartbeatReply | InstallSnapshot | TimeoutNow
)


class Outgoing(msgspec.Struct, frozen=True):
    """A message and its recipient."""

    to: NodeId
    message: Message
