"""What is counted and read of a node's streams for ``/metrics``, beside what the driver counts itself."""

from collections.abc import Mapping

from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.common.ids import Index
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.raft import LeaderChanged, Role, Room
from durable_streams_cluster.replica.snapshots import SnapshotInstalled, SnapshotSent
from durable_streams_cluster.replica.state_hash import Differs
from durable_streams_cluster.storage.kv import Kv
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.telemetry.metrics import FollowerFigures, Metrics


class Figures:
    """Of one node, from when it is of a cluster."""

    def __init__(self, driver: Driver, kv: Kv, clock: Clock, metrics: Metrics, cluster: str) -> None:
        """``metrics`` read it from now on, and it hears of events."""
        self._driver = driver
        self._clock = clock
        self._metrics = metrics
        self._oldest: tuple[Index, int | None] = (Index(0), None)
        """The oldest log entry that was seen last, and when it was made."""
        group = driver.replica.group
        metrics.inflight_bytes = lambda: driver.admission.inflight_bytes
        core = group.core
        metrics.wall_clock_doubted = lambda: int(
            driver.wall.doubted or (group.leads and core.clocks.is_doubted(core.membership.voters, *driver.now()))
        )
        metrics.proposals_pending = lambda: driver.admission.waiting
        if isinstance(kv, RocksKv):
            metrics.store = lambda: {} if driver.failure is not None else kv.properties()
        metrics.syncs_to_disk = isinstance(kv, RocksKv)
        metrics.disk = driver.space.metrics
        metrics.takes_no_entries = lambda: int(not group.leads and group.core.room is Room.NONE)
        metrics.identity = lambda: (cluster, group.place.node)
        metrics.raft = self._raft
        metrics.followers = self._followers
        driver.watchers.append(self._count)

    def _count(self, event: object) -> None:
        happened = self._metrics.raft_events
        match event:
            case LeaderChanged():
                happened["leader_changes"] += 1
            case SnapshotSent(size=size):
                happened["snapshots_sent"] += 1
                happened["snapshots_sent_bytes"] += size
            case SnapshotInstalled():
                happened["snapshots_installed"] += 1
            case Differs():
                happened["replicas_differ"] += 1
            case _:
                pass

    def _raft(self) -> Mapping[str, float]:
        group = self._driver.replica.group
        core, log = group.core, group.core.log
        figures: dict[str, float] = {
            "is_leader": int(core.role is Role.LEADER),
            "has_leader": int(core.leader is not None),
            "is_voter": int(group.place.node in core.membership.voters),
            "voters": len(core.membership.voters),
            "term": core.term,
            "committed_index": log.committed,
            "applied_index": log.applied,
            "durable_index": log.durable,
            "log_first_index": log.first,
            "log_last_index": log.last,
            "feature_level": core.level,
        }
        if (oldest_ms := self._oldest_ms(log.first)) is not None:
            figures["log_oldest_entry_age_seconds"] = max(0, self._clock.wall_ms() - oldest_ms) / 1000
        return figures

    def _oldest_ms(self, first: Index) -> int | None:
        """When the oldest entry was made (wall); None: that cannot be read, and whoever needs it will say so."""
        if first != self._oldest[0] and self._driver.failure is None:
            try:
                entry = self._driver.replica.group.log.entry(first)
            except StorageError:
                return None
            self._oldest = (first, entry.wall_ms if entry is not None else None)
        return self._oldest[1]

    def _followers(self) -> Mapping[str, FollowerFigures]:
        status = self._driver.replica.group.core.status()
        if status.role is not Role.LEADER:
            return {}
        return {
            peer: FollowerFigures(max(0, status.committed - each.match), int(each.active))
            for peer, each in status.followers.items()
        }
