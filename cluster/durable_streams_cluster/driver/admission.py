"""Admission control: apply backpressure to writes and protect a nearly full disk.

A write counts against the limits from ``admit`` until it is resolved. A rejected write was certainly not stored.

An admitted write of a client waits in the backlog while the proposal window is full.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final

from msgspec.structs import replace

from durable_streams_cluster.api.future import ABANDONED, WriteFuture, WriteResult, is_abandoned
from durable_streams_cluster.common.errors import (
    ClusterError,
    OutcomeUnknown,
    Overloaded,
    OverQuota,
    StorageFull,
    Unavailable,
    UnknownFormat,
    WrongShard,
)
from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.common.limits import MAX_INFLIGHT_BYTES, URGENT_HEADROOM, Limits
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry, Usage
from durable_streams_cluster.driver.disk_space import DISK_FULL_MESSAGE, DiskSpace, is_noop_write
from durable_streams_cluster.driver.wall_clock import NodeClock
from durable_streams_cluster.raft import DiskPressure
from durable_streams_cluster.replica.effects import Abandoned, Effects
from durable_streams_cluster.replica.messages import RejectReason
from durable_streams_cluster.replica.replica import Replica
from durable_streams_cluster.resources.backlog import WaitingWrite, WriteBacklog
from durable_streams_cluster.resources.proposal_window import MIN_SAMPLE_BYTES, MIN_WINDOW_BYTES, ProposalWindow
from durable_streams_cluster.streams.commands import (
    Append,
    Command,
    Create,
    can_wait,
    consumes_disk_space,
    estimate_size,
    may_use_headroom,
)
from durable_streams_cluster.streams.group_state import WRITABLE
from durable_streams_cluster.streams.outcomes import (
    Appended,
    DeferredByHold,
    ForkPending,
    QuotaExceeded,
    ReadOnly,
    RetryableRejection,
    SlotNotOwned,
    WouldStoreData,
)
from durable_streams_cluster.streams.recovery import is_allowed_while_recovering
from durable_streams_cluster.streams.write_mode import check_writable

type PendingWrite = tuple[WriteFuture, int]
"""The driver's write token: the future of the outcome, and the admitted size in bytes."""
type PendingRead = asyncio.Future[None]
"""The driver's read token."""
type NodeReplica = Replica[PendingWrite, PendingRead]
type NodeEffects = Effects[PendingWrite]

TIMED_OUT: Final = "timed out waiting for the leader or its disk; nothing was stored"
SHUTTING_DOWN: Final = "this node is shutting down and got no response from a leader; nothing was stored"
_MAYBE_STORED: Final = "timed out waiting for the leader or its disk; the write may or may not be stored"
_OUTCOME_LOST: Final = "the outcome of the write is unknown because this node caught up from a snapshot"
_RECOVERING: Final = "this shard must reach all other shards to finish its unsafe recovery; nothing was stored"
_PROBE: Final = Append("probe", None, b"x", close=False, stream_seq=None, producer=None)
_REJECTIONS: Final[Mapping[RejectReason, Callable[[], ClusterError]]] = {
    RejectReason.NOT_LEADER: lambda: Unavailable("no leader yet; nothing was stored"),
    RejectReason.OVERLOADED: lambda: Overloaded(Limit.LEADER_WRITE_BYTES),
    RejectReason.FULL: lambda: StorageFull(DISK_FULL_MESSAGE),
    RejectReason.UNKNOWN_FORMAT: lambda: UnknownFormat.describe("the write", "the leader has not stored it"),
}


class StaleForkPoint(Unavailable):
    """The fork point must be resolved again, because the source has changed. Nothing was stored."""


class PathReserved(Unavailable):
    """A fork whose source is on another shard is being created at the path. Nothing was stored."""


class BackupInProgress(Unavailable):
    """A backup holds the shard, so its pins cannot change. Nothing was stored."""


