"""Prometheus metrics for Raft, write admission and storage."""

from collections import Counter
from collections.abc import Iterator, Mapping

from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import StorageError
from durable_streams_cluster.common.ids import Index
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.raft import DiskPressure, LeaderChanged, Role
from durable_streams_cluster.replica.effects import ReplicaEvent
from durable_streams_cluster.replica.snapshots import SnapshotInstalled, SnapshotSent
from durable_streams_cluster.replica.state_hash import HashMismatch
from durable_streams_cluster.storage.kv import Kv
from durable_streams_cluster.storage.rocksdb.store import RocksKv
from durable_streams_cluster.telemetry.metrics import Metric, counter, gauge, write_path_gauges

_STORE_HELP: Mapping[str, str] = {
    "blob_bytes": "Size of RocksDB's blob files, which hold large records.",
    "blob_garbage_bytes": "Deleted data in blob files that awaits garbage collection.",
    "dead_bytes": "Estimated size of deleted data that compaction has not reclaimed yet.",
    "immutable_memtables": "Number of memtables that are waiting to be flushed.",
    "memtable_bytes": "Size of RocksDB's memtables.",
    "pending_compaction_bytes": "Estimated bytes that pending compactions must rewrite.",
    "sst_bytes": "Size of RocksDB's SST files.",
    "unflushed_bytes": "Bytes written since the last memtable flush started.",
    "wal_bytes": "Size of the write-ahead log files.",
}
_DISK_HELP: Mapping[str, str] = {
    "free_bytes": "Free bytes on the file system of the data directory.",
    "size_bytes": "Size of the file system of the data directory.",
    "reserve_bytes": "Free bytes below which appends are rejected.",
    "writes_rejected": "1 while free disk space is so low that this node rejects appends as leader.",
}
_EVENT_HELP: Mapping[str, str] = {
    "leader_changes": "Leader changes that this node observed, including the loss of a leader.",
    "snapshots_sent": "Snapshots fully sent to other nodes.",
    "snapshots_sent_bytes": "Bytes of snapshots fully sent to other nodes.",
    "snapshots_installed": "Snapshots received and installed.",
    "state_hash_mismatches": "State hash mismatches between this node and another member.",
}


class DriverCollector:
    """Collector of the metrics of a node that has joined a cluster. Register :meth:`collect` with ``Metrics``."""

    def __init__(self, driver: Driver, *, kv: Kv, clock: Clock, cluster: str) -> None:
        self._driver = driver
        self._kv = kv
        self._clock = clock
        self._cluster = cluster
        self._events: Counter[str] = Counter()
        self._oldest: tuple[Index, int | None] = (Index(0), None)
        """Cached index and wall time of the oldest log entry."""
        driver.subscribe(self._count_event)

    def collect(self) -> Iterator[Metric]:
        """Yield the current metric families."""
        driver = self._driver
        replica = driver.replica
        core = replica.core
        identity = {(self._cluster, str(replica.identity.node)): 1}
        yield gauge("cluster_info", "Cluster ID and node name; always 1.", identity, "cluster", "node")
        yield from write_path_gauges(
            inflight_bytes=driver.admission.inflight_bytes,
            proposals_pending=driver.admission.pending_writes,
            clock_untrusted=driver.clock.wall.is_untrusted
            or (replica.is_leader and replica.is_wall_clock_untrusted(driver.clock.now())),
            follower_disk_full=not replica.is_leader and core.disk_pressure is DiskPressure.FULL,
        )
        proposals_help = "Writes that this node proposed to its own shard, including routed and internal ones."
        yield counter("proposals", proposals_help, driver.admission.admitted_writes)
        rejected_help = "1 while this node's admission control rejects even the smallest append."
        yield gauge("appends_rejected", rejected_help, bool(driver.admission.probe()))
        state = replica.store.committed.group_state()
        yield gauge("read_only", "1 while this shard is read-only or sealed.", state.is_read_only)
        counts = {"user": state.streams, "internal": state.internal_streams}
        streams_help = "Streams on this replica. Internal ones hold Yjs documents, subscriptions and proxied responses."
        yield gauge("streams", streams_help, counts, "kind")
        yield from self._storage()
        yield from self._raft()

    def _storage(self) -> Iterator[Metric]:
        durable_help = "1 if acknowledged writes are fsynced to disk; 0 in in-memory mode."
        yield gauge("storage_durable", durable_help, isinstance(self._kv, RocksKv))
        if isinstance(self._kv, RocksKv) and self._driver.failure is None:
            for name, value in sorted(self._kv.properties().items()):
                yield gauge(f"store_{name}", _STORE_HELP[name], value)
        for name, value in sorted(self._driver.space.metrics().items()):
            yield gauge(f"disk_{name}", _DISK_HELP[name], value)

    def _raft(self) -> Iterator[Metric]:
        replica = self._driver.replica
        core = replica.core
        log = replica.core.log
        yield gauge("raft_is_leader", "1 while this node is the leader.", core.is_leader)
        yield gauge("raft_has_leader", "1 while this node has a leader.", core.leader is not None)
        yield gauge("raft_is_voter", "1 while this node is a voter.", replica.identity.node in core.membership.voters)
        yield gauge("raft_voters", "Number of voters.", len(core.membership.voters))
        yield gauge("raft_term", "Current Raft term.", core.term)
        yield gauge("raft_committed_index", "Highest log index that this node knows to be committed.", log.committed)
        yield gauge("raft_applied_index", "Highest log index applied to the state machine.", log.applied)
        yield gauge("raft_durable_index", "Highest log index that is durable on this node.", log.durable)
        yield gauge("raft_log_first_index", "Index of the oldest retained log entry.", log.first)
        yield gauge("raft_log_last_index", "Index of the newest log entry.", log.last)
        yield gauge("raft_feature_level", "Feature level that this node writes as leader.", core.feature_level)
        if (oldest_ms := self._oldest_entry_wall_ms(log.first)) is not None:
            age_s = max(0, self._clock.wall_ms() - oldest_ms) / 1000
            yield gauge("raft_log_oldest_entry_age_seconds", "Age of the oldest retained log entry.", age_s)

        status = core.status()
        followers = status.followers.items() if status.role is Role.LEADER else ()
        lag = {str(peer): max(0, status.committed - progress.match) for peer, progress in followers}
        lag_help = "Leader only: committed entries that the follower has not acknowledged."
        yield gauge("raft_follower_lag_entries", lag_help, lag, "peer")
        active = {str(peer): progress.active for peer, progress in followers}
        yield gauge("raft_follower_active", "Leader only: 1 while the follower responds.", active, "peer")
        for name in sorted(_EVENT_HELP):
            yield counter(f"raft_{name}", _EVENT_HELP[name], self._events[name])

    def _oldest_entry_wall_ms(self, first: Index) -> int | None:
        """Return the wall time of the oldest log entry, or None if there is none or it cannot be read."""
        if first != self._oldest[0] and self._driver.failure is None:
            try:
                entry = self._driver.replica.log.entry(first)
            except StorageError:  # Reported by whichever operation needs the entry; a scrape must not fail.
                return None
            self._oldest = (first, entry.wall_ms if entry is not None else None)
        return self._oldest[1]

    def _count_event(self, event: ReplicaEvent) -> None:
        match event:
            case LeaderChanged():
                self._events["leader_changes"] += 1
            case SnapshotSent(size=size):
                self._events["snapshots_sent"] += 1
                self._events["snapshots_sent_bytes"] += size
            case SnapshotInstalled():
                self._events["snapshots_installed"] += 1
            case HashMismatch():
                self._events["state_hash_mismatches"] += 1
            case _:
                pass
