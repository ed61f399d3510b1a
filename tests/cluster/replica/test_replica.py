"""Replica steps: the order of writes, fsyncs and completions, and recovery from a crash at any point."""

import copy
from random import Random

import pytest

from durable_streams_cluster.common.errors import FromNewerBuild
from durable_streams_cluster.common.ids import NodeId, Term
from durable_streams_cluster.common.limits import MAX_ENTRY_BYTES, MIB
from durable_streams_cluster.raft import FEATURE_LEVEL, BecameLeader
from durable_streams_cluster.replica import apply, log_compaction
from durable_streams_cluster.replica.effects import Abandoned
from durable_streams_cluster.replica.proposer import HOLD_MS
from durable_streams_cluster.storage import keys
from durable_streams_cluster.storage.kv import Family, Put, WriteBatch
from durable_streams_cluster.streams.commands import Delete
from durable_streams_cluster.streams.outcomes import Appended, Created, Deleted
from tests.cluster.replica.harness import Node, append, create, step
from tests.cluster.replica.three_replicas import Trio


def puts(batch: WriteBatch) -> list[Put]:
    return [op for op in batch.ops if isinstance(op, Put)]


def kinds(node: Node, since: int = 0) -> list[str]:
    """Return, for each batch, the distinct first letters of the keys that it wrote."""
    return ["".join(sorted({op.key[:1].decode() for op in puts(batch)})) for batch in node.batches[since:]]


def test_a_node_leads_only_once_its_vote_is_durable() -> None:
    node = Node()
    node.replica.tick()
    first = node.turn()
    assert first.must_sync
    assert kinds(node) == ["H"]
    assert node.turn().ticket == 0, "nothing should happen until the vote is durable"
    node.sync()
    second = node.turn()
    assert BecameLeader(NodeId("n1"), Term(1)) in second.events
    assert kinds(node) == ["H", "E"]
    assert not node.replica.is_active_leader, "the leader's no-op is not committed yet"
    node.sync()
    node.turn()
    assert node.replica.is_active_leader


def test_nothing_is_applied_visible_or_answered_before_it_is_durable() -> None:
    node = Node().boot()
    before = len(node.batches)
    node.propose(create("s"), "create")
    node.propose(append("s", b"x"), "append")
    effects = node.turn()
    assert kinds(node, before) == ["E"], "only the entry is written"
    assert effects.must_sync
    for _ in range(3):
        assert not node.turn().completions
    assert node.content("s") is None
    assert not node.answers
    node.sync()
    applied = step(node.replica, node.now)
    assert [token for token, _ in applied.completions] == ["create", "append"]
    assert not applied.must_sync, "the entry is already durable, so no second sync is needed"
    assert node.content("s") is None, "readers should see a step only after its batch is written"
    node.carry_out(applied)
    assert kinds(node, before) == ["E", "GLOS"]
    assert node.content("s") == b"x"


def test_the_applied_index_is_in_the_batch_that_it_describes() -> None:
    node = Node().boot()
    node.done(create("s"))
    batch = node.batches[-1]
    assert Put(Family.DATA, keys.APPLIED_STATE, batch.ops[-1].value) == batch.ops[-1]
    assert any(op.key.startswith(b"S") for op in batch.ops if isinstance(op, Put))


def test_what_arrives_between_turns_shares_an_entry_and_a_sync() -> None:
    node = Node().boot()
    before = len(node.entries())
    for number in range(100):
        node.propose(create(f"s{number}"), number)
    effects = node.turn()
    assert len(node.entries()) == before + 1
    assert effects.must_sync
    assert len(node.unsynced) == 1
    node.settle()
    assert list(node.answers) == list(range(100)), "writes should complete in proposal order"


def test_turns_are_pipelined_and_a_later_sync_covers_the_earlier() -> None:
    node = Node().boot()
    node.done(create("s"))
    tickets = []
    for number in range(3):
        node.propose(append("s", b"%d" % number), number)
        node.steady_ms += HOLD_MS
        tickets.append(node.turn().ticket)
    assert tickets == sorted(set(tickets))
    assert not [token for token in node.answers if isinstance(token, int)]
    node.unsynced.clear()
    node.replica.durable(tickets[1])
    node.turn()
    assert [token for token in node.answers if isinstance(token, int)] == [0, 1]
    assert node.content("s") == b"01"
    node.replica.durable(tickets[2])
    node.turn()
    assert node.content("s") == b"012"


