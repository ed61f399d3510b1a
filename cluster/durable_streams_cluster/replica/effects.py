"""The output of a replica step, as plain data for the caller to execute."""

from collections.abc import Callable, Iterable

import msgspec

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import Event
from durable_streams_cluster.replica.conf_change import ConfChangeCompletion, MembershipApplied
from durable_streams_cluster.replica.feature_level import FeatureLevelApplied
from durable_streams_cluster.replica.messages import Envelope, RejectReason
from durable_streams_cluster.replica.notifier import AppendedRecords
from durable_streams_cluster.replica.snapshots import SnapshotInstalled, SnapshotSent
from durable_streams_cluster.replica.state_hash import HashMismatch
from durable_streams_cluster.storage.codecs import Proposal
from durable_streams_cluster.storage.kv import WriteBatch
from durable_streams_cluster.streams.outcomes import Outcome, RetryableRejection


class RemoteRead(msgspec.Struct, frozen=True):
    """A follower's ``ReadIndexRequest`` that needs an expiry check on the leader first."""

    sender: NodeId
    request_id: int
    renew_paths: tuple[str, ...]
    check_paths: tuple[str, ...]


type ReplicaEvent = Event | FeatureLevelApplied | MembershipApplied | SnapshotSent | SnapshotInstalled | HashMismatch


class Abandoned[W, R](msgspec.Struct, kw_only=True):
    """Tokens of requests that the replica no longer tracks.

    Attributes:
        withdrawn: Writes that certainly reached no log.
        unknown: Writes that may still be applied.
        reads: Read barriers.
    """

    withdrawn: list[W]
    unknown: list[W]
    reads: list[R]


CountReady = Callable[[Iterable[Proposal]], int | None]
"""Returns how many commands precede the first one that would wait for the disk, or None if there is no such command.

It also starts to load the data of all such commands, and a step follows when a load ends.
"""


class Effects[W](msgspec.Struct):
    """The work that one step requires. The package docstring gives the order in which to execute it."""

    batch: WriteBatch
    ready_seq: int = 0
    """Sequence number of the newest Ready that becomes durable with ``batch``."""
    must_sync: bool = False
    outbox: list[Envelope] = []
    """Messages to send in this order. They may be sent at once, because none depends on state that is not durable."""
    completions: list[tuple[W, Outcome | RetryableRejection]] = []
    """Tokens of applied writes, with their outcomes."""
    rejections: list[tuple[W, RejectReason]] = []
    """Tokens of writes that the leader rejected, with the reasons. They were certainly not stored."""
    unknown: list[W] = []
    """Tokens of applied writes whose outcomes are unknown, because a snapshot replaced their entries."""
    conf_changes: list[ConfChangeCompletion] = []
    """Results of configuration change requests."""
    remote_reads: list[RemoteRead] = []
    """Follower reads. The caller must expire or renew their streams, and then call ``Replica.start_remote_read``."""
    changed_paths: list[str] = []
    """Paths of the streams whose readers must be notified."""
    listing_changes: list[str] = []
    """Paths of the streams that were created, deleted or closed, or whose user metadata was replaced."""
    waits_for_disk: bool = False
    """Whether a committed entry was not applied because ``CountReady`` has held it back."""
    metadata_changes: list[tuple[str, str]] = []
    """The path and the user metadata of each command that may have stored user metadata."""
    appended: AppendedRecords = {}
    """The records that ``batch`` adds, which readers at the tail receive directly."""
    state_replaced: bool = False
    """Whether a snapshot replaced the state, so that all readers must be notified."""
    events: list[ReplicaEvent] = []
    batch_delay_ms: int = 0
    """If nonzero, writes are delayed for group commit, and a step is due after this long even without new input."""
    has_more: bool = False
    """Whether work remains, so that another step is due even without new input."""