class Admission:
    """Limiter of this node's writes in flight, which rejects the excess (backpressure).

    This class implements ``AdmissionPolicy``. It checks local writes against the local disk only while this node is the
    leader. Otherwise the leader checks them against its own disk.

    Attributes:
        admitted_writes: Number of writes admitted so far.
        pending_writes: Number of admitted, unresolved writes.
        inflight_bytes: Their total size.
        is_stalled: Whether the store currently rejects writes.
        backlog: The admitted writes that wait for space in the proposal window.
    """

    def __init__(
        self,
        limits: Limits,
        space: DiskSpace,
        replica: NodeReplica,
        clock: NodeClock,
        registry: LimitRegistry,
        *,
        window: ProposalWindow,
    ) -> None:
        self._clock = clock
        self._limits = limits
        self._space = space
        self._replica = replica
        self.admitted_writes = 0
        self.pending_writes = 0
        self.inflight_bytes = 0
        self.is_stalled = False
        self.backlog = WriteBacklog(has_space=self._has_space, release=self._propose_waiting, fail=self._fail_waiting)
        self._window = window
        self._proposed_bytes = 0
        """The size of the writes that are proposed and unresolved."""
        registry.register(Limit.WRITE_QUEUE, lambda: self.backlog.measure(clock.monotonic_ms()))
        registry.register(Limit.WRITES, lambda: Usage(self.pending_writes, limits.max_pending_proposals))
        registry.register(Limit.WRITE_BYTES, lambda: Usage(self.inflight_bytes, limits.max_inflight_bytes))
        registry.register(Limit.LEADER_WRITE_BYTES, lambda: Usage(replica.proposer.unapplied_bytes, MAX_INFLIGHT_BYTES))

    def admit(self, command: Command, size: int) -> Command:
        """Count a local write against the limits, and return the command to propose.

        Raises:
            Overloaded: Too much is in flight.
            StorageFull: The disk is almost full and the command would consume space.
            StorageError: The store cannot be read.
            Unavailable: The shard is read-only, has not finished its unsafe recovery, or has not reached the feature
                level that the command needs.
        """
        levels = self._replica.levels
        if levels.applied < levels.supported:
            levels.check_command(command)
        state = self._replica.store.committed.applied.group
        if state.write_mode is not WRITABLE and (rejection := check_writable(state, command)):
            raise refusal_to_error(rejection)
        if state.is_recovering and not is_allowed_while_recovering(command):
            raise Unavailable(_RECOVERING)
        if (
            self.inflight_bytes
            and self.inflight_bytes + size > self._limits.max_inflight_bytes
            and not may_use_headroom(command)  # Such commands are small, so the limit on their number is enough.
        ):
            raise Overloaded(Limit.WRITE_BYTES)
        max_pending = self._limits.max_pending_proposals
        if self.pending_writes >= max_pending and not (
            may_use_headroom(command) and self.pending_writes < URGENT_HEADROOM * max_pending
        ):
            raise Overloaded(Limit.WRITES)
        admitted = self._admit_to_disk(command, size)
        if admitted is None:
            raise StorageFull(DISK_FULL_MESSAGE)
        self.inflight_bytes += size
        self.pending_writes += 1
        self.admitted_writes += 1
        return admitted

    def propose(self, command: Command, write: PendingWrite, encoded_bytes: int, now_ms: int) -> None:
        """Pass an admitted write to the replica, or add it to the backlog."""
        future, size = write
        # The first comparison saves most writes the computation of the window.
        is_full = self._proposed_bytes >= MIN_WINDOW_BYTES and self._proposed_bytes >= self._window.size_bytes
        if (is_full or self.backlog.writes) and can_wait(command):
            self.backlog.add(WaitingWrite(command, future, size, current_principal.get(), now_ms))
            return
        self._proposed_bytes += size
        if self._proposed_bytes > MIN_SAMPLE_BYTES:
            self._window.start_sample(future, self._proposed_bytes, now_ms)
        self._replica.propose(command, write, encoded_bytes, now_ms)

    def maintain(self) -> None:
        """Drop the abandoned writes that are in no log. Call this once per second."""
        now_ms = self._clock.monotonic_ms()
        for write in self._replica.withdraw(lambda write, since_ms: is_abandoned(write[0].client, now_ms - since_ms)):
            self.complete(write, Unavailable(ABANDONED))

    def probe(self) -> str:
        """Return why ``admit`` would reject the smallest append now, or an empty string if it would admit it."""
        size = len(_PROBE.body)
        try:
            self.admit(_PROBE, size)
        except ClusterError as error:
            return str(error).replace("; nothing was stored", "")
        self.release(size)
        self.admitted_writes -= 1
        return ""

    def admit_forwarded(self, command: Command, size: int) -> Command | RejectReason:
        """Return the command to log for a follower's command, or why it is rejected. Raises ``StorageError``."""
        return self._admit_to_disk(command, size) or RejectReason.FULL

    def disk_pressure(self, incoming_bytes: int) -> DiskPressure:
        """Return the disk pressure after storing this many more bytes of log entries."""
        return self._space.pressure(incoming_bytes)

    def has_emergency_space(self, incoming_bytes: int) -> bool:
        """Return whether a full disk can still store this many bytes of entries that consensus needs."""
        return self._space.has_emergency_space(incoming_bytes)

    def release(self, size: int) -> None:
        """Undo one ``admit``."""
        self.inflight_bytes -= size
        self.pending_writes -= 1

    def complete(self, write: PendingWrite, result: WriteResult | RetryableRejection) -> None:
        """Release a proposed write and deliver its outcome or error."""
        future, size = write
        self.inflight_bytes -= size  # Every append comes here, so this saves the call of ``release``.
        self.pending_writes -= 1
        self._proposed_bytes -= size
        if future in self._window.samples:
            is_committed = not isinstance(result, Exception)
            self._window.finish_sample(future, self._clock.monotonic_ms(), is_committed=is_committed)
        if type(result) is Appended or not isinstance(result, RetryableRejection):  # The first check is much faster.
            future.set_result(result)
        else:
            future.set_result(refusal_to_error(result))

    def reject(self, write: PendingWrite, reason: RejectReason) -> None:
        """Fail a write that the leader rejected."""
        self.complete(write, _REJECTIONS[reason]())

    def fail_with_unknown_outcome(self, write: PendingWrite) -> None:
        """Fail a write whose log entry was replaced by a snapshot, which does not contain outcomes."""
        self.complete(write, OutcomeUnknown(_OUTCOME_LOST))

    def abandon(self, requests: Abandoned[PendingWrite, PendingRead], reason: str) -> None:
        """Fail abandoned requests. Those that certainly had no effect get ``Unavailable(reason)``."""
        for write in requests.withdrawn:
            self.complete(write, Unavailable(reason))
        for read in requests.reads:
            if not read.done():
                read.set_exception(Unavailable(reason))
        for write in requests.unknown:
            self.complete(write, OutcomeUnknown(_MAYBE_STORED))

    def _has_space(self, _write: WaitingWrite) -> bool:
        return self._proposed_bytes < self._window.size_bytes

    def _propose_waiting(self, write: WaitingWrite) -> None:
        now_ms = self._clock.monotonic_ms()
        self._proposed_bytes += write.size
        if self._proposed_bytes > MIN_SAMPLE_BYTES:
            self._window.start_sample(write.future, self._proposed_bytes, now_ms)
        token = write.future, write.size
        self._replica.propose(write.command, token, estimate_size(write.command), now_ms)

    def _fail_waiting(self, write: WaitingWrite, error: Exception) -> None:
        self.release(write.size)
        write.future.set_result(error)

    def _admit_to_disk(self, command: Command, size: int) -> Command | None:
        """Return the command to log, or None if the disk has no space for it."""
        # Every byte is written twice: to the Raft log, and again when it is applied.
        incoming = 2 * (self.inflight_bytes + size)
        if self._space.can_fit(incoming) and not self._replica.core.is_quorum_low_on_disk:
            return command
        if not self._replica.is_leader or not consumes_disk_space(command):
            return command
        if not isinstance(command, Create | Append):  # Only these have ``reject_unless_noop``.
            return None
        if command.body and not self._space.can_fit(incoming, persistent=False):
            return None
        return (
            replace(command, reject_unless_noop=True) if is_noop_write(self._replica.store.committed, command) else None
        )


