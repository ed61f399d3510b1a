"""Coordination of snapshot sending and receiving (``snapshots``) with the Raft core."""

from collections.abc import Collection

from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.raft import Event, MembershipChanged, RaftCore, SnapshotNeeded, SteppedDown
from durable_streams_cluster.replica.effects import Effects
from durable_streams_cluster.replica.feature_level import FeatureLevels
from durable_streams_cluster.replica.messages import Envelope, SnapshotChunk, SnapshotChunkAck
from durable_streams_cluster.replica.snapshots import ReceivedSnapshot, SnapshotReceiver, SnapshotSender
from durable_streams_cluster.storage.kv import KvView
from durable_streams_cluster.storage.stream_reader import StreamReader


class SnapshotTransfer:
    """The snapshots that this node is sending or receiving. The replica installs a received one."""

    def __init__(self, *, kv: KvView, view: StreamReader, core: RaftCore, levels: FeatureLevels) -> None:
        self.sender = SnapshotSender(kv, view)
        self.receiver = SnapshotReceiver(kv)
        self._core = core
        self._levels = levels
        self.complete: ReceivedSnapshot | None = None
        """A fully stored snapshot that waits to be installed. The replica resets this attribute when it does."""

    def tick(self, transferring: Collection[NodeId]) -> None:
        """Time out stalled transfers. A completely received snapshot never times out."""
        for node in self.sender.tick(transferring):
            self._core.report_snapshot_done(node)
        if self.complete is None:
            self.receiver.tick(transferring)

    def on_event(self, event: Event) -> None:
        """Start or cancel outgoing transfers."""
        if isinstance(event, SnapshotNeeded):
            self.sender.start(event.node)
        elif isinstance(event, MembershipChanged):
            self.sender.retain_members(self._core.membership.nodes)
        elif isinstance(event, SteppedDown):
            self.sender.cancel_all()

    def on_ack[W](self, effects: Effects[W], follower: NodeId, ack: SnapshotChunkAck) -> None:
        """Process a follower's acknowledgement of a chunk."""
        sent = self.sender.on_ack(follower, ack)
        if sent is not None:
            effects.events.append(sent)
            self._core.report_snapshot_done(follower)

    def accepts(self, chunk: SnapshotChunk) -> bool:
        """Return False for a chunk from a deposed leader, or a duplicate of a complete snapshot.

        Only the leader of a term sends chunks in it, so this node need not know the leader. After a write stall, the
        queued chunks arrive before the next heartbeat.
        """
        return chunk.term == self._core.term and self.complete is None

    def on_chunk[W](self, effects: Effects[W], leader: NodeId, chunk: SnapshotChunk) -> None:
        """Stage a chunk that passed ``accepts``, and acknowledge it unless it completes the snapshot."""
        result = self.receiver.on_chunk(effects.batch, leader, chunk)
        if isinstance(result, ReceivedSnapshot):
            self._levels.check(result.applied.feature_level, f"the snapshot from {leader}")
            self.complete = result
        elif result is not None:
            effects.outbox.append(Envelope(leader, result))

    def advance[W](self, effects: Effects[W]) -> bool:
        """Send the next chunks, and delete some keys of obsolete snapshots. Return whether another step has work."""
        has_more = self.receiver.sweep(effects.batch) or self.complete is not None
        if not self.sender.transfers:
            return has_more
        for follower, chunk in self.sender.take_chunks(self._core.term):
            effects.outbox.append(Envelope(follower, chunk))
        return has_more or self.sender.has_more

    def oldest_needed_index(self) -> Index | None:
        """Return the oldest log index from which a follower continues, now or after its snapshot."""
        return min(
            (index for index in (self._core.min_active_match, self.sender.pinned_index) if index is not None),
            default=None,
        )