def test_what_comes_in_while_an_entry_is_under_way_shares_the_next() -> None:
    node = Node().boot()
    node.done(create("s"))
    before = len(node.entries())
    node.propose(append("s", b"1"), 1)
    assert not node.turn().held_ms
    for number in (2, 3):
        node.propose(append("s", b"%d" % number), number)
        node.steady_ms += 1
        assert node.turn().held_ms == HOLD_MS - node.steady_ms
    assert len(node.entries()) == before + 1
    node.sync()
    node.settle()
    assert [commands for _, commands, _ in node.entries()[before:]] == [
        [append("s", b"1")],
        [append("s", b"2"), append("s", b"3")],
    ]
    assert list(node.answers)[-3:] == [1, 2, 3]


def test_nothing_is_held_longer_than_its_time_but_for_the_disk() -> None:
    node = Node().boot()
    node.done(create("s"))
    before = len(node.entries())
    for number in range(2):
        node.propose(append("s", b"%d" % number), number)
        node.turn()
    node.steady_ms += HOLD_MS
    busy = step(node.replica, node.now, syncing=True)
    assert not busy.batch
    assert not busy.held_ms, "the end of the sync triggers the next step"
    node.carry_out(busy)
    node.turn()
    assert len(node.entries()) == before + 2
    node.settle()
    assert list(node.answers)[-2:] == [0, 1]


def test_a_refused_batch_changes_nothing_for_readers_and_is_tried_again() -> None:
    node = Node().boot()
    node.done(create("s"))
    node.done(append("s", b"1"))
    node.propose(append("s", b"2"), "two")
    entries = step(node.replica, node.now)  # Simulate a write stall by not executing the effects.
    stored = list(node.kv.scan(Family.LOG, b"", b"\xff"))
    assert node.content("s") == b"1"
    node.propose(append("s", b"3"), "three")
    node.carry_out(entries)
    assert list(node.kv.scan(Family.LOG, b"", b"\xff")) != stored
    node.sync()
    applied = step(node.replica, node.now)
    assert [token for token, _ in applied.completions] == ["two"]
    assert node.content("s") == b"1", "an applied entry should be invisible while its batch is stalled"
    assert Node(copy.copy(node.batches)).boot().content("s") == b"12", "the entry should survive a crash"
    node.carry_out(applied)
    assert node.content("s") == b"12"
    node.settle()
    assert node.content("s") == b"123"
    assert list(node.answers)[-2:] == ["two", "three"]


def test_entries_hold_at_most_a_mebibyte_and_a_larger_append_travels_alone() -> None:
    node = Node().boot()
    node.done(create("s"))
    before = len(node.entries())
    sizes = [300_000] * 5 + [3 * MIB] + [10] * 3 + [MAX_ENTRY_BYTES] + [10]
    for number, size in enumerate(sizes):
        node.propose(append("s", b"x" * size), number)
    node.settle()
    made = [[len(command.body) for command in commands] for _, commands, _ in node.entries()[before:]]
    assert made == [[300_000] * 3, [300_000] * 2, [3 * MIB], [10] * 3, [MAX_ENTRY_BYTES], [10]]
    assert all(size <= MAX_ENTRY_BYTES or len(commands) == 1 for _, commands, size in node.entries())
    assert all(isinstance(node.answers[number], Appended) for number in range(len(sizes)))


def test_entries_of_small_commands_with_long_names_hold_at_most_a_mebibyte() -> None:
    node = Node().boot()
    for number in range(2_000):
        node.propose(create(f"{number:01024d}"), number)
    node.settle()
    assert all(size <= MAX_ENTRY_BYTES or len(commands) == 1 for _, commands, size in node.entries())


def test_a_restart_answers_nobody_twice_and_applies_nothing_twice() -> None:
    node = Node().boot()
    node.done(create("s"))
    for number in range(20):
        node.done(append("s", b"%d," % number))
    again = Node(node.batches).boot()
    assert again.content("s") == node.content("s")
    assert not again.answers
    assert again.replica.store.applied.index == again.replica.log.last