def refusal_to_error(rejection: RetryableRejection) -> ClusterError:
    """Return the error that reports a rejection to the client."""
    match rejection:
        case QuotaExceeded(unit, used, limit):
            violation = (
                f"stream quota exceeded: the owner has {used} of {limit} streams"
                if unit == "streams"
                else f"storage quota exceeded: the stream's owner uses {used} of {limit} bytes"
            )
            return OverQuota(f"{violation}; delete streams to free up quota; nothing was stored")
        case SlotNotOwned(slot, shard):
            return WrongShard(f"the stream is in slot {slot}, which shard {shard} does not own; nothing was stored")
        case ForkPending(path, source):
            return PathReserved(
                f"{path!r} is being created as a fork and waits for the shard of {source!r}; nothing was stored"
            )
        case DeferredByHold():
            return BackupInProgress("a backup is taking its checkpoints; nothing was stored")
        case ReadOnly(is_sealed=True):
            return Unavailable("this deployment is read-only, because a final backup has sealed it; nothing was stored")
        case ReadOnly(is_tentative=True):
            return Unavailable(
                "this deployment is read-only until `admin read-only off` completes its split; nothing was stored"
            )
        case ReadOnly():
            return Unavailable("this deployment is read-only for maintenance; nothing was stored")
        case WouldStoreData():
            return StorageFull(DISK_FULL_MESSAGE)
        case _:
            return StaleForkPoint("the source of the fork changed; nothing was stored")
