"""Snapshot sender and receiver, for followers that need compacted log entries (thesis 5; DESIGN: Snapshots).

The leader pins its state at one log entry and sends it in chunks, with a small window in flight. The follower stores
the chunks under a new install epoch while it keeps serving its current state. When the snapshot is complete, the
follower switches to it in one atomic batch, which also writes the applied state and the sessions and empties the log.
It then garbage-collects the previous state and any incomplete snapshots.

After a broken connection, the leader resends from the first unacknowledged chunk. After any other failure, it starts a
new attempt, which the follower stores under the next epoch.
"""

from collections import deque
from collections.abc import Collection

import msgspec

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.raft import EntryId, Membership
from durable_streams_cluster.replica.messages import ChunkTaken, SnapshotChunk
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.codecs import AppliedState, Installs, Session
from durable_streams_cluster.storage.kv import Family, KvView, WriteBatch
from durable_streams_cluster.storage.snapshot import Export, Pair, Sweep, is_of_group, pairs_crc
from durable_streams_cluster.storage.stream_reader import StreamReader

CHUNK_BYTES = 256 * KIB
CHUNK_PAIRS = 250
"""Limits of a chunk, which takes about 2 ms to read or write. A larger value is sent in a chunk of its own."""
WINDOW = 4
WINDOW_BYTES = WINDOW * CHUNK_BYTES
"""Limits on the chunks in flight to one follower.

Without the byte limit, oversized chunks would queue up on a slow link and in the receiver's memory.
"""
BYTES_PER_TICK = 4 * MIB
"""Rate limit for all followers together: 80 MiB/s at 50 ms per tick. Appends share the same disks and event loop."""
SEND_TIMEOUT_TICKS = 600
"""An attempt fails after this many ticks without an acknowledgement. This is longer than a write stall lasts."""
RESEND_TICKS = 200
"""The chunks in flight are presumed lost and are resent after this many ticks without an acknowledgement."""
SLOW_BYTES = 64 * KIB
"""Both timeouts are extended by one tick per this many bytes in flight.

A chunk may contain one large append, and on a slow link a second copy would only delay the first.
"""
FORGET_TICKS = SEND_TIMEOUT_TICKS + 64 * MIB // SLOW_BYTES
"""The receiver's timeout. It does not know the size of the next chunk, so it waits as long as any sender might."""
SWEEP_KEYS = 64
"""Number of keys that garbage collection examines in one step."""
MAX_OF_GROUP = 4096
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


class _Sending:
    def __init__(self, kv: KvView, view: StreamReader, attempt: int) -> None:
        self.last = EntryId(Term(view.applied.term), Index(view.applied.index))
        self.attempt = attempt
        self.export = Export(kv, view.epoch)
        self.number = 0
        self.finished = False
        self.unanswered: deque[SnapshotChunk] = deque()
        self._under_way = 0
        """Total size of the unacknowledged chunks."""
        self._again: deque[SnapshotChunk] = deque()
        """The unacknowledged chunks that may be lost and must be resent."""
        self.size = 0
        self.quiet_ticks = 0
        self.rests = False
        """Whether to wait for the next tick. Sends to an unreachable peer fail at once and would busy-loop."""

    @property
    def has_more(self) -> bool:
        """Whether a chunk may be sent now."""
        has_room = len(self.unanswered) < WINDOW and self._under_way < WINDOW_BYTES
        return not self.rests and (bool(self._again) or (has_room and not self.finished))

    def chunk(self, term: Term) -> SnapshotChunk | None:
        """Return the next chunk, or None if none may be sent now."""
        if not self.has_more:
            return None
        if self._again:
            return self._again.popleft()
        pairs = self.export.slice(CHUNK_BYTES, CHUNK_PAIRS)
        self.finished = self.export.done
        made = SnapshotChunk(term, self.attempt, self.number, self.last, pairs, pairs_crc(pairs), self.finished)
        self.size += _bytes_of(made)
        self._under_way += _bytes_of(made)
        self.number += 1
        self.unanswered.append(made)
        return made

    def taken(self, number: int) -> None:
        """Record that all chunks up to ``number`` have arrived."""
        self.quiet_ticks = 0
        while self.unanswered and self.unanswered[0].number <= number:
            self._under_way -= _bytes_of(self.unanswered.popleft())
        while self._again and self._again[0].number <= number:
            self._again.popleft()

    @property
    def answered(self) -> int:
        """The number of acknowledged chunks."""
        return self.number - len(self.unanswered)

    def quiet_for(self) -> int:
        """Return the ticks since the last acknowledgement, minus the transfer time of the chunks on a slow link."""
        return self.quiet_ticks - self._under_way // SLOW_BYTES

    def rewind(self) -> None:
        """Queue all unacknowledged chunks for resending."""
        self._again = deque(self.unanswered)


