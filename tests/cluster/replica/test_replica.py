"""Replica steps: the order of writes, fsyncs and completions, and recovery from a crash at any point."""

import copy
from random import Random

import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.errors import NewerBuildRequired
from durable_streams_cluster.common.ids import NodeId, Term
from durable_streams_cluster.common.limits import MAX_ENTRY_BYTES, MIB
from durable_streams_cluster.raft import FEATURE_LEVEL, BecameLeader
from durable_streams_cluster.replica import apply, log_compaction
from durable_streams_cluster.replica.effects import Abandoned
from durable_streams_cluster.replica.proposer import MAX_BATCH_DELAY_MS
from durable_streams_cluster.storage import keys, kv
from durable_streams_cluster.storage.kv import ColumnFamily, Put, WriteBatch
from durable_streams_cluster.streams.commands import Command, Delete, Expire
from durable_streams_cluster.streams.expiry import PAST_EXPIRY_TIME
from durable_streams_cluster.streams.outcomes import Appended, Created, Deleted
from tests.cluster.replica.harness import Node, append, create, step
from tests.cluster.replica.three_replicas import ReplicaCluster


def retain_log(monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    """Make a node without peers retain ``size`` bytes of log."""
    monkeypatch.setattr(log_compaction, "RETAINED_LOG_BYTES", size * log_compaction.SOLE_MEMBER_DIVISOR)


def puts(batch: WriteBatch) -> list[Put]:
    return [op for op in batch.ops if isinstance(op, Put)]


def key_prefixes(node: Node, since: int = 0) -> list[str]:
    """Return, for each batch, the distinct first letters of the keys that it wrote."""
    return ["".join(sorted({op.key[:1].decode() for op in puts(batch)})) for batch in node.batches[since:]]


def test_becomes_leader_only_after_vote_is_durable() -> None:
    node = Node()
    node.replica.tick()
    first = node.step()
    assert first.must_sync
    assert key_prefixes(node) == ["H"]
    assert node.step().ready_seq == 0, "nothing should happen until the vote is durable"
    node.sync()
    second = node.step()
    assert BecameLeader(NodeId("n1"), Term(1)) in second.events
    assert key_prefixes(node) == ["H", "E"]
    assert not node.replica.is_active_leader, "the leader's no-op is not committed yet"
    node.sync()
    node.step()
    assert node.replica.is_active_leader


def test_write_is_not_applied_or_acknowledged_before_durable() -> None:
    node = Node().boot()
    before = len(node.batches)
    node.propose(create("s"), "create")
    node.propose(append("s", b"x"), "append")
    effects = node.step()
    assert key_prefixes(node, before) == ["E"], "only the entry is written"
    assert effects.must_sync
    for _ in range(3):
        assert not node.step().completions
    assert node.content("s") is None
    assert not node.outcomes
    node.sync()
    applied = step(node.replica, node.now)
    assert [token for token, _ in applied.completions] == ["create", "append"]
    assert not applied.must_sync, "the entry is already durable, so no second sync is needed"
    assert node.content("s") is None, "readers should see a step only after its batch is written"
    node.execute(applied)
    assert key_prefixes(node, before) == ["E", "GLOS"]
    assert node.content("s") == b"x"


def test_applied_index_is_written_atomically_with_state() -> None:
    node = Node().boot()
    node.commit(create("s"))
    batch = node.batches[-1]
    assert Put(ColumnFamily.DATA, keys.APPLIED_STATE, batch.ops[-1].value) == batch.ops[-1]
    assert any(op.key.startswith(b"S") for op in batch.ops if isinstance(op, Put))


def test_writes_between_steps_share_one_entry_and_sync() -> None:
    node = Node().boot()
    before = len(node.entries())
    for number in range(100):
        node.propose(create(f"s{number}"), number)
    effects = node.step()
    assert len(node.entries()) == before + 1
    assert effects.must_sync
    assert len(node.unsynced) == 1
    node.settle()
    assert list(node.outcomes) == list(range(100)), "writes should complete in proposal order"


def test_later_sync_covers_earlier_pipelined_steps() -> None:
    node = Node().boot()
    node.commit(create("s"))
    ready_seqs = []
    for number in range(3):
        node.propose(append("s", b"%d" % number), number)
        node.monotonic_ms += MAX_BATCH_DELAY_MS
        ready_seqs.append(node.step().ready_seq)
    assert ready_seqs == sorted(set(ready_seqs))
    assert not [token for token in node.outcomes if isinstance(token, int)]
    node.unsynced.clear()
    node.replica.on_durable(ready_seqs[1])
    node.step()
    assert [token for token in node.outcomes if isinstance(token, int)] == [0, 1]
    assert node.content("s") == b"01"
    node.replica.on_durable(ready_seqs[2])
    node.step()
    assert node.content("s") == b"012"


def test_writes_during_replication_share_next_entry() -> None:
    node = Node().boot()
    node.commit(create("s"))
    before = len(node.entries())
    node.propose(append("s", b"1"), 1)
    assert not node.step().batch_delay_ms
    for number in (2, 3):
        node.propose(append("s", b"%d" % number), number)
        node.monotonic_ms += 1
        assert node.step().batch_delay_ms == MAX_BATCH_DELAY_MS - node.monotonic_ms
    assert len(node.entries()) == before + 1
    node.sync()
    node.settle()
    assert [commands for _, commands, _ in node.entries()[before:]] == [
        [append("s", b"1")],
        [append("s", b"2"), append("s", b"3")],
    ]
    assert list(node.outcomes)[-3:] == [1, 2, 3]


def test_writes_are_held_past_limit_only_during_sync() -> None:
    node = Node().boot()
    node.commit(create("s"))
    before = len(node.entries())
    for number in range(2):
        node.propose(append("s", b"%d" % number), number)
        node.step()
    node.monotonic_ms += MAX_BATCH_DELAY_MS
    busy = step(node.replica, node.now, syncing=True)
    assert not busy.batch
    assert not busy.batch_delay_ms, "the end of the sync triggers the next step"
    node.execute(busy)
    node.step()
    assert len(node.entries()) == before + 2
    node.settle()
    assert list(node.outcomes)[-2:] == [0, 1]


def test_stalled_batch_is_invisible_until_retried() -> None:
    node = Node().boot()
    node.commit(create("s"))
    node.commit(append("s", b"1"))
    node.propose(append("s", b"2"), "two")
    entries = step(node.replica, node.now)  # Simulate a write stall by not executing the effects.
    stored = list(node.kv.scan(ColumnFamily.LOG, b"", b"\xff"))
    assert node.content("s") == b"1"
    node.propose(append("s", b"3"), "three")
    node.execute(entries)
    assert list(node.kv.scan(ColumnFamily.LOG, b"", b"\xff")) != stored
    node.sync()
    applied = step(node.replica, node.now)
    assert [token for token, _ in applied.completions] == ["two"]
    assert node.content("s") == b"1", "an applied entry should be invisible while its batch is stalled"
    assert Node(copy.copy(node.batches)).boot().content("s") == b"12", "the entry should survive a crash"
    node.execute(applied)
    assert node.content("s") == b"12"
    node.settle()
    assert node.content("s") == b"123"
    assert list(node.outcomes)[-2:] == ["two", "three"]


def test_oversized_append_gets_its_own_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    retain_log(monkeypatch, 16 * MIB)
    node = Node().boot()
    node.commit(create("s"))
    before = len(node.entries())
    sizes = [300_000] * 5 + [3 * MIB] + [10] * 3 + [MAX_ENTRY_BYTES] + [10]
    for number, size in enumerate(sizes):
        node.propose(append("s", b"x" * size), number)
    node.settle()
    body_sizes = [[len(command.body) for command in commands] for _, commands, _ in node.entries()[before:]]
    assert body_sizes == [[300_000] * 3, [300_000] * 2, [3 * MIB], [10] * 3, [MAX_ENTRY_BYTES], [10]]
    assert all(size <= MAX_ENTRY_BYTES or len(commands) == 1 for _, commands, size in node.entries())
    assert all(isinstance(node.outcomes[number], Appended) for number in range(len(sizes)))


def test_entry_size_limit_accounts_for_long_paths() -> None:
    node = Node().boot()
    for number in range(2_000):
        node.propose(create(f"{number:01024d}"), number)
    node.settle()
    assert all(size <= MAX_ENTRY_BYTES or len(commands) == 1 for _, commands, size in node.entries())


def test_restart_does_not_reapply_or_complete_writes() -> None:
    node = Node().boot()
    node.commit(create("s"))
    for number in range(20):
        node.commit(append("s", b"%d," % number))
    restarted = Node(node.batches).boot()
    assert restarted.content("s") == node.content("s")
    assert not restarted.outcomes
    assert restarted.replica.store.applied.index == restarted.replica.log.last


def test_cluster_time_is_monotonic_across_restart() -> None:
    node = Node(monotonic_ms=1_000_000).boot()
    node.monotonic_ms += 60_000
    node.commit(create("s"))
    stamped = node.replica.time.at(node.now)
    node.monotonic_ms += 5_000
    node.propose(append("s", b"in the log only"))
    node.step()
    unapplied = node.replica.time.at(node.now)
    restarted = Node(node.batches, monotonic_ms=3).boot()
    assert restarted.replica.time.at(restarted.now) >= unapplied > stamped
    assert restarted.replica.proposer.leader_since_ms >= unapplied
    restarted.wall_ms -= 900_000
    restarted.commit(create("t"))
    assert restarted.replica.time.at(restarted.now) >= unapplied, "a wall clock jump should not affect cluster time"


def test_abandon_separates_withdrawn_from_logged_writes() -> None:
    node = Node().boot()
    node.commit(create("s"))
    node.propose(append("s", b"in the log,"), "logged")
    node.step()
    node.propose(append("s", b"queued,"), "queued")
    node.monotonic_ms += 10
    node.propose(append("s", b"younger,"), "younger")
    assert node.replica.abandon_requests(
        reads_before_ms=node.monotonic_ms, writes_before_ms=node.monotonic_ms
    ) == Abandoned(withdrawn=["queued"], unknown=["logged"], reads=[])
    assert node.replica.abandon_requests(
        reads_before_ms=node.monotonic_ms, writes_before_ms=node.monotonic_ms
    ) == Abandoned(withdrawn=[], unknown=[], reads=[])
    node.sync()
    node.settle()
    assert node.content("s") == b"in the log,younger,", "a withdrawn write must never be applied"
    assert [token for token in node.outcomes if isinstance(token, str)] == ["younger"]


def test_idle_node_log_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: entries that only record time counted as 0 bytes, so the log grew by one every ten seconds."""
    retain_log(monkeypatch, 2_000)
    node = Node().boot()
    node.commit(create("s", ttl_s=10**6))
    for _ in range(100):
        node.monotonic_ms += 10_000
        assert node.replica.record_time(node.now, required=False)
        node.settle()
    assert len(node.entries()) <= 2 * 2_000 / log_compaction.MIN_ENTRY_BYTES + 1


def test_compaction_retains_tail_and_survives_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    retain_log(monkeypatch, 2_000)
    node = Node().boot()
    node.commit(create("s"))
    lengths = []
    for number in range(100):
        node.commit(append("s", b"%03d" % number + b"." * 97))
        entries = node.entries()
        lengths.append(sum(max(size, log_compaction.MIN_ENTRY_BYTES) for _, _, size in entries))
        assert entries[-1][0] == node.replica.store.applied.index
    assert node.entries()[0][0] > 1
    assert max(lengths) <= 2 * 2_000 + 200
    assert min(lengths[40:]) >= 2_000 - 200
    restarted = Node(node.batches).boot()
    assert restarted.content("s") == node.content("s")
    restarted.commit(append("s", b"more"))
    assert restarted.content("s") == (node.content("s") or b"") + b"more"


def test_log_is_bounded_across_frequent_restarts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: each run counted only its own entries, so a node that restarted often never compacted."""
    retain_log(monkeypatch, 2_000)
    node = Node().boot()
    node.commit(create("s"))
    for number in range(60):
        node = Node(node.batches).boot()
        node.commit(append("s", b"%03d" % number + b"." * 97))
        node.commit(append("s", b"." * 100))
    assert 1_000 <= sum(size for _, _, size in node.entries()) <= 2 * 2_000 + 500
    assert len(node.content("s") or b"") == 12_000


def test_compaction_retains_unapplied_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    retain_log(monkeypatch, 500)
    node = Node().boot()
    node.commit(create("s"))
    for number in range(50):
        node.propose(append("s", b"%03d" % number + b"." * 97), number)
        node.monotonic_ms += MAX_BATCH_DELAY_MS
        node.step()  # No fsync completes, so nothing commits.
    restarted = Node(node.batches).boot()
    assert len(restarted.content("s") or b"") == 5_000


def test_compaction_retains_unapplied_entries_of_previous_run(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node().boot()
    node.commit(create("s"))
    for number in range(5):
        node.propose(append("s", b"%d" % number), number)
        node.monotonic_ms += MAX_BATCH_DELAY_MS
        node.step()
    retain_log(monkeypatch, 100)
    restarted = Node(node.batches)
    restarted.replica.tick()
    restarted.step()
    for number in range(5):
        restarted.propose(append("s", b"x" * 100), number)
    restarted.sync()
    restarted.step()  # Becomes leader and exceeds the retention limit before the old entries are applied.
    third = Node(restarted.batches).boot()
    assert (third.content("s") or b"")[:5] == b"01234"


def test_entry_from_newer_build_stops_node() -> None:
    node = Node().boot()
    node.replica.core.feature_level = FEATURE_LEVEL + 1
    node.propose(create("s"))
    node.step()
    node.sync()
    with pytest.raises(NewerBuildRequired, match="feature level"):
        node.step()
    assert node.content("s") is None


# Crash recovery


def appended_numbers(node: Node, paths: list[str]) -> list[int]:
    """Return the sorted numbers that were appended to these streams."""
    all_numbers: list[int] = []
    for path in paths:
        stream_numbers = [int(field) for field in (node.content(path) or b"").split(b",") if field]
        assert stream_numbers == sorted(stream_numbers), "appends were reordered"
        all_numbers += stream_numbers
    return sorted(all_numbers)


def assert_recovers_prefix(node: Node, survived: int, acknowledged: int, paths: list[str]) -> None:
    """Assert that a crash that preserves ``survived`` batches recovers exactly a prefix of the proposals."""
    restarted = Node(node.batches[:survived]).boot()
    all_numbers = appended_numbers(restarted, paths)
    assert all_numbers == list(range(len(all_numbers))), "the recovered writes are not an exact prefix"
    assert len(all_numbers) >= acknowledged, "an acknowledged write was lost"
    restarted.commit(append(paths[0], b"999999,"))
    assert appended_numbers(restarted, paths)[-1] == 999999, "the node should accept writes after recovery"


@pytest.mark.parametrize("retained_log_bytes", [log_compaction.RETAINED_LOG_BYTES, 60])
def test_crash_at_every_point(seed: int, retained_log_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run proposals, steps and fsyncs in random order. After each, simulate a crash that loses unsynced batches."""
    monkeypatch.setattr(log_compaction, "RETAINED_LOG_BYTES", retained_log_bytes)
    random = Random(seed)
    paths = ["a", "b", "c"]
    node = Node().boot()
    for path in paths:
        node.commit(create(path))
    proposed = 0
    for _ in range(60):
        action = random.choice(["propose", "propose", "propose", "step", "step", "sync"])
        if action == "propose":
            node.propose(append(random.choice(paths), b"%d," % proposed), proposed)
            proposed += 1
        elif action == "step":
            node.step()
        elif node.unsynced:
            node.sync()
        acknowledged = sum(isinstance(token, int) for token in node.outcomes)
        assert_recovers_prefix(node, random.randint(node.synced, len(node.batches)), acknowledged, paths)
    node.settle()
    assert appended_numbers(node, paths) == list(range(proposed))


def test_crash_during_delete_and_recreate_never_mixes_streams() -> None:
    node = Node().boot()
    node.commit(create("s"))
    node.commit(append("s", b"old"))
    first_batch = len(node.batches)
    assert isinstance(node.commit(Delete("s")), Deleted)
    assert isinstance(node.commit(create("s")), Created)
    node.commit(append("s", b"new"))
    contents = [
        Node(node.batches[:survived]).boot().content("s") for survived in range(first_batch, len(node.batches) + 1)
    ]
    assert list(dict.fromkeys(contents)) == [b"old", None, b"", b"new"]


@pytest.mark.parametrize("is_expiry", [False, True])
def test_limits_deletions_per_entry_and_step(is_expiry: bool) -> None:
    """Regression test: one entry could hold hundreds of deletions, each of which can drop a chain of 65 streams."""
    node = Node().boot()
    paths = [f"s{number}" for number in range(200)]
    for path in paths:
        node.propose(replace(create(path), expires_at_ms=0), f"create {path}")
    node.settle()

    def expire_first(command: Command, _cluster_ms: int) -> tuple[Command, ...]:
        return Expire(command.path, paths.index(command.path) + 1, PAST_EXPIRY_TIME), command

    if is_expiry:
        node.policy.prepare = expire_first
    before = len(node.batches)
    for path in paths:
        node.propose(append(path, b"x") if is_expiry else Delete(path), path)
    node.settle()
    deletions = [
        sum(op.key[:1] == b"L" for op in batch.ops if isinstance(op, kv.Delete)) for batch in node.batches[before:]
    ]
    assert sum(deletions) == len(paths)
    assert max(deletions) < 50


def test_step_limits_apply_batch_size(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: a follower that caught up on many deletes built an oversized batch, after every restart too."""
    monkeypatch.setattr(apply, "MAX_KEYS_PER_STEP", 20)
    cluster = ReplicaCluster().boot()
    for number in range(30):
        cluster.commit(create(f"s{number}"))
    cluster.partitioned = {"n3"}
    for number in range(30):
        cluster.commit(Delete(f"s{number}"))
    cluster.partitioned = set()
    before = len(cluster.nodes["n3"].batches)
    cluster.tick(10)
    written = cluster.nodes["n3"].batches[before:]
    assert max(len(batch.ops) for batch in written) < 100
    assert len([batch for batch in written if keys.APPLIED_STATE in {op.key for op in puts(batch)}]) > 5
    assert cluster.nodes["n3"].replica.core.log.applied == cluster.leader.replica.core.log.applied
    for number in range(30):
        assert cluster.nodes["n3"].content(f"s{number}") is None
