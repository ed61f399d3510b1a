"""The leader's replication progress and flow control for one follower (thesis 10.2.1; etcd's ``Progress``)."""

from collections import deque
from enum import Enum

from durable_streams_cluster.common.ids import Index
from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.raft.messages import DiskPressure, EntryId

LARGE_MESSAGE_BYTES = MIB
"""A message above this size holds a single large entry and is sent on a separate transport stream."""
LARGE_MESSAGE_TICKS = 40
BYTES_PER_TICK = 256 * KIB
"""A large message counts as in flight for a base timeout plus one tick per ``BYTES_PER_TICK`` bytes, plus the duration
of a slow transfer.

Heartbeat replies say nothing about it, because heartbeats overtake it. The transport reports broken connections, so
this timeout only covers messages that the peer dropped.
"""
LARGE_PROBE_BYTES = 64 * KIB
"""A probe above this size gets the same timeout. Repeating it after every heartbeat would congest a slow network."""


NEVER_ACTIVE_TICKS = 1 << 30
"""The initial idle time in ticks, larger than any real value."""


class ProgressState(Enum):
    """The mode in which the leader sends entries to a follower."""

    PROBE = "probe"
    """The point at which the logs diverge is unknown. The leader sends one message and waits for the reply."""
    REPLICATE = "replicate"
    """The leader pipelines messages and optimistically assumes that they arrive."""
    SNAPSHOT = "snapshot"
    """The follower needs compacted entries. The leader sends no entries until the snapshot transfer ends."""


