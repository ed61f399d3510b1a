"""Snapshot sender and receiver, for followers that need compacted log entries (thesis 5).

The leader pins its state at one log entry and sends it in chunks, with a small window in flight. The follower stores
the chunks under a new install epoch while it keeps serving its current state. When the snapshot is complete, the
follower switches to it in one atomic batch, which also writes the applied state and the sessions and empties the log.
It then garbage-collects the previous state and any incomplete snapshots.

After a broken connection, the leader resends from the first unacknowledged chunk. After any other failure, it starts a
new attempt, which the follower stores under the next epoch.

See docs/design/storage.md#snapshots.
"""

from collections import deque
from collections.abc import Collection

import msgspec

from durable_streams_cluster.common.errors import CorruptData, NewerBuildRequired
from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.raft import EntryId, Membership
from durable_streams_cluster.replica.messages import SnapshotChunk, SnapshotChunkAck
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.codecs import AppliedState, InstallEpochs, Session
from durable_streams_cluster.storage.kv import ColumnFamily, KvView, WriteBatch
from durable_streams_cluster.storage.snapshot import Pair, SnapshotEpochGc, SnapshotExport, is_group_key, pairs_crc
from durable_streams_cluster.storage.stream_reader import StreamReader

CHUNK_BYTES = 256 * KIB
CHUNK_PAIRS = 250
"""Limits of a chunk, which takes about 2 ms to read or write. A larger value is sent in a chunk of its own."""
WINDOW_CHUNKS = 4
WINDOW_BYTES = WINDOW_CHUNKS * CHUNK_BYTES
"""Limits on the chunks in flight to one follower.

Without the byte limit, oversized chunks would queue up on a slow network and in the receiver's memory.
"""
BYTES_PER_TICK = 4 * MIB
"""Rate limit for all followers together: 80 MiB/s at 50 ms per tick. Appends share the same disks and event loop."""
SEND_TIMEOUT_TICKS = 600
"""An attempt fails after this many ticks without an acknowledgement. This is longer than a write stall lasts."""
RESEND_TICKS = 200
"""The chunks in flight are presumed lost and are resent after this many ticks without an acknowledgement."""
RECEIVE_TIMEOUT_TICKS = 2 * SEND_TIMEOUT_TICKS
"""The receiver discards an incomplete snapshot after this many ticks without a chunk.

None of the three timeouts counts the ticks in which a slow transfer makes progress. A chunk may contain one large
append, and on a slow network a second copy would only delay the first.
"""
SWEEP_KEYS = 64
"""Number of keys that garbage collection examines in one step."""
MAX_METADATA_KEYS = 8192
"""Maximum number of group metadata keys (mostly sessions) in a snapshot. They stay in memory until it is complete."""


class SnapshotSent(msgspec.Struct, frozen=True):
    """Event: follower ``to`` has received a snapshot that includes all entries up to ``last``."""

    to: NodeId
    last: EntryId
    size: int
    """Size of the snapshot in bytes."""


class SnapshotInstalled(msgspec.Struct, frozen=True):
    """Event: this node installed a snapshot from ``sender`` that includes all entries up to ``last``."""

    sender: NodeId
    last: EntryId


class _OutgoingSnapshot:
    def __init__(self, kv: KvView, view: StreamReader, attempt: int) -> None:
        self.last = EntryId(Term(view.applied.term), Index(view.applied.index))
        self.attempt = attempt
        self.export = SnapshotExport(kv, view.epoch)
        self.next_number = 0
        self.is_exhausted = False
        self.unacked: deque[SnapshotChunk] = deque()
        self._inflight_bytes = 0
        """Total size of the unacknowledged chunks."""
        self._resend_queue: deque[SnapshotChunk] = deque()
        """The unacknowledged chunks that may be lost and must be resent."""
        self.size = 0
        self.idle_ticks = 0
        self.is_paused = False
        """Whether to wait for the next tick. Sends to an unreachable peer fail at once and would busy-loop."""

    @property
    def has_more(self) -> bool:
        """Whether a chunk may be sent now."""
        is_window_open = len(self.unacked) < WINDOW_CHUNKS and self._inflight_bytes < WINDOW_BYTES
        return not self.is_paused and (bool(self._resend_queue) or (is_window_open and not self.is_exhausted))

    def next_chunk(self, term: Term) -> SnapshotChunk | None:
        """Return the next chunk, or None if none may be sent now."""
        if not self.has_more:
            return None
        if self._resend_queue:
            return self._resend_queue.popleft()
        pairs = self.export.next_chunk(CHUNK_BYTES, CHUNK_PAIRS)
        self.is_exhausted = self.export.is_done
        chunk = SnapshotChunk(
            term, self.attempt, self.next_number, self.last, pairs, pairs_crc(pairs), self.is_exhausted
        )
        self.size += _chunk_size(chunk)
        self._inflight_bytes += _chunk_size(chunk)
        self.next_number += 1
        self.unacked.append(chunk)
        return chunk

    def on_ack(self, number: int) -> None:
        """Record that all chunks up to ``number`` have arrived."""
        self.idle_ticks = 0
        while self.unacked and self.unacked[0].number <= number:
            self._inflight_bytes -= _chunk_size(self.unacked.popleft())
        while self._resend_queue and self._resend_queue[0].number <= number:
            self._resend_queue.popleft()

    @property
    def acked_count(self) -> int:
        """The number of acknowledged chunks."""
        return self.next_number - len(self.unacked)

    def rewind(self) -> None:
        """Queue all unacknowledged chunks for resending."""
        self._resend_queue = deque(self.unacked)


