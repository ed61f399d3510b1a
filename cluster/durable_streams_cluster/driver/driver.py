"""Lifecycle and node-level operations of the local replica."""

import asyncio
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING

from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import CorruptData, Unavailable, UnknownFormat
from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.driver.admission import SHUTTING_DOWN, TIMED_OUT, Admission, NodeReplica
from durable_streams_cluster.driver.disk_io import Disk
from durable_streams_cluster.driver.disk_space import DiskSpace
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.driver.leader_transfer import DiskPressureMonitor, LeaderTransfer
from durable_streams_cluster.driver.ready_loop import LeaderHooks, ReadyLoop
from durable_streams_cluster.driver.removal import Removal
from durable_streams_cluster.driver.status import DiskStatus, DriverStatus
from durable_streams_cluster.driver.ticker import Ticker
from durable_streams_cluster.driver.wall_clock import NodeClock
from durable_streams_cluster.driver.watchdog import TICK_S
from durable_streams_cluster.driver.write_tracing import WriteTracer
from durable_streams_cluster.raft import StartupState
from durable_streams_cluster.replica.conf_change import ConfChangeRequest, ConfChangeResult
from durable_streams_cluster.replica.effects import ReplicaEvent
from durable_streams_cluster.resources.proposal_window import ProposalWindow
from durable_streams_cluster.storage.kv import Kv
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_cluster.transport import codec
from durable_streams_cluster.transport.interface import Transport

if TYPE_CHECKING:
    from durable_streams_cluster.telemetry.otel import SpanFactory

log = logging.getLogger(__name__)

MAINTENANCE_INTERVAL_S = 1.0
RECORD_TIME_INTERVAL_S = 10.0
"""Upper bound on the cluster time that a crash can lose. Sliding TTLs then expire this much later, never earlier."""