class Progress:
    """The replication state of one follower.

    Invariants (see ``check``): match < next. Messages are in flight only in the replicate state; they are ordered, end
    below ``next`` and fit in the window.
    """

    def __init__(self, next_index: Index, max_messages: int, max_bytes: int) -> None:
        self.state = ProgressState.PROBE
        self.match = Index(0)
        """The last index known to match the leader's log and to be durable on the follower."""
        self.next = next_index
        """The index of the next entry to send."""
        self.commit_sent = Index(0)
        """The last commit index sent to the follower."""
        self.recent_active = True
        """Whether the follower responded since the last quorum check."""
        self.previously_active = True
        """Whether the follower responded between the last two quorum checks."""
        self.idle_ticks = NEVER_ACTIVE_TICKS
        """Ticks since the last response. Unlike the two flags above, it grants a new follower no grace period."""
        self.disk_pressure = DiskPressure.NORMAL
        """The disk pressure that the follower last reported."""
        self.storage_delay_ticks = 0
        """The storage delay that the follower last reported."""
        self.probe_sent = False
        self.needs_empty_append = False
        """Whether to send an empty append, even if the window is full, because a message may have been lost.

        The window is not reset: the follower's disk may just be stalled, and more entries would fill its memory.
        """
        self._large_message_ticks = 0
        """Ticks until the large message in flight is considered lost."""
        self._is_transferring = False
        """Whether a slow transfer was making progress at the last tick, so that sent messages may still arrive."""
        self._match_at_last_heartbeat = Index(0)
        self._max_messages = max_messages
        self._max_bytes = max_bytes
        self._inflight: deque[tuple[Index, int]] = deque()
        """The last index and the size in bytes of each in-flight message."""
        self._inflight_bytes = 0

    @property
    def is_paused(self) -> bool:
        """Whether sending must wait for space in the window, for the reply to a probe, or for a snapshot."""
        match self.state:
            case ProgressState.PROBE:
                return self.probe_sent
            case ProgressState.REPLICATE:
                full = len(self._inflight) >= self._max_messages or self._inflight_bytes >= self._max_bytes
                return full or (bool(self._inflight) and self._inflight[-1][1] > LARGE_MESSAGE_BYTES)
            case ProgressState.SNAPSHOT:
                return True

    def must_drain_before(self, size: int) -> bool:
        """Return whether a message of ``size`` bytes must wait until no other message is in flight.

        A large message uses a separate transport stream, so it could be reordered with other messages. The follower
        would then reject the first to arrive, and the leader would resend all of them, including the large one.
        """
        return size > LARGE_MESSAGE_BYTES and bool(self._inflight)

    def on_sent(self, last: Index, size: int, commit: Index) -> None:
        """Record a sent message of ``size`` bytes that ends at ``last`` (``next - 1`` if it has no entries)."""
        self.commit_sent = commit
        self.needs_empty_append = False
        if size > LARGE_MESSAGE_BYTES or (size > LARGE_PROBE_BYTES and self.state is ProgressState.PROBE):
            self._large_message_ticks = LARGE_MESSAGE_TICKS + size // BYTES_PER_TICK
        if self.state is ProgressState.PROBE:
            self.probe_sent = True
        elif last >= self.next:
            self._inflight.append((last, size))
            self._inflight_bytes += size
            self.next = Index(last + 1)

    def pause_probe(self) -> None:
        """Pause probing, because the follower has no disk space for the next entry."""
        assert self.state is ProgressState.PROBE
        self.probe_sent = True

    def tick(self, *, retry_full_disk: bool, is_transferring: bool) -> None:
        """Advance the timers by one tick.

        With ``retry_full_disk``, allow the next probe to a follower whose disk is full. Retrying on each reply instead
        would resend the dropped entries in a busy loop.
        """
        self.idle_ticks += 1
        self._is_transferring = is_transferring
        if not is_transferring:
            self._large_message_ticks = max(0, self._large_message_ticks - 1)
        if retry_full_disk and self.disk_pressure is DiskPressure.FULL:
            self.probe_sent = False

    def on_ack(self, match: Index) -> bool:
        """Record an acknowledgement up to ``match``, end any probe, and return whether the match index advanced."""
        advanced = match > self.match
        if advanced:
            self._large_message_ticks = 0
        self.match = max(self.match, match)
        self.next = max(self.next, Index(self.match + 1))
        while self._inflight and self._inflight[0][0] <= match:
            self._inflight_bytes -= self._inflight.popleft()[1]
        if self.state is ProgressState.PROBE:
            self.resume()
        return advanced

    def on_reject(self, rejected_index: Index, match_hint: Index) -> bool:
        """Handle a rejected append by moving ``next`` back.

        Args:
            rejected_index: The index of the previous entry that the follower did not have.
            match_hint: The last index at which the two logs may match.

        Returns:
            False if the rejection is stale and was ignored.
        """
        if self.state is ProgressState.REPLICATE:
            if rejected_index <= self.match:
                return False
            self.become_probe(Index(self.match + 1))
            self.next = max(Index(self.match + 1), min(rejected_index, Index(match_hint + 1)))
            return True
        if self.state is ProgressState.SNAPSHOT or rejected_index != self.next - 1:
            return False
        self.next = max(Index(self.match + 1), min(rejected_index, Index(match_hint + 1)))
        self.probe_sent = False
        self._large_message_ticks = 0
        return True

    def on_heartbeat_reply(self, leader_last: EntryId, disk_pressure: DiskPressure = DiskPressure.NORMAL) -> None:
        """Handle a heartbeat reply. Suspect message loss if a lagging follower's match index has not advanced."""
        self.recent_active = True
        self.idle_ticks = 0
        self.disk_pressure = disk_pressure
        if disk_pressure is DiskPressure.FULL:
            # The follower drops the in-flight entries. Probe with what it can accept, one message at a time.
            self.needs_empty_append = False
            self._large_message_ticks = 0
            if self.state is ProgressState.REPLICATE:
                self.become_probe(Index(self.match + 1))
            return
        if self._large_message_ticks or self._is_transferring:
            return
        self.probe_sent = False
        if (
            self.state is ProgressState.REPLICATE
            and self.match < leader_last.index
            and self.match == self._match_at_last_heartbeat
        ):
            self.needs_empty_append = True
        self._match_at_last_heartbeat = self.match

    def on_unreachable(self) -> None:
        """Handle a possible message loss. An outstanding probe is repeated only after the next heartbeat reply."""
        self._large_message_ticks = 0
        if self.state is ProgressState.REPLICATE:
            self.become_probe(Index(self.match + 1))
            self.probe_sent = self._is_transferring  # The loss may be on another lane than the entries in transit.

    def become_probe(self, next_index: Index) -> None:
        """Enter the probe state, to find the point at which the logs diverge."""
        self._reset(ProgressState.PROBE)
        self.next = max(next_index, Index(self.match + 1))

    def resume(self) -> None:
        """Resume from the match index: pipelined, or one message at a time if the follower's disk is full."""
        if self.disk_pressure is DiskPressure.FULL:
            self.become_probe(Index(self.match + 1))
        else:
            self.become_replicate()

    def become_replicate(self) -> None:
        """Enter the replicate state, starting after the match index."""
        self._reset(ProgressState.REPLICATE)
        self.next = Index(self.match + 1)

    def become_snapshot(self) -> None:
        """Enter the snapshot state, which pauses replication until the snapshot transfer succeeds or fails."""
        self._reset(ProgressState.SNAPSHOT)

    def _reset(self, state: ProgressState) -> None:
        self.state = state
        self.probe_sent = self.needs_empty_append = False
        self._large_message_ticks = 0
        self._inflight.clear()
        self._inflight_bytes = 0

    def check(self) -> None:
        """Assert the invariants."""
        assert self.match < self.next
        assert self.state is ProgressState.REPLICATE or not self._inflight
        assert len(self._inflight) <= self._max_messages
        assert self._inflight_bytes == sum(size for _, size in self._inflight)
        assert list(self._inflight) == sorted(self._inflight)
        assert all(index < self.next for index, _ in self._inflight)