def _chunk_size(chunk: SnapshotChunk) -> int:
    return sum(len(key) + len(value) for key, value in chunk.pairs)


class SnapshotSender:
    """The leader's side of snapshot transfers, with at most one per follower."""

    def __init__(self, kv: KvView, view: StreamReader) -> None:
        """Create a sender. Between steps, ``view`` must describe the content of ``kv``."""
        self._kv = kv
        self._view = view
        self._attempts = 0
        self.transfers: dict[NodeId, _OutgoingSnapshot] = {}
        self._budget_bytes = BYTES_PER_TICK
        """Bytes that may still be sent before the next tick."""
        self._largest_bytes = 0
        """Size of the largest snapshot sent since this node became the leader."""

    @property
    def pinned_index(self) -> Index | None:
        """The lowest last index of the snapshots being sent. Their receivers will need the entries after it."""
        return min((transfer.last.index for transfer in self.transfers.values()), default=None)

    @property
    def sent_bytes(self) -> int:
        """The most snapshot bytes sent in one transfer since this node became the leader."""
        largest_bytes = self._largest_bytes
        for transfer in self.transfers.values():
            largest_bytes = max(largest_bytes, transfer.size)
        return largest_bytes

    def start(self, to: NodeId) -> None:
        """Start a new attempt to send the store's current state."""
        self._attempts += 1
        self.transfers[to] = _OutgoingSnapshot(self._kv, self._view, self._attempts)

    def take_chunks(self, term: Term) -> list[tuple[NodeId, SnapshotChunk]]:
        """Return the next chunk for each follower whose window and the rate limit allow one."""
        chunks: list[tuple[NodeId, SnapshotChunk]] = []
        for to, transfer in self.transfers.items():
            if self._budget_bytes > 0 and (chunk := transfer.next_chunk(term)) is not None:
                self._budget_bytes -= _chunk_size(chunk)
                chunks.append((to, chunk))
        return chunks

    @property
    def has_more(self) -> bool:
        """Whether a chunk can be sent now."""
        return self._budget_bytes > 0 and any(transfer.has_more for transfer in self.transfers.values())

    def on_ack(self, follower: NodeId, ack: SnapshotChunkAck) -> SnapshotSent | None:
        """Process an acknowledgement. Return an event if it completes the transfer."""
        transfer = self.transfers.get(follower)
        if transfer is None or ack.attempt != transfer.attempt or not ack.number < transfer.next_number:
            return None
        if ack.number < 0:
            self.start(follower)  # The receiver has lost all chunks of this attempt.
            return None
        transfer.on_ack(ack.number)
        if not transfer.is_exhausted or transfer.unacked:
            return None
        del self.transfers[follower]
        self._largest_bytes = max(self._largest_bytes, transfer.size)
        return SnapshotSent(follower, transfer.last, transfer.size)

    def tick(self, transferring: Collection[NodeId]) -> list[NodeId]:
        """Advance the timers by one tick, and return the followers whose transfers timed out."""
        # A chunk may overdraw the budget. The debt carries over and delays the following chunks.
        self._budget_bytes = min(self._budget_bytes + BYTES_PER_TICK, BYTES_PER_TICK)
        failed = []
        for to, transfer in list(self.transfers.items()):
            transfer.is_paused = False
            if to in transferring:
                continue
            transfer.idle_ticks += 1
            if transfer.idle_ticks % RESEND_TICKS == 0:
                transfer.rewind()
            if transfer.idle_ticks >= SEND_TIMEOUT_TICKS:
                failed.append(to)
                del self.transfers[to]
        return failed

    def retain_members(self, members: Collection[NodeId]) -> None:
        """Cancel the transfers to nodes that are not in ``members``.

        A timeout is not enough: a sole member gets no ticks, so its snapshot would stay pinned in the store.
        """
        self.transfers = {to: transfer for to, transfer in self.transfers.items() if to in members}

    def report_unreachable(self, to: NodeId) -> None:
        """Report that chunks sent to ``to`` may be lost, or that it has reconnected. Resume at the next tick."""
        transfer = self.transfers.get(to)
        if transfer is None:
            return
        if 0 < transfer.acked_count < WINDOW_CHUNKS:
            # Restarting this early is cheap. It is also necessary, because a receiver that restarted does not respond
            # to chunks within the first window.
            self.start(to)
            self.transfers[to].idle_ticks = transfer.idle_ticks
        else:
            transfer.rewind()
        self.transfers[to].is_paused = True

    def cancel_all(self) -> None:
        """Cancel all transfers and unpin their state, after stepping down or at shutdown."""
        self.transfers.clear()
        self._largest_bytes = 0


