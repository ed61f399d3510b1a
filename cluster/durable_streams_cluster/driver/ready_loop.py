"""The Ready loop: step the replica and execute its effects in the order that the ``replica`` package requires.

At most one fsync and one log entry are in flight (see ``Proposer.is_batching``). Input that arrives meanwhile shares
the next step's batch (group commit). Under load, the latency of a quorum's disks therefore sets the batch size, and an
idle node responds after one fsync of the WAL. At most once per second, the store also persists the ``synced-batch``
file before that response, which takes a second fsync.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Hashable, Sequence
from typing import Protocol

from durable_streams_cluster.api.future import resolve_if_pending
from durable_streams_cluster.common.errors import CorruptData, StorageError
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.driver.admission import Admission, NodeEffects, NodeReplica, PendingWrite
from durable_streams_cluster.driver.disk_io import Disk, StorageMaintenance, SyncScheduler
from durable_streams_cluster.driver.disk_space import DiskSpace
from durable_streams_cluster.driver.event_logging import log_event
from durable_streams_cluster.driver.prefetcher import Prefetcher
from durable_streams_cluster.driver.scheduler import StepScheduler
from durable_streams_cluster.driver.wall_clock import NodeClock
from durable_streams_cluster.driver.watchdog import Operation, Watchdog
from durable_streams_cluster.driver.write_tracing import WriteTracer
from durable_streams_cluster.replica.effects import RemoteRead, ReplicaEvent
from durable_streams_cluster.replica.messages import Envelope, PeerMessage
from durable_streams_cluster.replica.notifier import StreamNotifier
from durable_streams_cluster.storage.kv import BallastTooSmall, Kv, WriteStalled
from durable_streams_cluster.streams.commands import Command
from durable_streams_cluster.streams.outcomes import Outcome, RetryableRejection
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.transport import codec
from durable_streams_cluster.transport.interface import Transport

log = logging.getLogger(__name__)

MAX_QUEUED_MESSAGES = 1000
"""Maximum number of peer messages to queue while the store accepts no writes."""
STALL_RETRY_S = 0.005
STALL_LOG_INTERVAL_MS = 10_000
"""A disk that cannot keep up stalls many times per second, so the warning is rate-limited."""


class LeaderHooks(Protocol):
    """Decisions about time-based policies that the leader delegates to the service layer."""

    @property
    def needs_cluster_time(self) -> bool:
        """Whether a policy, such as retention by age, depends on cluster time even if no stream has a TTL."""

    def prepare(self, command: Command, cluster_ms: int) -> tuple[Command, ...]:
        """Return the commands to log for ``command``: any expiry that is due, then the command itself."""

    async def before_remote_read(self, *, renew_paths: Sequence[str], check_paths: Sequence[str]) -> bool:
        """Expire or renew the streams that a follower is about to read; return whether the read may proceed."""


class ReadyLoop:
    """The only caller of ``Replica.step``, and the only writer of the store.

    Other components queue input on the replica and then schedule a step. They subscribe to events to learn the results.

    Attributes:
        failure: The fatal error that stopped the loop, if any.
        is_draining: Whether new proposals must be rejected.
        is_stopped: Whether ``stop`` or ``fail`` was called. This is final.
        watchdog: The health of the storage, as of the last ``sample_storage``.
    """

    def __init__(
        self,
        *,
        replica: NodeReplica,
        kv: Kv,
        disk: Disk,
        space: DiskSpace,
        admission: Admission,
        transport: Transport,
        clock: NodeClock,
        metrics: Metrics,
        tracer: WriteTracer | None,
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        self.notifier = StreamNotifier()
        self.failure: BaseException | None = None
        self.is_draining = False
        self.is_stopped = False
        self.watchdog = Watchdog()
        self._replica = replica
        self._kv = kv
        self._space = space
        self._admission = admission
        self._transport = transport
        self._clock = clock
        self._metrics = metrics
        self._tracer = tracer
        self._on_fatal = on_fatal
        self._loop = asyncio.get_running_loop()
        self._steps = StepScheduler(self._loop, self._step)
        self._syncs = SyncScheduler(
            kv=kv, disk=disk, clock=clock, metrics=metrics, on_synced=self._on_synced, on_error=self.fail
        )
        self._maintenance = StorageMaintenance(kv=kv, disk=disk, space=space, on_error=self.fail)
        self.prefetcher = Prefetcher(kv, disk, replica.store.committed, self.schedule_step)
        self._listeners: list[Callable[[ReplicaEvent], None]] = []
        self._hooks: LeaderHooks | None = None
        """Set only while the loop runs: after ``start`` and before ``stop``."""
        self._remote_reads: set[asyncio.Task[None]] = set()
        self._stalled: NodeEffects | None = None
        """Effects whose batch the store rejected. No step runs until a retry succeeds."""
        self._stalled_since_ms = 0
        self._stall_logged_ms = -STALL_LOG_INTERVAL_MS
        self._wrote_since_idle_sync = False
        self._idle: asyncio.Future[None] | None = None
        self._elected: asyncio.Future[None] = self._loop.create_future()

    @property
    def is_running(self) -> bool:
        """Whether the loop was started and has neither stopped nor failed."""
        return self._hooks is not None

    def subscribe(self, listener: Callable[[ReplicaEvent], None]) -> None:
        """Call ``listener`` with every later event."""
        self._listeners.append(listener)

    def start(self, hooks: LeaderHooks) -> None:
        """Start running steps. Input that arrived earlier stays queued until the first one."""
        if not self.is_stopped:
            self._hooks = hooks
        self.check_disk()  # Precedes the first sync, and therefore the first request served.

    async def wait_until_elected(self) -> None:
        """Wait until this node has become the active leader, or raise the error that stopped it."""
        await self._elected
        if self.failure is not None:
            raise self.failure

    async def drain(self, timeout_s: float) -> None:
        """Reject new proposals and wait at most ``timeout_s`` for those in flight."""
        self.is_draining = True
        self.record_time()
        if not self._is_idle():
            self._idle = self._loop.create_future()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._idle, timeout_s)

    def stop(self) -> None:
        """Run no further steps. May be called from another thread."""
        self.is_stopped = True
        self._hooks = None

    def fail(self, error: BaseException) -> None:
        """Stop after a fatal error. Writes in flight get no response and may or may not be stored."""
        if self.is_stopped:  # After a clean stop, a request that has waited for the disk finds the store closed.
            return
        self.failure = error if isinstance(error, StorageError) else StorageError(f"{type(error).__name__}: {error}")
        self.stop()
        if isinstance(error, CorruptData):  # The remedy depends on the cluster size; the exit message gives it.
            log.critical("fatal error; stopping this node", extra={"fields": {"error": error.diagnosis}})
        else:
            fields = {"error": str(self.failure)}
            log.critical("fatal error; stopping this node", extra={"fields": fields}, exc_info=error)
        self._notify_if_idle()
        resolve_if_pending(self._elected)
        self._on_fatal(self.failure)

    # Input

    def schedule_step(self) -> None:
        """Run a step soon. While the store accepts no writes, send only the urgent messages instead."""
        if self._is_paused:
            self._send(self._replica.take_urgent())
        else:
            self._steps.run_soon()

    def schedule_proposals(self) -> None:
        """Schedule a step for new proposals, unless work in flight will trigger a step when it finishes."""
        steps = self._steps
        if steps.is_due or self._syncs.in_flight:
            return
        if not (self._replica.proposer.is_batching and (steps.has_deadline or self._try_skip_step())):
            steps.run_soon()

    def schedule_reads(self) -> None:
        """Schedule a step for new read barriers."""
        if not self._steps.is_due:
            self.schedule_step()

    def deliver(self, sender: NodeId, instance_id: int, messages: list[PeerMessage]) -> None:
        """Pass a peer's messages to the replica."""
        try:
            messages = self._replica.filter_stale_instance(sender, instance_id, messages)
            if self._stalled is not None or self._syncs.blocks_writes:
                messages = self._replica.process_heartbeats(sender, messages, self._clock.now())
                if self._replica.queued_messages > MAX_QUEUED_MESSAGES:
                    messages = []  # Bound memory while no step runs. To the sender, this is message loss.
            self._replica.deliver(sender, messages)
        except Exception as error:  # As in a step, this is a fault of the node and not of the connection.
            self.fail(error)
        if not self._try_skip_step():
            self.schedule_step()

    def record_time(self) -> None:
        """Append the current cluster time to the log if a TTL or a policy depends on it.

        A restart loses time that is not in the log. On an idle node that restarts repeatedly, no TTL and no retention
        period would ever end.
        """
        hooks = self._hooks
        if hooks is None or self._stalled is not None:
            return
        if self._replica.record_time(self._clock.now(), required=hooks.needs_cluster_time):
            self._steps.run_soon()

    def abandon_requests(self, reason: str, *, reads_before_ms: int, writes_before_ms: int) -> None:
        """Fail the reads and writes that have waited since before the given times on the monotonic clock."""
        abandoned = self._replica.abandon_requests(reads_before_ms=reads_before_ms, writes_before_ms=writes_before_ms)
        if self._stalled is not None and self._stalled_since_ms < writes_before_ms:
            abandoned.unknown.extend(write for write, _ in self._stalled.completions)
            self._stalled.completions.clear()
        self._admission.abandon(abandoned, reason)
        now_ms = self._clock.monotonic_ms()
        self._admission.backlog.expire(writes_before_ms, reason, now_ms=now_ms)
        if self._admission.backlog.release_writes(now_ms):  # No commit made this space, so it is no sign of overload.
            self.schedule_proposals()
        self._notify_if_idle()

    # Storage maintenance

    def sync_if_idle(self) -> None:
        """Sync an idle node's last writes, and run a flush that is due although nothing is being written.

        Applied state needs no sync for safety. With one, the next start has nothing to replay, and the durable position
        is recorded for recovery.
        """
        if (
            self._syncs.in_flight
            or self._stalled is not None
            or self._admission.pending_writes
            or self.failure is not None
        ):
            return
        flush = self._kv.flush_due()
        if flush or self._wrote_since_idle_sync:
            self._wrote_since_idle_sync = False
            self._syncs.start(flush=flush)

    def check_disk(self) -> None:
        """Start a check for background storage errors and free space."""
        if self.is_running:
            self._maintenance.check_health()

    def sample_storage(self, elapsed_ticks: int) -> None:
        """Show the unfinished operations to the watchdog, ``elapsed_ticks`` after the previous call."""
        syncs = self._syncs
        raft_log = self._replica.core.log
        pending: dict[Operation, Hashable] = {}
        # An operation that only waits for another one is left out, so that the watchdog reports the cause.
        if syncs.in_flight:
            pending[syncs.operation] = syncs.finished_count
        elif self._maintenance.is_checking:
            pending[Operation.DISK_CHECK] = self._maintenance.finished_checks
        if (load := self.prefetcher.oldest_load) is not None:
            pending[Operation.READ] = load
        if self._stalled is not None and not syncs.blocks_writes:
            pending[Operation.WRITE] = self._stalled_since_ms
        if raft_log.applied < raft_log.committed and load is None and not self._is_paused:
            pending[Operation.APPLY] = raft_log.applied
        self.watchdog.sample(
            pending,
            finished_syncs=syncs.finished_count,
            elapsed_ticks=elapsed_ticks,
            is_sole_voter=self._replica.is_sole_voter,
        )

    def reclaim_space(self) -> None:
        """Start reclaiming disk space if that is due."""
        if self.is_running:
            self._maintenance.reclaim()

    def run_quiesced(self, work: Callable[[], None]) -> None:
        """Run ``work`` on the disk thread after the next sync, with writes paused."""
        self._syncs.run_quiesced(work)

    # Steps

    @property
    def _is_paused(self) -> bool:
        return self._stalled is not None or self._syncs.blocks_writes

    def _step(self) -> None:
        hooks = self._hooks
        if hooks is None or self._is_paused:
            return
        self._metrics.step_started_ns = self._metrics.monotonic_ns()
        try:
            effects = self._replica.step(
                self._clock.now(),
                admission=self._admission,
                prepare=hooks.prepare,
                count_ready=self.prefetcher.count_ready,
                syncing=self._syncs.in_flight,
            )
            if self._tracer is not None:
                self._tracer.after_step()
            self._execute(effects, hooks)
        except Exception as error:
            self.fail(error)
        self._notify_if_idle()

    def _try_skip_step(self) -> bool:
        """Return whether a step can be skipped (see ``Replica.idle_ms``), and schedule a later one if needed."""
        if self._steps.is_due or self._is_paused or self._tracer is not None or self._hooks is None:
            return False
        idle_ms = self._replica.idle_ms(self._clock.monotonic_ms(), syncing=self._syncs.in_flight)
        if idle_ms:
            self._steps.run_within(idle_ms)
        return idle_ms is not None

    def _execute(self, effects: NodeEffects, hooks: LeaderHooks) -> None:
        if effects.batch.ops:
            self._wrote_since_idle_sync = True
            try:
                self._kv.write(effects.batch)
            except BallastTooSmall:
                self._wait_for_ballast(effects)
                return
            except WriteStalled:
                self._stall(effects)
                return
            self._space.record_write(effects.batch.size)
        self._stalled = None
        self._admission.is_stalled = False
        self._metrics.replica_steps += 1
        for read in self._replica.on_written():
            resolve_if_pending(read)
        # Send and start the fsync first, so that followers and the disk work while this node responds to clients.
        if effects.outbox:
            self._send(effects.outbox)
        if effects.must_sync:
            self._syncs.request(effects.ready_seq)
        self._sync_if_due()
        self._dispatch(effects, hooks)
        if effects.completions and effects.must_sync:
            # Let the event loop poll first. That releases the GIL, so the disk thread can start the fsync.
            self._loop.call_soon(self._complete, effects.completions)
        elif effects.completions:
            self._complete(effects.completions)
        if effects.has_more:
            self._steps.run_soon()
        if effects.batch_delay_ms:
            self._steps.run_within(effects.batch_delay_ms)
        if not self._elected.done() and self._replica.is_active_leader:
            self._elected.set_result(None)

    def _send(self, outbox: list[Envelope]) -> None:
        if not outbox:
            return
        lost: dict[NodeId, None] = {}
        for to, lane, payload in codec.pack(outbox):
            if not self._transport.send(to, payload, lane):
                lost[to] = None
        for peer in lost:
            self._replica.report_unreachable(peer)

    def _dispatch(self, effects: NodeEffects, hooks: LeaderHooks) -> None:
        for event in effects.events:
            log_event(event)
            for listener in self._listeners:
                listener(event)
        for change in effects.conf_changes:
            change.token(change.result)
        for write, reason in effects.rejections:
            self._admission.reject(write, reason)
        for write in effects.unknown:
            self._admission.fail_with_unknown_outcome(write)
        if effects.rejections or effects.unknown:
            self._advance_backlog()
        for request in effects.remote_reads:
            task = self._loop.create_task(self._serve_remote_read(request, hooks))
            self._remote_reads.add(task)
            task.add_done_callback(self._remote_reads.discard)
        if effects.state_replaced:
            self.notifier.notify_reset()
        elif effects.changed_paths:
            self.notifier.notify(effects.changed_paths, effects.appended)
        if effects.listing_changes:
            self.notifier.notify_listing(effects.listing_changes)
        for path, user_metadata in effects.metadata_changes:
            self.notifier.notify_metadata(path, user_metadata)

    async def _serve_remote_read(self, request: RemoteRead, hooks: LeaderHooks) -> None:
        if await hooks.before_remote_read(renew_paths=request.renew_paths, check_paths=request.check_paths):
            self._replica.start_remote_read(request.sender, request.request_id)
            self.schedule_step()

    def _complete(self, completions: list[tuple[PendingWrite, Outcome | RetryableRejection]]) -> None:
        for write, outcome in completions:
            self._admission.complete(write, outcome)
        self._advance_backlog()
        self._notify_if_idle()

    def _advance_backlog(self) -> None:
        if self._admission.backlog.writes:
            self._admission.backlog.advance(self._clock.monotonic_ms())
            self.schedule_proposals()

    def _on_synced(self, durable_seq: int | None, blocked_writes: bool) -> None:
        if durable_seq is not None:
            self._replica.on_durable(durable_seq)
        if blocked_writes or not self._try_skip_step():
            self._steps.run_now()  # Input that arrived while writes were blocked is waiting for this step.
            return
        self._send(self._replica.take_urgent())
        self._sync_if_due()
        self._notify_if_idle()

    def _sync_if_due(self) -> None:
        is_flushing = self._syncs.start_if_due()
        if is_flushing:
            self.check_disk()

    def _is_idle(self) -> bool:
        is_busy = (
            self._admission.pending_writes or self._syncs.in_flight or self._steps.is_due or self._stalled is not None
        )
        return self.failure is not None or not is_busy

    def _notify_if_idle(self) -> None:
        if self._idle is not None and self._is_idle():
            resolve_if_pending(self._idle)

    def _wait_for_ballast(self, effects: NodeEffects) -> None:
        """Retry the same effects after a sync has grown the ballast."""
        if self._stalled is None:
            self._stalled_since_ms = self._clock.monotonic_ms()
        self._stalled = effects
        if not self._syncs.in_flight:
            self._syncs.start(flush=False)
        self._loop.call_later(STALL_RETRY_S, self._retry, effects)

    def _stall(self, effects: NodeEffects) -> None:
        """Apply backpressure and retry the same effects later. The store wrote no part of the batch."""
        now_ms = self._clock.monotonic_ms()
        if self._stalled is None:
            self._stalled_since_ms = now_ms
            if now_ms - self._stall_logged_ms >= STALL_LOG_INTERVAL_MS:
                self._stall_logged_ms = now_ms
                log.warning("write stall; writes wait until the store recovers")
        self._stalled = effects
        self._admission.is_stalled = True
        if not self._syncs.in_flight and self._kv.flush_due():
            self._syncs.start(flush=True)
        self._loop.call_later(STALL_RETRY_S, self._retry, effects)

    def _retry(self, effects: NodeEffects) -> None:
        hooks = self._hooks
        if hooks is None:
            return
        if self._syncs.blocks_writes:
            self._loop.call_later(STALL_RETRY_S, self._retry, effects)
            return
        try:
            self._execute(effects, hooks)
        except Exception as error:
            self.fail(error)
            return
        if self._stalled is None:
            self._steps.run_soon()
