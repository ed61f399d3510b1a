"""The state that a group stores besides its streams: counters, slots, backup holds, fork intents and pins."""

from msgspec.structs import replace

from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.common.limits import RESERVED_PREFIX
from durable_streams_cluster.streams.commands import Pin, WriteMode
from durable_streams_cluster.streams.metadata import ForkOrigin, StreamRef
from durable_streams_proto.slots import DIRECTORY_SLOT, MAX_SHARDS, SlotRange

WRITABLE = WriteMode.WRITABLE
"""The append path compares with this constant, because enum members and properties are slow to look up."""


class BackupHold(EncodedStruct, frozen=True, array_like=True):
    """A backup's hold on the shard, which began at cluster time ``since_ms`` (see ``holds``)."""

    backup_id: str
    since_ms: int


class ForkIntent(EncodedStruct, frozen=True, array_like=True):
    """The reservation of a path for a fork whose source is on another shard (see ``intents``)."""

    pin: Pin
    started_ms: int
    """Cluster time, ms."""


class ForkPin(EncodedStruct, frozen=True, array_like=True):
    """A source's record of a fork on another shard (see ``pins``)."""

    fork_ref: StreamRef
    fork_path: str
    origin: ForkOrigin
    pinned_ms: int
    """Cluster time, ms."""
    is_audited: bool = False


class GroupState(EncodedStruct, frozen=True, array_like=True):
    """A Raft group's counters and slots.

    Field order is the stored format: add fields only at the end and with a default.
    """

    next_stream_id: int = 1
    """The lowest stream ID that may still be allocated."""
    generation_floor: int = 0
    """An upper bound on the generations of all streams, including deleted ones. New generations start above it."""
    highest_lost_generation: int = 0
    """The highest generation that may have issued offsets for data that was lost in an unsafe recovery.

    Generations up to this one receive no more appends (see ``generations.skip_lost_generations``).
    """
    streams: int = 0
    """The number of streams outside the reserved prefix. Soft-deleted streams do not count."""
    internal_streams: int = 0
    """The number of streams that features keep under the reserved prefix."""
    shard: int = 0
    shard_count: int = 1
    slots: tuple[SlotRange, ...] = ()
    """The slots of this shard, with their epochs (see ``ownership``). Empty if it is the only shard."""
    intents: int = 0
    """The number of fork intents. While it is 0, no request needs to look for one."""
    holds: tuple[BackupHold, ...] = ()
    restored_from: str = ""
    """The ID of the backup from which the group was last restored, or empty. All shards must agree on it."""
    is_recovering: bool = False
    """Whether the shard has yet to reconcile with the others after an unsafe recovery (see ``recovery``)."""
    deployment: str = ""
    """The ID of the deployment in which a shard other than shard 0 has registered. A restore clears it."""
    last_purge: int = 0
    """The number of the last purge. A member that has not completed it starts an erasure cycle."""
    write_mode: WriteMode = WriteMode.WRITABLE
    origin: str = ""
    """The ID that clients pin, if the deployment continues another one after a split. Otherwise they pin its own."""
    fencing_floor: int = 0
    """An upper bound on the subscriptions' fencing tokens that were lost in a restore or an unsafe recovery."""
    is_tentative: bool = False
    """Whether the shard comes from a split and has never been writable, so that the operator may still discard it."""
    seal_id: str = ""
    """The ID of the current seal, or empty. A final backup with another ID may lack writes."""

    @property
    def is_read_only(self) -> bool:
        """Whether the shard rejects writes, because it is read-only or sealed."""
        return self.write_mode is not WRITABLE

    def owns(self, slot: int) -> bool:
        """Return whether this group serves the streams in ``slot``."""
        if self.shard_count == 1 or slot == DIRECTORY_SLOT:
            return self.shard == 0
        for owned in self.slots:  # noqa: SIM110 (every request calls this, and a generator is slower)
            if owned.start <= slot < owned.end:
                return True
        return False

    def next_number(self, floor: int) -> int:
        """Return the lowest number above ``floor`` that no other shard can allocate, for a stream ID or generation."""
        if self.shard_count == 1:
            return floor + 1
        return floor + 1 + (self.shard - floor - 1) % MAX_SHARDS

    def allocate_stream_id(self) -> tuple[int, GroupState]:
        """Return a stream ID that is unique among all shards, and the state after its allocation."""
        stream_id = self.next_number(self.next_stream_id - 1)
        return stream_id, replace(self, next_stream_id=stream_id + 1)

    def count_stream(self, path: str, change: int) -> GroupState:
        """Return the state after the stream at ``path`` was created (``change`` is 1) or deleted (-1)."""
        if path.startswith(RESERVED_PREFIX):
            return replace(self, internal_streams=self.internal_streams + change)
        return replace(self, streams=self.streams + change)