class Driver:
    """Owner of the replica and the store. All methods run on one event loop, except ``close``.

    Attributes:
        group: The interface for services and features.
        supervisor: The supervisor of background tasks that use the store.
        identity: Identity of the local replica.
        startup_state: The term and log position at which this run started, for rollback detection by peers.
        replica: For this package and for tests only. Other packages use ``group`` or ``status``.
    """

    def __init__(
        self,
        *,
        replica: NodeReplica,
        kv: Kv,
        disk: Disk,
        clock: Clock,
        limits: Limits,
        metrics: Metrics,
        transport: Transport,
        span_factory: SpanFactory | None,
        data_dir: str,
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        """Create a driver. ``disk`` runs the blocking calls of ``kv``.

        ``span_factory`` is None if tracing is off. ``data_dir`` appears only in messages to the operator. ``on_fatal``
        is called at most once, with the error that stopped the node; the process must then exit.
        """
        self.replica = replica
        self.identity = replica.identity
        self.startup_state = replica.startup_state
        self.clock = NodeClock(clock)
        self.space = DiskSpace()
        window = ProposalWindow(kv.fsync_latency_ms)
        self.admission = Admission(limits, self.space, replica, self.clock, metrics.limit_registry, window=window)
        self._limits = limits
        self._metrics = metrics
        self._transport = transport
        self._progress_ms: int | None = None
        """Monotonic time at which a slow transfer of log entries was last seen to make progress."""
        self._disk = disk
        tracer = WriteTracer(replica, span_factory) if span_factory is not None else None
        ready_loop = self._ready_loop = ReadyLoop(
            replica=replica,
            kv=kv,
            disk=self._disk,
            space=self.space,
            admission=self.admission,
            transport=transport,
            clock=self.clock,
            metrics=metrics,
            tracer=tracer,
            on_fatal=on_fatal,
        )
        self.supervisor = Supervisor(metrics, ready_loop.fail)
        self._ticker = Ticker(replica, ready_loop, transport)
        self._removal = Removal(replica=replica, ready_loop=ready_loop, admission=self.admission, data_dir=data_dir)
        self._transfer = LeaderTransfer(replica, ready_loop, self._removal)
        self.group = GroupHandle(
            replica=replica,
            ready_loop=ready_loop,
            admission=self.admission,
            removal=self._removal,
            clock=self.clock,
            tracer=tracer,
            supervisor=self.supervisor,
            metrics=metrics,
        )

    # Lifecycle

    async def start(self, hooks: LeaderHooks) -> None:
        """Start the replica. A sole voter returns only after it has elected itself and applied its log."""
        self._ready_loop.start(hooks)
        self._ticker.start()
        self._removal.check_log()
        if self.replica.is_sole_voter:
            await self._ready_loop.wait_until_elected()

    async def wait_until_serving(self) -> None:
        """Wait until there is a leader and this node has caught up. On a removed node, this never returns."""
        while True:
            try:
                await self.group.read_barrier(ignores_slots=True)
            except Unavailable:
                if self.failure is not None:
                    raise
                if self._removal.is_removed:
                    await asyncio.get_running_loop().create_future()
            else:
                return

    async def run_maintenance(self) -> None:
        """Run periodic maintenance until cancelled.

        Run this as soon as ``start`` is called, even before the node serves requests: it times out requests and detects
        freed disk space.
        """
        await self.supervisor.run_all({"maintenance": self._maintain, "cluster-time": self._record_time})

    async def _maintain(self) -> None:
        disk_pressure = DiskPressureMonitor(self.replica, self._transfer, self.clock)
        while True:
            due_ns = self.clock.monotonic_ns() + int(MAINTENANCE_INTERVAL_S * 1e9)
            await asyncio.sleep(MAINTENANCE_INTERVAL_S)
            self._metrics.event_loop_lag_seconds.observe(max(0, self.clock.monotonic_ns() - due_ns) / 1e9)
            self.admission.maintain()
            self.fail_overdue_requests()
            if self._ticker.is_paused:
                self._ready_loop.sample_storage(elapsed_ticks=round(MAINTENANCE_INTERVAL_S / TICK_S))
            self._ready_loop.sync_if_idle()
            self._ready_loop.reclaim_space()
            self._ready_loop.check_disk()
            disk_pressure.check()
            if self.replica.is_sole_member:  # Ticks normally update the feature level, but a sole member gets none.
                self.replica.proposer.update_feature_level(self.group.cluster_time_ms())

    async def _record_time(self) -> None:
        while True:
            await asyncio.sleep(RECORD_TIME_INTERVAL_S)
            self._ready_loop.record_time()

    def fail_overdue_requests(self, *, exiting: bool = False) -> None:
        """Fail requests that have waited longer than ``Limits.proposal_timeout_s``.

        For writes, the timeout restarts while a slow transfer of log entries makes progress. They are about to commit,
        and a client that retried them would add a second copy to the congested network.

        With ``exiting``, fail all requests because the node is about to exit. A client that gets no response would
        retry, and its write could be stored twice.
        """
        now_ms = self.clock.monotonic_ms()
        if exiting:
            self._ready_loop.abandon_requests(SHUTTING_DOWN, reads_before_ms=now_ms + 1, writes_before_ms=now_ms + 1)
            return
        if self.replica.is_replicating_with(self._transport.transferring_peers()):
            self._progress_ms = now_ms
        reads_before_ms = writes_before_ms = now_ms - int(self._limits.proposal_timeout_s * 1000)
        if self._progress_ms is not None and self._progress_ms >= writes_before_ms:
            writes_before_ms = now_ms - int(self._limits.max_proposal_wait_s * 1000)
        self._ready_loop.abandon_requests(TIMED_OUT, reads_before_ms=reads_before_ms, writes_before_ms=writes_before_ms)

    def begin_shutdown(self) -> None:
        """Note that the node is about to exit, so that a removed node stops waiting for forwarded writes."""
        self._removal.begin_shutdown()

    async def drain(self) -> None:
        """Reject new proposals, record the cluster time, and wait up to ``Limits.drain_timeout_s`` for writes."""
        await self._ready_loop.drain(self._limits.drain_timeout_s)

    def close(self) -> bool:
        """Stop the disk thread and close the store. Block for a bounded time, and return False if the disk hangs."""
        self._ready_loop.stop()
        self.replica.close()
        return self._disk.close() and self._disk.close_store()

    @property
    def failure(self) -> BaseException | None:
        """The fatal error that stopped the node, if any."""
        return self._ready_loop.failure

    def fail(self, error: BaseException) -> None:
        """Stop the node because of a fatal error."""
        self._ready_loop.fail(error)

    # Peers

    def deliver(self, sender: NodeId, instance_id: int, payload: bytes) -> None:
        """Process a payload from a peer. An undecodable payload is dropped, and the peer retransmits its content."""
        if self._ready_loop.is_stopped:
            return
        try:
            packet = codec.unpack(payload)
        except (CorruptData, UnknownFormat) as error:
            log.warning("dropping undecodable peer payload", extra={"fields": {"peer": sender, "error": str(error)}})
            return
        self._ready_loop.deliver(sender, instance_id, packet.messages)

    def report_unreachable(self, peer: NodeId) -> None:
        """Report that messages sent to ``peer`` may have been lost."""
        if self.replica.report_unreachable(peer):
            self._transfer.end_attempt()
        self._ready_loop.schedule_step()

    def check_peer(
        self, node: NodeId, *, instance_id: int, startup_state: StartupState, feature_level: int
    ) -> str | None:
        """Check a peer's handshake for a rolled-back data directory, and record its feature level if it passes.

        Returns:
            Why the peer must be rejected, or None.
        """
        rollback = self.replica.core.rollback_detector.check(node, instance_id, startup_state)
        if rollback is None:
            self.replica.levels.record_peer_level(node, feature_level)
        return rollback

    def mark_removed(self, reported_by: NodeId) -> None:
        """Stop serving because a peer has applied this node's removal."""
        self._removal.mark_removed(reported_by)

    # Administration

    def status(self) -> DriverStatus:
        """Return a snapshot of the replica's state."""
        replica = self.replica
        core = self.replica.core
        raft = core.status()
        return DriverStatus(
            role=raft.role,
            term=core.term,
            leader=raft.leader,
            is_active_leader=replica.is_active_leader,
            was_leadership_transferred=core.was_leadership_transferred,
            is_sole_voter=replica.is_sole_voter,
            leaderless_ticks=replica.leaderless_ticks,
            membership=core.membership,
            removed_instances=core.applied_membership.removed,
            first_index=core.log.first,
            last_index=raft.last.index,
            committed_index=raft.committed,
            applied_index=raft.applied,
            followers=raft.followers,
            feature_level=replica.levels.applied,
            disk=DiskStatus(
                free_bytes=max(0, self.space.free_bytes),
                size_bytes=self.space.size_bytes,
                rejects_writes=self.space.rejects_writes,
                pressure=self.space.pressure() if replica.is_leader else core.disk_pressure,
                summary=str(self.space),
            ),
            is_quorum_low_on_disk=core.is_quorum_low_on_disk,
            overdue_operation=self._ready_loop.watchdog.overdue,
            removal_notice=self._removal.notice,
        )

    def subscribe(self, listener: Callable[[ReplicaEvent], None]) -> None:
        """Call ``listener`` with every later event, such as a change of leader or membership."""
        self._ready_loop.subscribe(listener)

    def change_membership(self, request: ConfChangeRequest, on_result: Callable[[ConfChangeResult], None]) -> None:
        """Start a configuration change on the leader. ``on_result`` is called once, unless the node fails."""
        self.replica.conf_changes.submit(request, on_result)
        self._ready_loop.schedule_step()

    async def transfer_leadership(self, to: NodeId | None = None) -> bool:
        """Transfer leadership to ``to`` or to the best voter. Return whether this node is no longer the leader."""
        return await self._transfer.run(to)

    @property
    def has_stale_epochs(self) -> bool:
        """Whether the store may hold an incomplete snapshot, or the state that a snapshot replaced."""
        return self.replica.has_stale_epochs

    def compact_log(self, keep_from: Index) -> None:
        """Delete the entries before the applied entry ``keep_from``, at the latest when the next one is appended."""
        self.replica.compact_log(keep_from)

    def run_quiesced(self, work: Callable[[], None]) -> None:
        """Run ``work`` on the disk thread after the next sync, with writes paused. ``work`` must not raise."""
        self._ready_loop.run_quiesced(work)