def _bytes_of(chunk: SnapshotChunk) -> int:
    return sum(len(key) + len(value) for key, value in chunk.pairs)


class Sender:
    """The leader's side of snapshot transfers, with at most one per follower."""

    def __init__(self, kv: KvView, view: StreamReader) -> None:
        """Create a sender. Between steps, ``view`` must describe the content of ``kv``."""
        self._kv = kv
        self._view = view
        self._attempts = 0
        self._sending: dict[NodeId, _Sending] = {}
        self._room = BYTES_PER_TICK
        """Bytes that may still be sent before the next tick."""
        self._largest = 0
        """Size of the largest snapshot sent since this node became the leader."""

    @property
    def hold(self) -> Index | None:
        """The lowest last index of the snapshots being sent. Their receivers will need the entries after it."""
        return min((each.last.index for each in self._sending.values()), default=None)

    @property
    def sent_bytes(self) -> int:
        """The most snapshot bytes sent in one transfer since this node became the leader."""
        return max([self._largest, *(each.size for each in self._sending.values())])

    def begin(self, to: NodeId) -> None:
        """Start a new attempt to send the store's current state."""
        self._attempts += 1
        self._sending[to] = _Sending(self._kv, self._view, self._attempts)

    def chunks(self, term: Term) -> list[tuple[NodeId, SnapshotChunk]]:
        """Return the next chunk for each follower whose window and the rate limit allow one."""
        made: list[tuple[NodeId, SnapshotChunk]] = []
        for to, sending in self._sending.items():
            if self._room > 0 and (chunk := sending.chunk(term)) is not None:
                self._room -= _bytes_of(chunk)
                made.append((to, chunk))
        return made

    @property
    def has_more(self) -> bool:
        """Whether a chunk can be sent now."""
        return self._room > 0 and any(each.has_more for each in self._sending.values())

    def taken(self, sender: NodeId, answer: ChunkTaken) -> SnapshotSent | None:
        """Process an acknowledgement. Return an event if it completes the transfer."""
        sending = self._sending.get(sender)
        if sending is None or answer.attempt != sending.attempt or not answer.number < sending.number:
            return None
        if answer.number < 0:
            self.begin(sender)  # The receiver has lost all chunks of this attempt.
            return None
        sending.taken(answer.number)
        if not sending.finished or sending.unanswered:
            return None
        del self._sending[sender]
        self._largest = max(self._largest, sending.size)
        return SnapshotSent(sender, sending.last, sending.size)

    def tick(self) -> list[NodeId]:
        """Advance the timers by one tick, and return the followers whose transfers timed out."""
        # A chunk may overdraw the budget. The debt carries over and delays the following chunks.
        self._room = min(self._room + BYTES_PER_TICK, BYTES_PER_TICK)
        failed = []
        for to, sending in list(self._sending.items()):
            sending.quiet_ticks += 1
            sending.rests = False
            quiet_ticks = sending.quiet_for()
            if quiet_ticks > 0 and quiet_ticks % RESEND_TICKS == 0:
                sending.rewind()
            if quiet_ticks >= SEND_TIMEOUT_TICKS:
                failed.append(to)
                del self._sending[to]
        return failed

    def keep(self, members: Collection[NodeId]) -> None:
        """Cancel the transfers to nodes that are not in ``members``.

        A timeout is not enough: a sole member gets no ticks, so its snapshot would stay pinned in the store.
        """
        self._sending = {to: sending for to, sending in self._sending.items() if to in members}

    def lost(self, to: NodeId) -> None:
        """Report that chunks sent to ``to`` may be lost, or that it has reconnected. Resume at the next tick."""
        sending = self._sending.get(to)
        if sending is None:
            return
        if 0 < sending.answered < WINDOW:
            # Restarting this early is cheap. It is also necessary, because a receiver that restarted does not respond
            # to chunks within the first window.
            self.begin(to)
            self._sending[to].quiet_ticks = sending.quiet_ticks
        else:
            sending.rewind()
        self._sending[to].rests = True

    def drop(self) -> None:
        """Cancel all transfers and unpin their state, after stepping down or at shutdown."""
        self._sending.clear()
        self._largest = 0