class ReceivedSnapshot(msgspec.Struct, frozen=True):
    """A completely received snapshot, stored under ``epoch`` and ready to be installed."""

    sender: NodeId
    term: Term
    last: EntryId
    epoch: int
    applied: AppliedState
    sessions: dict[int, Session]
    membership: Membership | None
    """None if the initial membership was never changed."""
    ack: SnapshotChunkAck


class _IncomingSnapshot:
    def __init__(self, sender: NodeId, term: Term, attempt: int, epoch: int) -> None:
        self.source = (sender, term, attempt)
        self.epoch = epoch
        self.next_number = 0
        self.idle_ticks = 0
        """Ticks since the last chunk of this attempt arrived, including duplicates."""
        self.metadata: list[Pair] = []


def _check_group_key(key: bytes, sender: NodeId) -> None:
    """Reject an unknown kind of key. ``CorruptData`` would make this node discard its own, intact store."""
    if key not in (keys.APPLIED_STATE, keys.MEMBERSHIP) and key[:1] != b"O":
        raise NewerBuildRequired.describe(f"the snapshot from {sender}", f"unknown key {key[:16].hex()}")


class SnapshotReceiver:
    """The follower's side of snapshot transfers, including garbage collection of obsolete epochs."""

    def __init__(self, kv: KvView) -> None:
        self._kv = kv
        value = kv.get(ColumnFamily.DATA, keys.INSTALL_EPOCHS)
        self._installs = codecs.decode_install_epochs(value) if value is not None else InstallEpochs()
        self._incoming: _IncomingSnapshot | None = None
        self._sweep: SnapshotEpochGc | None = None if self._installs.is_gc_done else SnapshotEpochGc(kv)
        self._staged_chunk = False
        """Whether this step staged a chunk, which is therefore not in the store yet."""

    def on_chunk(
        self, batch: WriteBatch, sender: NodeId, chunk: SnapshotChunk
    ) -> ReceivedSnapshot | SnapshotChunkAck | None:
        """Stage one chunk from the leader of the current term.

        Returns:
            The acknowledgement to send once ``batch`` is written. For the final chunk, the complete snapshot, which
            must be installed in a later step. None for a chunk of an older attempt, or one that follows a gap.

        Raises:
            CorruptData: The snapshot is invalid.
            NewerBuildRequired: The snapshot has an unknown kind of key, or group metadata with an unknown field.
        """
        if chunk.number == 0 and self._is_new_attempt(sender, chunk):
            self.discard()  # Free an incomplete attempt now, rather than after this one completes.
            epoch = self._installs.latest + 1
            self._stage_installs(batch, InstallEpochs(self._installs.current, epoch, is_gc_done=False))
            self._incoming = _IncomingSnapshot(sender, chunk.term, chunk.attempt, epoch)
        incoming = self._incoming
        if incoming is None or incoming.source != (sender, chunk.term, chunk.attempt):
            # The attempt may have started before this node restarted, and its chunks are then discarded. A chunk beyond
            # the first window proves this, because it is sent only after chunk 0 was acknowledged. A chunk within the
            # first window may merely have overtaken chunk 0.
            is_lost = chunk.number >= WINDOW_CHUNKS and self._is_new_attempt(sender, chunk)
            return SnapshotChunkAck(chunk.attempt, -1) if is_lost else None
        incoming.idle_ticks = 0
        if incoming.next_number != chunk.number:
            return (
                SnapshotChunkAck(chunk.attempt, incoming.next_number - 1)
                if incoming.next_number > chunk.number
                else None
            )
        incoming.next_number += 1
        for key, value in chunk.pairs:
            if is_group_key(key):
                _check_group_key(key, sender)
                incoming.metadata.append((key, value))
            else:
                batch.put(ColumnFamily.DATA, keys.with_epoch(key, incoming.epoch), value)
        self._staged_chunk = True
        if len(incoming.metadata) > MAX_METADATA_KEYS:
            raise CorruptData(f"the snapshot from {sender} has more than {MAX_METADATA_KEYS} sessions")
        ack = SnapshotChunkAck(chunk.attempt, chunk.number)
        return self._complete(incoming, chunk.last, ack) if chunk.final else ack

    def _is_new_attempt(self, sender: NodeId, chunk: SnapshotChunk) -> bool:
        if self._incoming is None:
            return True
        current_sender, term, attempt = self._incoming.source
        return current_sender != sender or (chunk.term, chunk.attempt) > (term, attempt)

    def _complete(self, incoming: _IncomingSnapshot, last: EntryId, ack: SnapshotChunkAck) -> ReceivedSnapshot:
        sessions: dict[int, Session] = {}
        applied: AppliedState | None = None
        membership: Membership | None = None
        for key, value in incoming.metadata:
            if key == keys.APPLIED_STATE:
                applied = codecs.decode_applied(value)
            elif key[:1] == b"O":
                sessions[keys.session_run_id(key)] = codecs.decode_session(value)
            elif key == keys.MEMBERSHIP:
                membership = codecs.decode_membership(value)
        if applied is None or (applied.term, applied.index) != (last.term, last.index):
            actual = "no applied state" if applied is None else f"entry {applied.index} of term {applied.term}"
            raise CorruptData(
                f"the snapshot from {incoming.source[0]} should end at entry {last.index} of term {last.term}, "
                f"but has {actual}"
            )
        return ReceivedSnapshot(*incoming.source[:2], last, incoming.epoch, applied, sessions, membership, ack)

    def install(self, batch: WriteBatch, snapshot: ReceivedSnapshot) -> None:
        """Stage the atomic switch to a received snapshot in ``batch``."""
        batch.put(ColumnFamily.DATA, keys.APPLIED_STATE, codecs.encode_applied(snapshot.applied))
        batch.delete_range(ColumnFamily.DATA, *keys.session_range())
        for origin, session in snapshot.sessions.items():
            batch.put(ColumnFamily.DATA, keys.session(origin), codecs.encode_session(session))
        if snapshot.membership is not None:
            batch.put(ColumnFamily.DATA, keys.MEMBERSHIP, codecs.encode_membership(snapshot.membership))
        self._stage_installs(batch, InstallEpochs(snapshot.epoch, self._installs.latest, is_gc_done=False))
        self.discard()

    @property
    def has_stale_epochs(self) -> bool:
        """Whether the store may hold keys of another epoch than the current one."""
        return not self._installs.is_gc_done

    @property
    def is_receiving(self) -> bool:
        """Whether a snapshot has partly arrived."""
        return self._incoming is not None

    def tick(self, transferring: Collection[NodeId]) -> None:
        """Advance the timer by one tick, and discard an incomplete snapshot that has timed out.

        The next attempt would discard it too, but may not come for a long time: the incomplete snapshot may occupy the
        very disk space that the next attempt needs.
        """
        if self._incoming is None or self._incoming.source[0] in transferring:
            return
        self._incoming.idle_ticks += 1
        if self._incoming.idle_ticks >= RECEIVE_TIMEOUT_TICKS:
            self.discard()

    def set_term(self, term: Term) -> None:
        """Discard an incomplete snapshot whose sender is not the leader of the current ``term``."""
        if self._incoming is not None and self._incoming.source[1] != term:
            self.discard()

    def discard(self) -> None:
        """Discard the incoming snapshot, if any, and schedule garbage collection."""
        self._incoming = None
        if not self._installs.is_gc_done:
            self._sweep = SnapshotEpochGc(self._kv)

    def sweep(self, batch: WriteBatch) -> bool:
        """Delete some keys of obsolete epochs, and return whether any remain.

        The current epoch and the incoming one are retained.
        """
        staged_chunk = self._staged_chunk
        self._staged_chunk = False
        if self._sweep is None:
            return False
        if staged_chunk and self._incoming is None:
            return True  # This step staged a chunk of a discarded snapshot. Only the next step can see and delete it.
        keep = {self._installs.current} | ({self._incoming.epoch} if self._incoming is not None else set())
        if self._sweep.step(batch, frozenset(keep), SWEEP_KEYS):
            self._sweep = None
            if self._incoming is None:
                current = self._installs.current
                newest = self._installs.latest
                self._stage_installs(batch, InstallEpochs(current, newest, is_gc_done=True))
        return self._sweep is not None

    def _stage_installs(self, batch: WriteBatch, installs: InstallEpochs) -> None:
        self._installs = installs
        batch.put(ColumnFamily.DATA, keys.INSTALL_EPOCHS, codecs.encode_install_epochs(installs))
