"""A replica on a store that records every batch, so that a test can simulate losing the unsynced ones."""

import itertools
from collections.abc import Callable

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import FEATURE_LEVEL, DiskPressure, Membership, RaftConfig
from durable_streams_cluster.replica import log_compaction
from durable_streams_cluster.replica.cluster_time import Now
from durable_streams_cluster.replica.conf_change import ConfChangeResult
from durable_streams_cluster.replica.effects import Effects
from durable_streams_cluster.replica.identity import ReplicaIdentity
from durable_streams_cluster.replica.messages import RejectReason
from durable_streams_cluster.replica.policy import Prepare
from durable_streams_cluster.replica.replica import Replica
from durable_streams_cluster.storage import keys
from durable_streams_cluster.storage.codecs import decode_entry, decode_proposals
from durable_streams_cluster.storage.kv import ColumnFamily, KvView, WriteBatch
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.streams import read
from durable_streams_cluster.streams.commands import Append, Command, Create, estimate_size
from durable_streams_cluster.streams.generations import SEED_EPOCH_MS
from durable_streams_cluster.streams.outcomes import Outcome, RetryableRejection

_run_ids = itertools.count(1)


def make_single_replica(kv: KvView, now: Now, run_id: int = 0) -> Replica:
    """Return a new run of a replica that is the only member of its group."""
    return make_replica(kv, now, "n1", ("n1",), run_id=run_id)


def make_replica(
    kv: KvView,
    now: Now,
    name: str,
    voters: tuple[str, ...],
    instance_id: int = 0,
    level: int = FEATURE_LEVEL,
    run_id: int = 0,
) -> Replica:
    """Return a new run of a replica. n1 has the shortest election timeout. ``level`` is the build's feature level."""
    identity = ReplicaIdentity(
        node=NodeId(name),
        initial_membership=Membership.of(*voters),
        run_id=run_id or next(_run_ids),
        instance_id=instance_id,
        max_feature_level=level,
    )
    settings = RaftConfig(cache_bytes=min(RaftConfig().cache_bytes, log_compaction.RETAINED_LOG_BYTES))
    return Replica(identity, kv, now, random=lambda bound: (int(name[1:]) - 1) * 3 % bound, config=settings)


class Policy:
    """An ``AdmissionPolicy`` and ``Prepare`` that accept everything unchanged, until a test replaces an attribute."""

    def __init__(self) -> None:
        self.admit_forwarded: Callable[[Command, int], Command | RejectReason] = lambda command, _size: command
        self.disk_pressure: Callable[[int], DiskPressure] = lambda _: DiskPressure.NORMAL
        self.has_emergency_space: Callable[[int], bool] = lambda _: True
        self.prepare: Prepare = lambda command, _cluster_ms: (command,)


def step(replica: Replica, now: Now, policy: Policy | None = None, *, syncing: bool = False) -> Effects:
    """Run one step without executing its effects."""
    policy = policy or Policy()
    return replica.step(now, admission=policy, prepare=policy.prepare, syncing=syncing)


class Node:
    """A replica with a minimal driver, which executes effects one step at a time."""

    def __init__(
        self,
        batches: list[WriteBatch] | None = None,
        monotonic_ms: int = 0,
        name: str = "n1",
        voters: tuple[str, ...] = ("n1",),
        instance_id: int = 0,
        level: int = FEATURE_LEVEL,
    ) -> None:
        self.batches: list[WriteBatch] = []
        self.kv = MemoryKv()
        self.policy = Policy()
        for batch in batches or ():
            self._write(batch)
        self.monotonic_ms = monotonic_ms
        self.wall_ms = SEED_EPOCH_MS  # Generations and stream IDs start at 1.
        self.synced = len(self.batches)
        self.outcomes: dict[object, Outcome | RetryableRejection] = {}
        self.conf_results: dict[object, ConfChangeResult] = {}
        self.unsynced: list[tuple[int, int]] = []
        """The fsyncs in flight, each as its Ready sequence number and the number of batches that it covers."""
        self.replica = make_replica(self.kv, self.now, name, voters, instance_id, level)

    @property
    def now(self) -> Now:
        return Now(self.monotonic_ms, self.wall_ms)

    def _write(self, batch: WriteBatch) -> None:
        self.kv.write(batch)
        self.batches.append(batch)

    def propose(self, command: Command, token: object = None) -> None:
        self.replica.propose(command, token, estimate_size(command), self.monotonic_ms)

    def step(self) -> Effects:
        """Run one step and execute all of its effects except the fsync."""
        effects = step(self.replica, self.now, self.policy)
        self.execute(effects)
        return effects

    def execute(self, effects: Effects) -> None:
        if effects.batch:
            self._write(effects.batch)
        self.replica.on_written()
        for token, outcome in effects.completions:
            assert token not in self.outcomes, "write completed twice"
            self.outcomes[token] = outcome
        for completion in effects.conf_changes:
            assert completion.token not in self.conf_results, "configuration change completed twice"
            self.conf_results[completion.token] = completion.result
        if effects.must_sync:
            self.unsynced.append((effects.ready_seq, len(self.batches)))

    def sync(self) -> None:
        """Complete the oldest fsync in flight."""
        ready_seq, self.synced = self.unsynced.pop(0)
        self.replica.on_durable(ready_seq)

    def settle(self) -> None:
        """Run steps and fsyncs until idle. Time advances only while writes are held for group commit."""
        while True:
            effects = self.step()
            if self.unsynced:
                self.sync()
            elif effects.batch_delay_ms and self.replica.has_unsent_writes:
                self.monotonic_ms += effects.batch_delay_ms
            elif not effects.has_more:
                return

    def boot(self) -> Node:
        self.replica.tick()
        self.settle()
        assert self.replica.is_active_leader
        return self

    def commit(self, command: Command) -> Outcome | RetryableRejection:
        token = object()
        self.propose(command, token)
        self.settle()
        return self.outcomes[token]

    def content(self, path: str) -> bytes | None:
        """Return the stream content that a reader would see, or None if there is no stream."""
        view = self.replica.store.committed
        ref = view.find(path)
        meta = view.meta(ref) if ref is not None else None
        if ref is None or meta is None:
            return None
        return b"".join(record.body for record in read.records(view, ref, meta, 0))

    def entries(self) -> list[tuple[int, list[Command], int]]:
        """Return the index, commands and data size of each stored log entry."""
        entries = []
        for key, value in self.kv.scan(ColumnFamily.LOG, keys.entry(0), keys.entry(keys.MAX_U64)):
            index = keys.entry_index(key)
            entry = decode_entry(index, value)
            commands = [proposal.command for proposal in decode_proposals(entry.data)] if entry.data else []
            entries.append((index, commands, len(entry.data)))
        return entries


def create(path: str, ttl_s: int | None = None) -> Create:
    return Create(path, "text/plain", ttl_s, None, False, b"", None)


def append(path: str, body: bytes) -> Append:
    return Append(path, "text/plain", body, False, None, None)