def test_cluster_time_never_goes_back_over_a_restart() -> None:
    node = Node(steady_ms=1_000_000).boot()
    node.steady_ms += 60_000
    node.done(create("s"))
    stamped = node.replica.time.at(node.now)
    node.steady_ms += 5_000
    node.propose(append("s", b"in the log only"))
    node.turn()
    unapplied = node.replica.time.at(node.now)
    again = Node(node.batches, steady_ms=3).boot()
    assert again.replica.time.at(again.now) >= unapplied > stamped
    assert again.replica.proposer.leader_since_ms >= unapplied
    again.wall_ms -= 900_000
    again.done(create("t"))
    assert again.replica.time.at(again.now) >= unapplied, "a wall clock jump should not affect cluster time"


def test_giving_up_tells_what_never_reached_the_log_from_what_did() -> None:
    node = Node().boot()
    node.done(create("s"))
    node.propose(append("s", b"in the log,"), "logged")
    node.turn()
    node.propose(append("s", b"queued,"), "queued")
    node.steady_ms += 10
    node.propose(append("s", b"younger,"), "younger")
    assert node.replica.give_up(node.steady_ms) == Abandoned(withdrawn=["queued"], unknown=["logged"], reads=[])
    assert node.replica.give_up(node.steady_ms) == Abandoned(withdrawn=[], unknown=[], reads=[])
    node.sync()
    node.settle()
    assert node.content("s") == b"in the log,younger,", "a withdrawn write must never be applied"
    assert [token for token in node.answers if isinstance(token, str)] == ["younger"]


def test_the_log_of_an_idle_node_has_an_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: entries that only record time counted as 0 bytes, so the log grew by one every ten seconds."""
    monkeypatch.setattr(log_compaction, "RETAINED_LOG_BYTES", 2_000)
    node = Node().boot()
    node.done(create("s", ttl_s=10**6))
    for _ in range(100):
        node.steady_ms += 10_000
        assert node.replica.record_time(node.now, required=False)
        node.settle()
    assert len(node.entries()) <= 2 * 2_000 / log_compaction.LEAST_BYTES + 1


def test_compaction_keeps_a_tail_and_a_restart_works_after_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_compaction, "RETAINED_LOG_BYTES", 2_000)
    node = Node().boot()
    node.done(create("s"))
    lengths = []
    for number in range(100):
        node.done(append("s", b"%03d" % number + b"." * 97))
        entries = node.entries()
        lengths.append(sum(max(size, log_compaction.LEAST_BYTES) for _, _, size in entries))
        assert entries[-1][0] == node.replica.store.applied.index
    assert node.entries()[0][0] > 1
    assert max(lengths) <= 2 * 2_000 + 200
    assert min(lengths[40:]) >= 2_000 - 200
    again = Node(node.batches).boot()
    assert again.content("s") == node.content("s")
    again.done(append("s", b"more"))
    assert again.content("s") == (node.content("s") or b"") + b"more"


def test_a_log_does_not_grow_over_many_short_lives(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: each run counted only its own entries, so a node that restarted often never compacted."""
    monkeypatch.setattr(log_compaction, "RETAINED_LOG_BYTES", 2_000)
    node = Node().boot()
    node.done(create("s"))
    for number in range(60):
        node = Node(node.batches).boot()
        node.done(append("s", b"%03d" % number + b"." * 97))
        node.done(append("s", b"." * 100))
    assert 1_000 <= sum(size for _, _, size in node.entries()) <= 2 * 2_000 + 500
    assert len(node.content("s") or b"") == 12_000


def test_compaction_never_drops_what_is_not_applied(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_compaction, "RETAINED_LOG_BYTES", 500)
    node = Node().boot()
    node.done(create("s"))
    for number in range(50):
        node.propose(append("s", b"%03d" % number + b"." * 97), number)
        node.steady_ms += HOLD_MS
        node.turn()  # No fsync completes, so nothing commits.
    again = Node(node.batches).boot()
    assert len(again.content("s") or b"") == 5_000


