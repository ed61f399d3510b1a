"""Leadership transfer: at shutdown, on an operator's request, or when the leader is low on disk space."""

import asyncio
import contextlib
import logging

from durable_streams_cluster.api.future import resolve_if_pending
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.driver.admission import NodeReplica
from durable_streams_cluster.driver.ready_loop import ReadyLoop
from durable_streams_cluster.driver.removal import Removal
from durable_streams_cluster.driver.wall_clock import NodeClock
from durable_streams_cluster.raft import DiskPressure, LeaderChanged, RaftCore
from durable_streams_cluster.raft.progress import ProgressState
from durable_streams_cluster.replica.effects import ReplicaEvent

log = logging.getLogger(__name__)

MAX_ATTEMPTS = 3
ATTEMPT_TIMEOUT_S = 1.0
LOW_DISK_CHECKS = 3
"""Consecutive checks below the healthy watermark before a low-disk transfer."""
COOLDOWN_MS = 60_000
"""Minimum time between two low-disk transfers from this node."""


def choose_transferee(core: RaftCore, max_pressure: DiskPressure = DiskPressure.FULL) -> NodeId | None:
    """Return the best voter to become the next leader, ignoring those above ``max_pressure``.

    A voter is eligible if it is accepting entries, or if its disk is full but it already has the whole log. Voters with
    slow storage rank last, after those that would reject appends for lack of space. Among the others, disk pressure
    only breaks ties, because a draining leader must wait until the transferee has caught up. Returns None on a
    follower, or if no voter is known to be reachable.
    """
    status = core.status()

    def is_candidate(node: NodeId) -> bool:
        progress = status.followers.get(node)
        if progress is None or progress.disk_pressure > max_pressure:
            return False
        return progress.state is ProgressState.REPLICATE or (
            progress.disk_pressure is DiskPressure.FULL and progress.match == status.last.index
        )

    def rank(node: NodeId) -> tuple[bool, bool, bool, int, int]:
        progress = status.followers[node]
        has_space = progress.disk_pressure < DiskPressure.HIGH
        return progress.active, not progress.has_slow_storage, has_space, progress.match, -progress.disk_pressure

    return max(filter(is_candidate, core.membership.voters), key=rank, default=None)


class LeaderTransfer:
    """Runner of leadership transfers, with retries. Reads and writes continue during a transfer."""

    def __init__(self, replica: NodeReplica, ready_loop: ReadyLoop, removal: Removal) -> None:
        self._replica = replica
        self._ready_loop = ready_loop
        self._removal = removal
        self._attempt: asyncio.Future[None] | None = None
        ready_loop.subscribe(self._on_event)

    async def run(self, to: NodeId | None) -> bool:
        """Transfer leadership to ``to``, or to the best voter, within ``MAX_ATTEMPTS * ATTEMPT_TIMEOUT_S`` seconds.

        Returns:
            Whether this node is no longer the leader.
        """
        replica = self._replica
        for _ in range(MAX_ATTEMPTS):
            if not replica.is_leader or self._ready_loop.failure is not None or self._removal.is_removed:
                break
            transferee = to or choose_transferee(replica.core)
            if transferee is None or not replica.transfer_leadership(transferee):
                return False
            log.info("starting leadership transfer", extra={"fields": {"transferee": transferee}})
            self._attempt = asyncio.get_running_loop().create_future()
            self._ready_loop.schedule_step()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._attempt, ATTEMPT_TIMEOUT_S)
        return not replica.is_leader

    def end_attempt(self) -> None:
        """Stop waiting for the current attempt: another node is the leader, or the transferee is unreachable."""
        if self._attempt is not None:
            resolve_if_pending(self._attempt)

    def _on_event(self, event: ReplicaEvent) -> None:
        if isinstance(event, LeaderChanged) and event.leader not in (None, self._replica.identity.node):
            self.end_attempt()


class DiskPressureMonitor:
    """Reporter of disk pressure, which also moves leadership away from a node that is low on space.

    The leader starts a transfer after ``LOW_DISK_CHECKS`` consecutive checks below the healthy watermark. The delay
    gives members on the same disk time to report low space too. One check is enough if the leader already rejects
    writes, because a member that is still healthy then has a different disk. If no voter is healthy, the leader stays.
    """

    def __init__(self, replica: NodeReplica, transfer: LeaderTransfer, clock: NodeClock) -> None:
        self._replica = replica
        self._transfer = transfer
        self._clock = clock
        self._low_checks = 0
        self._not_before_ms = 0
        self._task: asyncio.Task[bool] | None = None
        self._was_quorum_low_on_disk = self._was_full = False

    def check(self) -> None:
        """Log changes in disk pressure and start a transfer if one is due. Call this once per second."""
        self._log_changes()
        pressure = self._replica.core.disk_pressure
        self._low_checks = (
            self._low_checks + 1 if self._replica.is_leader and pressure is not DiskPressure.NORMAL else 0
        )
        required = LOW_DISK_CHECKS if pressure < DiskPressure.HIGH else 1
        if self._low_checks < required or self._clock.monotonic_ms() < self._not_before_ms:
            return
        transferee = choose_transferee(self._replica.core, DiskPressure.NORMAL)
        if transferee is None or self._replica.core.status().followers[transferee].has_slow_storage:
            return
        self._not_before_ms = self._clock.monotonic_ms() + COOLDOWN_MS
        log.warning("low disk space; starting leadership transfer", extra={"fields": {"transferee": transferee}})
        self._task = asyncio.create_task(self._transfer.run(transferee), name="low-disk transfer")

    def _log_changes(self) -> None:
        core = self._replica.core
        if core.is_quorum_low_on_disk != self._was_quorum_low_on_disk:
            self._was_quorum_low_on_disk = core.is_quorum_low_on_disk
            if core.is_quorum_low_on_disk:
                log.warning("too many members are low on disk space; rejecting appends and new streams with 507")
            else:
                log.info("a quorum has disk space again; accepting appends")
        is_full = not self._replica.is_leader and core.disk_pressure is DiskPressure.FULL
        if is_full != self._was_full:
            self._was_full = is_full
            if is_full:
                log.warning("disk full; rejecting entries from the leader")
            else:
                log.info("disk space recovered; accepting entries from the leader")
