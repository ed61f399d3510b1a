"""Leader balancing: shard 0's leader collects a report from each shard's leader and requests one transfer at a time."""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping

from durable_streams_cluster.api.shards import Method, ShardCalls
from durable_streams_cluster.common.errors import ClusterError, Unavailable
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.driver.leader_transfer import ATTEMPT_TIMEOUT_S, MAX_ATTEMPTS
from durable_streams_cluster.raft import DiskPressure
from durable_streams_cluster.raft.progress import ProgressState
from durable_streams_cluster.routing.balancing_rules import LeaderReport, TransfereeTracker, choose_move
from durable_streams_cluster.routing.directory import ShardMember

log = logging.getLogger(__name__)

INTERVAL_S = 1.0
REPORT_TIMEOUT_S = 1.0
TRANSFER_TIMEOUT_S = MAX_ATTEMPTS * ATTEMPT_TIMEOUT_S + 2.0
MAX_INCOMPLETE_ROUNDS = 10
"""Rounds for which a missing report suspends balancing. After that, the shard is assumed to be down."""
MAX_IDLE_TICKS = 20
"""Ticks (one second) without a response after which a voter counts as unreachable."""

REPORT = Method("balancer.report", bool, LeaderReport)
"""Return the leader's report. The request is ignored."""
TRANSFER = Method("balancer.transfer", str, bool)
"""Transfer leadership to the named voter if it still qualifies. Return whether leadership has moved."""


class LeaderBalancer:
    """Per-node leader balancer. It reports the local Raft status to shard 0's leader, which chooses the transfers."""

    def __init__(
        self, driver: Driver, shards: ShardCalls, connected_members: Callable[[], Mapping[NodeId, ShardMember]]
    ) -> None:
        """Register the handlers. ``connected_members`` includes this node."""
        self._driver = driver
        self._group = driver.group
        self._shards = shards
        self._connected_members = connected_members
        self._tracker: TransfereeTracker | None = None
        self._tracked_term = 0
        self._committed_index = 0
        """The commit index at the previous observation. A voter that has reached it is caught up."""
        shards.serve(REPORT, self._report)
        shards.serve(TRANSFER, self._transfer)

    async def track_voters(self) -> None:
        """Observe the voters whenever this node leads, until cancelled."""
        while True:
            await asyncio.sleep(INTERVAL_S)
            if self._group.is_active_leader:
                self._observe()

    async def plan(self) -> None:
        """Request transfers whenever this node leads shard 0, until cancelled. On other shards, return at once."""
        incomplete_rounds = 0
        shard_count = self._shards.slots.shard_count
        while self._shards.shard == 0:
            await asyncio.sleep(INTERVAL_S)
            if not self._group.is_active_leader:
                incomplete_rounds = 0
                continue
            answers = await asyncio.gather(*map(self._fetch_report, range(shard_count)))
            reports = {shard: report for shard, report in enumerate(answers) if report is not None}
            incomplete_rounds = incomplete_rounds + 1 if len(reports) < shard_count else 0
            if not 0 < incomplete_rounds <= MAX_INCOMPLETE_ROUNDS and (move := choose_move(reports)) is not None:
                await self._shards.call(move.shard, TRANSFER, move.transferee, timeout_s=TRANSFER_TIMEOUT_S)

    async def _fetch_report(self, shard: int) -> LeaderReport | None:
        with contextlib.suppress(ClusterError):
            return await self._shards.call(shard, REPORT, True, timeout_s=REPORT_TIMEOUT_S)
        return None

    def _observe(self) -> None:
        status = self._driver.status()
        now_ms = self._group.cluster_time_ms()
        if self._tracker is None or status.term != self._tracked_term:
            # Observe nothing yet: the voters may not have had the time to respond in this term.
            self._tracker = TransfereeTracker(now_ms, was_transferred=status.was_leadership_transferred)
            self._tracked_term = status.term
        else:
            in_sync, impaired = self._classify_voters()
            self._tracker.observe(now_ms, in_sync=in_sync, impaired=impaired)
        self._committed_index = status.committed_index

    def _classify_voters(self) -> tuple[list[NodeId], list[NodeId]]:
        """Return the other voters that are in sync, and those that are unreachable or low on disk space."""
        status = self._driver.status()
        in_sync = []
        impaired = []
        for node, follower in status.followers.items():
            if node not in status.membership.voters:
                continue
            if follower.idle_ticks >= MAX_IDLE_TICKS or follower.disk_pressure is not DiskPressure.NORMAL:
                impaired.append(node)
            elif follower.has_slow_storage:
                continue
            elif follower.state is ProgressState.REPLICATE and follower.match >= self._committed_index:
                in_sync.append(node)
        return in_sync, impaired

    def _transferees(self) -> list[NodeId]:
        if self._tracker is None or self._tracked_term != self._group.term or not self._group.can_append:
            return []
        stable = self._tracker.transferees(self._group.cluster_time_ms())
        return [node for node in self._classify_voters()[0] if node in stable]

    async def _report(self, _: bool) -> LeaderReport:
        if not self._group.is_active_leader:
            raise Unavailable("this node is not the leader")
        machines = {node: member.machine or member.node for node, member in self._connected_members().items()}
        transferees: dict[str, str] = {node: machines[node] for node in self._transferees() if node in machines}
        return LeaderReport(machines[self._driver.identity.node], transferees)

    async def _transfer(self, transferee: str) -> bool:
        tracker = self._tracker
        if tracker is None or transferee not in self._transferees():
            return False
        log.info("balancing leaders; starting leadership transfer", extra={"fields": {"transferee": transferee}})
        has_moved = await self._driver.transfer_leadership(NodeId(transferee))
        if not has_moved:
            tracker.record_failed_transfer(self._group.cluster_time_ms())
        return has_moved