def test_compaction_after_a_restart_keeps_what_the_last_run_left_unapplied(monkeypatch: pytest.MonkeyPatch) -> None:
    node = Node().boot()
    node.done(create("s"))
    for number in range(5):
        node.propose(append("s", b"%d" % number), number)
        node.steady_ms += HOLD_MS
        node.turn()
    monkeypatch.setattr(log_compaction, "RETAINED_LOG_BYTES", 100)
    again = Node(node.batches)
    again.replica.tick()
    again.turn()
    for number in range(5):
        again.propose(append("s", b"x" * 100), number)
    again.sync()
    again.turn()  # Becomes leader and exceeds the retention limit before the old entries are applied.
    third = Node(again.batches).boot()
    assert (third.content("s") or b"")[:5] == b"01234"


def test_an_entry_of_a_newer_build_stops_the_node() -> None:
    node = Node().boot()
    node.replica.core.level = FEATURE_LEVEL + 1
    node.propose(create("s"))
    node.turn()
    node.sync()
    with pytest.raises(FromNewerBuild, match="feature level"):
        node.turn()
    assert node.content("s") is None


# Crash recovery


def numbers(node: Node, paths: list[str]) -> list[int]:
    """Return the sorted numbers that were appended to these streams."""
    found: list[int] = []
    for path in paths:
        there = [int(each) for each in (node.content(path) or b"").split(b",") if each]
        assert there == sorted(there), "appends were reordered"
        found += there
    return sorted(found)


def recovered(node: Node, survived: int, acknowledged: int, paths: list[str]) -> None:
    """Assert that a crash that preserves ``survived`` batches recovers exactly a prefix of the proposals."""
    again = Node(node.batches[:survived]).boot()
    found = numbers(again, paths)
    assert found == list(range(len(found))), "the recovered writes are not an exact prefix"
    assert len(found) >= acknowledged, "an acknowledged write was lost"
    again.done(append(paths[0], b"999999,"))
    assert numbers(again, paths)[-1] == 999999, "the node should accept writes after recovery"


@pytest.mark.parametrize("kept_log_bytes", [log_compaction.RETAINED_LOG_BYTES, 60])
def test_crash_at_every_point(seed: int, kept_log_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run proposals, steps and fsyncs in random order. After each, simulate a crash that loses unsynced batches."""
    monkeypatch.setattr(log_compaction, "RETAINED_LOG_BYTES", kept_log_bytes)
    random = Random(seed)
    paths = ["a", "b", "c"]
    node = Node().boot()
    for path in paths:
        node.done(create(path))
    proposed = 0
    for _ in range(60):
        action = random.choice(["propose", "propose", "propose", "step", "step", "sync"])
        if action == "propose":
            node.propose(append(random.choice(paths), b"%d," % proposed), proposed)
            proposed += 1
        elif action == "step":
            node.turn()
        elif node.unsynced:
            node.sync()
        acknowledged = sum(isinstance(token, int) for token in node.answers)
        recovered(node, random.randint(node.synced, len(node.batches)), acknowledged, paths)
    node.settle()
    assert numbers(node, paths) == list(range(proposed))


def test_a_crash_inside_a_delete_and_recreate_leaves_one_stream_or_the_other() -> None:
    node = Node().boot()
    node.done(create("s"))
    node.done(append("s", b"old"))
    begun = len(node.batches)
    assert isinstance(node.done(Delete("s")), Deleted)
    assert isinstance(node.done(create("s")), Created)
    node.done(append("s", b"new"))
    seen = [Node(node.batches[:survived]).boot().content("s") for survived in range(begun, len(node.batches) + 1)]
    assert list(dict.fromkeys(seen)) == [b"old", None, b"", b"new"]


def test_a_turn_applies_no_more_than_it_can_write(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression test: a follower that caught up on many deletes built an oversized batch, after every restart too."""
    monkeypatch.setattr(apply, "MAX_KEYS_PER_STEP", 20)
    trio = Trio().boot()
    for number in range(30):
        trio.done(create(f"s{number}"))
    trio.cut = {"n3"}
    for number in range(30):
        trio.done(Delete(f"s{number}"))
    trio.cut = set()
    before = len(trio.nodes["n3"].batches)
    trio.tick(10)
    written = trio.nodes["n3"].batches[before:]
    assert max(len(batch.ops) for batch in written) < 100
    assert len([batch for batch in written if keys.APPLIED_STATE in {op.key for op in puts(batch)}]) > 5
    assert trio.nodes["n3"].replica.core.log.applied == trio.leader.replica.core.log.applied
    for number in range(30):
        assert trio.nodes["n3"].content(f"s{number}") is None