class Arrived(msgspec.Struct, frozen=True):
    """A completely received snapshot, stored under ``epoch`` and ready to be installed."""

    sender: NodeId
    term: Term
    last: EntryId
    epoch: int
    applied: AppliedState
    sessions: dict[int, Session]
    membership: Membership | None
    """None if the initial membership was never changed."""
    answer: ChunkTaken


class _Arriving:
    def __init__(self, sender: NodeId, term: Term, attempt: int, epoch: int) -> None:
        self.of = (sender, term, attempt)
        self.epoch = epoch
        self.expected = 0
        self.quiet_ticks = 0
        """Ticks since the last chunk of this attempt arrived, including duplicates."""
        self.own: list[Pair] = []


class Receiver:
    """The follower's side of snapshot transfers, including garbage collection of obsolete epochs."""

    def __init__(self, kv: KvView) -> None:
        self._kv = kv
        value = kv.get(Family.DATA, keys.INSTALLS)
        self._installs = codecs.decode_installs(value) if value is not None else Installs()
        self._arriving: _Arriving | None = None
        self._sweep: Sweep | None = None if self._installs.swept else Sweep(kv)
        self._took = False
        """Whether this step staged a chunk, which is therefore not in the store yet."""

    def take(self, batch: WriteBatch, sender: NodeId, chunk: SnapshotChunk) -> Arrived | ChunkTaken | None:
        """Stage one chunk from the leader of the current term.

        Returns:
            The acknowledgement to send once ``batch`` is written. For the final chunk, the complete snapshot, which
            must be installed in a later step. None for a chunk of an older attempt, or one that follows a gap.

        Raises:
            CorruptData: The snapshot is invalid.
        """
        if chunk.number == 0 and self._is_new(sender, chunk):
            self.forget()  # Free an incomplete attempt now, rather than after this one completes.
            epoch = self._installs.newest + 1
            self._note(batch, Installs(self._installs.current, epoch, swept=False))
            self._arriving = _Arriving(sender, chunk.term, chunk.attempt, epoch)
        arriving = self._arriving
        if arriving is None or arriving.of != (sender, chunk.term, chunk.attempt):
            # The attempt may have started before this node restarted, and its chunks are then discarded. A chunk beyond
            # the first window proves this, because it is sent only after chunk 0 was acknowledged. A chunk within the
            # first window may merely have overtaken chunk 0.
            lost = chunk.number >= WINDOW and self._is_new(sender, chunk)
            return ChunkTaken(chunk.attempt, -1) if lost else None
        arriving.quiet_ticks = 0
        if arriving.expected != chunk.number:
            return ChunkTaken(chunk.attempt, arriving.expected - 1) if arriving.expected > chunk.number else None
        arriving.expected += 1
        for key, value in chunk.pairs:
            if is_of_group(key):
                arriving.own.append((key, value))
            else:
                batch.put(Family.DATA, keys.with_epoch(key, arriving.epoch), value)
        self._took = True
        if len(arriving.own) > MAX_OF_GROUP:
            raise CorruptData(f"the snapshot from {sender} has more than {MAX_OF_GROUP} sessions")
        answer = ChunkTaken(chunk.attempt, chunk.number)
        return self._whole(arriving, chunk.last, answer) if chunk.final else answer

    def _is_new(self, sender: NodeId, chunk: SnapshotChunk) -> bool:
        if self._arriving is None:
            return True
        of_sender, term, attempt = self._arriving.of
        return of_sender != sender or (chunk.term, chunk.attempt) > (term, attempt)

    def _whole(self, arriving: _Arriving, last: EntryId, answer: ChunkTaken) -> Arrived:
        sessions: dict[int, Session] = {}
        applied: AppliedState | None = None
        membership: Membership | None = None
        for key, value in arriving.own:
            if key == keys.APPLIED_STATE:
                applied = codecs.decode_applied(value)
            elif key[:1] == b"O":
                sessions[keys.session_origin(key)] = codecs.decode_session(value)
            elif key == keys.MEMBERSHIP:
                membership = codecs.decode_membership(value)
            else:
                raise CorruptData(f"the snapshot from {arriving.of[0]} has an unexpected key {key[:16].hex()}")
        if applied is None or (applied.term, applied.index) != (last.term, last.index):
            actual = "no applied state" if applied is None else f"entry {applied.index} of term {applied.term}"
            raise CorruptData(
                f"the snapshot from {arriving.of[0]} should end at entry {last.index} of term {last.term}, "
                f"but has {actual}"
            )
        return Arrived(*arriving.of[:2], last, arriving.epoch, applied, sessions, membership, answer)

    def install(self, batch: WriteBatch, arrived: Arrived) -> None:
        """Stage the atomic switch to a received snapshot in ``batch``."""
        batch.put(Family.DATA, keys.APPLIED_STATE, codecs.encode_applied(arrived.applied))
        batch.delete_range(Family.DATA, *keys.sessions())
        for origin, session in arrived.sessions.items():
            batch.put(Family.DATA, keys.session(origin), codecs.encode_session(session))
        if arrived.membership is not None:
            batch.put(Family.DATA, keys.MEMBERSHIP, codecs.encode_membership(arrived.membership))
        self._note(batch, Installs(arrived.epoch, self._installs.newest, swept=False))
        self.forget()

    def tick(self) -> None:
        """Advance the timer by one tick, and discard an incomplete snapshot that has timed out.

        The next attempt would discard it too, but may not come for a long time: the incomplete snapshot may occupy the
        very disk space that the next attempt needs.
        """
        if self._arriving is None:
            return
        self._arriving.quiet_ticks += 1
        if self._arriving.quiet_ticks >= FORGET_TICKS:
            self.forget()

    def comes_to(self, term: Term) -> None:
        """Discard an incomplete snapshot whose sender is not the leader of the current ``term``."""
        if self._arriving is not None and self._arriving.of[1] != term:
            self.forget()

    def forget(self) -> None:
        """Discard the incoming snapshot, if any, and schedule garbage collection."""
        self._arriving = None
        if not self._installs.swept:
            self._sweep = Sweep(self._kv)

    def sweep(self, batch: WriteBatch) -> None:
        """Delete some keys of obsolete epochs. The current epoch and the incoming one are retained."""
        took, self._took = self._took, False
        if self._sweep is None or (took and self._arriving is None):
            return  # This step staged a chunk of a discarded snapshot. Only the next step can see and delete it.
        keep = {self._installs.current} | ({self._arriving.epoch} if self._arriving is not None else set())
        if self._sweep.slice(batch, frozenset(keep), SWEEP_KEYS):
            self._sweep = None
            if self._arriving is None:
                current, newest = self._installs.current, self._installs.newest
                self._note(batch, Installs(current, newest, swept=True))

    @property
    def has_more(self) -> bool:
        """Whether ``sweep`` has anything to do."""
        return self._sweep is not None

    def _note(self, batch: WriteBatch, installs: Installs) -> None:
        self._installs = installs
        batch.put(Family.DATA, keys.INSTALLS, codecs.encode_installs(installs))
