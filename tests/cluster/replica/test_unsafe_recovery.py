"""Unsafe recovery after quorum loss: choosing the source directory, and forcing a new cluster from it."""

import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import AddLearner, EntryId, Member, Membership, Remove
from durable_streams_cluster.replica.unsafe_recovery import (
    DataDirInfo,
    LogSummary,
    RecoveryPlan,
    force_new_cluster,
    inspect_log,
    plan_recovery,
    verify_data,
)
from durable_streams_cluster.streams import read
from durable_streams_cluster.streams.commands import Create, Hold
from durable_streams_cluster.streams.generations import MAX_LOST_GENERATIONS, SEED_RANGE
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Appended, Created
from durable_streams_cluster.streams.packing import build_pack
from durable_streams_cluster.streams.recovery import RestorePoint
from tests.cluster.replica.harness import Node, append, create
from tests.cluster.replica.three_replicas import ReplicaCluster
from tests.support.generators import run_to_completion

N1 = NodeId("n1")
N4 = NodeId("n4")
CLUSTER = "c-1"
FIVE_VOTERS = Membership(tuple(Member(NodeId(f"n{number}"), number, f"host:{number}") for number in range(1, 6)))
CORRUPTION = "000012.log is corrupt"


def intact_dir(
    number: int, term: int = 1, last: int = 9, applied: int | None = None, members: Membership = FIVE_VOTERS
) -> DataDirInfo:
    newest = EntryId(Term(term), Index(last))
    applied_id = newest if applied is None else EntryId(Term(term), Index(applied))
    return DataDirInfo(
        f"/n{number}", NodeId(f"n{number}"), number, CLUSTER, LogSummary(Term(term), newest, applied_id, members)
    )


def corrupt_dir(number: int) -> DataDirInfo:
    return DataDirInfo(f"/n{number}", NodeId(f"n{number}"), number, CLUSTER, None, CORRUPTION)


def chosen_dir(*directories: DataDirInfo, requested: str | None = None) -> str:
    choice = plan_recovery(directories, requested)
    assert choice.rejection == ""
    assert choice.source is not None
    return choice.source.directory


def rejection_of(*directories: DataDirInfo, requested: str | None = None) -> str:
    choice = plan_recovery(directories, requested)
    assert choice == RecoveryPlan(None, choice.rejection), "a rejected recovery should list no losses"
    return choice.rejection


# Choosing the source directory


def test_prefers_higher_term_then_longer_log() -> None:
    assert chosen_dir(intact_dir(1, term=2, last=9), intact_dir(2, term=3, last=5)) == "/n2"
    assert chosen_dir(intact_dir(1, term=3, last=6), intact_dir(2, term=3, last=5)) == "/n1"
    assert chosen_dir(intact_dir(2, term=3, last=5), intact_dir(1, term=3, last=5)) == "/n2"


def test_never_chooses_corrupt_directory() -> None:
    assert chosen_dir(corrupt_dir(1), intact_dir(2), corrupt_dir(3), corrupt_dir(4)) == "/n2"
    assert (
        rejection_of(intact_dir(1), corrupt_dir(2), requested="/n2")
        == f"cannot recover from /n2 because it is corrupt: {CORRUPTION}"
    )
    assert rejection_of(corrupt_dir(1), corrupt_dir(2), corrupt_dir(3)).startswith(
        "no directory is intact, so recovery is impossible"
    )


def test_explicit_older_source_warns_of_loss() -> None:
    directories = intact_dir(1, last=5), intact_dir(2, last=6)
    assert chosen_dir(*directories, requested="/n1") == "/n1"
    assert "/n2 has a newer log (entry 6 of term 1) but was not chosen" in " ".join(
        plan_recovery(directories, "/n1").possible_losses
    )
    assert rejection_of(*directories, requested="/n3") == "--from /n3 is not one of the given directories"


def test_rejects_recovery_when_majority_is_intact() -> None:
    message = rejection_of(intact_dir(1), intact_dir(2), intact_dir(3), corrupt_dir(4))
    assert message.startswith("n1, n2 and n3 are intact, which is a majority of the voters (n1, n2, n3, n4 and n5)")
    assert "Next step: start these nodes" in message
    assert rejection_of(intact_dir(1, members=Membership(FIVE_VOTERS.members[:1]))).startswith(
        "n1 is intact, which is a majority"
    )


def test_learners_and_wiped_nodes_do_not_count_toward_majority() -> None:
    three = Membership((*FIVE_VOTERS.members[:3], replace(FIVE_VOTERS.members[3], is_voter=False)))
    assert chosen_dir(intact_dir(1, members=three), intact_dir(4, members=three)) == "/n1"
    wiped = replace(intact_dir(2, members=three), instance_id=77)
    assert chosen_dir(intact_dir(1, members=three), wiped) == "/n1"


def test_uses_membership_of_newest_log() -> None:
    """n1 never learned that all members except n2 were removed. n2 can run alone, so no recovery is needed."""
    only_n2 = Membership((FIVE_VOTERS.members[1],))
    assert rejection_of(intact_dir(1), intact_dir(2, last=20, members=only_n2)).startswith(
        "n2 is intact, which is a majority"
    )
    assert chosen_dir(intact_dir(1, last=20), intact_dir(2, members=only_n2)) == "/n1"


def test_rejects_unrelated_or_copied_directories() -> None:
    other = replace(corrupt_dir(2), cluster="c-2")
    assert rejection_of(intact_dir(1), other).startswith(
        "the directories belong to different clusters: /n1 belongs to c-1, /n2 belongs to c-2"
    )
    copy = replace(intact_dir(1), directory="/copy")
    assert rejection_of(intact_dir(1), copy).startswith("/n1 and /copy are copies of one directory")
    assert rejection_of(intact_dir(1), DataDirInfo("/new", N4, 4)).startswith("/new does not belong to a cluster")


def test_ignores_directory_with_unreadable_identity() -> None:
    assert chosen_dir(intact_dir(1), DataDirInfo("/lost", corruption="identity is corrupt")) == "/n1"


def test_rejects_empty_directories() -> None:
    empty = replace(
        intact_dir(1), summary=LogSummary(Term(0), EntryId(Term(0), Index(0)), EntryId(Term(0), Index(0)), Membership())
    )
    assert rejection_of(empty) == "the intact directories are empty, so there is nothing to recover"


def test_describes_possible_losses() -> None:
    lost = plan_recovery([intact_dir(1, term=4, last=9, applied=7), corrupt_dir(2)]).possible_losses
    assert lost[0].startswith("n2, n3, n4 and n5 may have stored and acknowledged writes after entry 9 of term 4")
    assert lost[1].startswith("no directory was given for n3, n4 and n5")
    assert lost[2].startswith("entries 8 to 9 are not known to be committed")
    assert "return 410" in lost[-1]


# Forcing a new cluster


def recover(node: Node, random_offset: int = 0, restore_point: RestorePoint | None = None) -> Node:
    """Return the node of a new single-node cluster that is recovered from the store of ``node``."""
    summary = inspect_log(node.kv, Membership.of("n1", "n2", "n3"))
    verify_data(node.kv)
    batch = force_new_cluster(node.kv, summary, Member(N1, 77, "host:1"), random_offset, restore_point)
    return Node([*node.batches, batch], name="n1", voters=(), instance_id=77)


def locate(node: Node, path: str, offset: Offset) -> read.OffsetStatus:
    view = node.replica.store.committed
    ref = view.find(path)
    assert ref is not None
    meta = view.meta(ref)
    assert meta is not None
    return read.classify_offset(view, ref, meta, offset)


def make_diverged_cluster() -> tuple[ReplicaCluster, Offset]:
    """Partition leader n1 with an unreplicated append. Return the offset of another append that n2 and n3 commit."""
    cluster = ReplicaCluster().boot()
    assert cluster.leader is cluster.nodes["n1"]
    cluster.commit(create("a"))
    cluster.commit(append("a", b"both "))
    cluster.tick(5)
    cluster.partitioned = {"n1"}
    cluster.nodes["n1"].propose(append("a", b"here."))
    cluster.settle()
    cluster.tick(80)
    outcome = cluster.commit(append("a", b"there"))
    assert isinstance(outcome, Appended)
    return cluster, outcome.next_offset


def test_lost_offset_is_gone_and_never_reused() -> None:
    cluster, lost = make_diverged_cluster()
    node = recover(cluster.nodes["n1"]).boot()
    assert node.content("a") == b"both here.", "uncommitted entries should be retained"
    assert locate(node, "a", Offset(lost.generation, 5)) is read.OffsetStatus.BOUNDARY
    assert locate(node, "a", lost) is read.OffsetStatus.GONE, "a different append ends at this position"
    outcome = node.commit(append("a", b" more"))
    assert isinstance(outcome, Appended)
    assert outcome.next_offset == Offset(SEED_RANGE + MAX_LOST_GENERATIONS + 2, 15)
    assert locate(node, "a", lost) is read.OffsetStatus.GONE
    assert locate(node, "a", outcome.next_offset) is read.OffsetStatus.BOUNDARY


def test_restore_drops_unapplied_entries_and_holds_and_exceeds_every_floor() -> None:
    cluster = ReplicaCluster().boot()
    cluster.commit(create("a"))
    cluster.commit(Hold("backup"))
    cluster.partitioned = {"n1"}
    cluster.nodes["n1"].propose(append("a", b"unapplied"))
    cluster.settle()
    other_floor = SEED_RANGE + 5 * MAX_LOST_GENERATIONS
    node = recover(cluster.nodes["n1"], restore_point=RestorePoint("b-1", other_floor)).boot()
    assert node.content("a") == b""
    state = node.replica.store.group_state()
    assert (state.holds, state.restored_from, state.is_recovering) == ((), "b-1", False)
    assert state.highest_lost_generation > other_floor + MAX_LOST_GENERATIONS


def test_recreated_stream_does_not_reuse_lost_offsets() -> None:
    cluster, _ = make_diverged_cluster()
    lost = cluster.commit(Create("b", "text/plain", None, None, False, b"there", None))
    node = recover(cluster.nodes["n1"]).boot()
    assert node.content("b") is None
    recreated = node.commit(Create("b", "text/plain", None, None, False, b"here!", None))
    assert isinstance(lost, Created)
    assert isinstance(recreated, Created)
    assert locate(node, "b", lost.next_offset) is read.OffsetStatus.GONE


def test_recoveries_from_copies_use_distinct_offsets() -> None:
    cluster, _ = make_diverged_cluster()
    one, other = (recover(cluster.nodes["n1"], random_offset).boot() for random_offset in (5, 1_000_005))
    for node in (one, other):
        node.commit(append("a", b"!"))
    outcome = one.commit(append("a", b"!"))
    assert isinstance(outcome, Appended)
    assert locate(one, "a", outcome.next_offset) is read.OffsetStatus.BOUNDARY
    assert locate(other, "a", outcome.next_offset) is read.OffsetStatus.GONE


def test_joining_node_gets_recovered_state_instead_of_old_log() -> None:
    cluster, lost = make_diverged_cluster()
    cluster.nodes = {"n1": recover(cluster.nodes["n1"])}
    cluster.partitioned = set()
    cluster.tick(2)
    cluster.commit(append("a", b" more"))
    cluster.join("n4")
    cluster.change_membership(AddLearner(Member(N4, 4)))
    cluster.tick(5)
    joined = cluster.nodes["n4"]
    assert joined.content("a") == b"both here. more"
    assert locate(joined, "a", lost) is read.OffsetStatus.GONE
    one, other = (cluster.nodes[name].replica.store.applied for name in ("n1", "n4"))
    assert one == other
    assert one.group.highest_lost_generation > MAX_LOST_GENERATIONS


@pytest.mark.parametrize("restore_point", [None, RestorePoint("b-1", 0)])
def test_packed_data_survives_recovery_and_reaches_joining_node(restore_point: RestorePoint | None) -> None:
    cluster = ReplicaCluster().boot()
    for command in (create("a"), append("a", b"one "), append("a", b"two ")):
        cluster.commit(command)
    view = cluster.nodes["n1"].replica.store.committed
    stream = view.find_live("a")
    assert stream is not None
    pack = run_to_completion(build_pack(view, *stream, 2**63, min_bytes=1))
    assert pack is not None
    cluster.commit(pack)
    cluster.nodes = {"n1": recover(cluster.nodes["n1"], restore_point=restore_point)}
    cluster.tick(2)
    cluster.commit(append("a", b"three"))
    cluster.join("n4")
    cluster.change_membership(AddLearner(Member(N4, 4)))
    cluster.tick(5)
    for node in cluster.nodes.values():
        assert node.content("a") == b"one two three"
        assert node.replica.store.committed.block_at(stream[0], 0).body == b"one two "


def test_recovery_removes_all_old_instances() -> None:
    cluster = ReplicaCluster().boot()
    cluster.change_membership(AddLearner(Member(N4, 4)))
    cluster.partitioned = {"n1"}
    # Leave an uncommitted membership entry in the log, after an uncommitted command entry.
    cluster.nodes["n1"].propose(create("a"))
    cluster.settle()
    cluster.submit_change(Remove(N4), at="n1")
    cluster.settle()
    assert cluster.nodes["n1"].replica.core.membership.nodes == ("n1", "n2", "n3")
    node = recover(cluster.nodes["n1"])
    assert node.replica.core.membership == Membership((Member(N1, 77, "host:1"),), (4,))
    node.boot()
    assert node.replica.core.membership == Membership((Member(N1, 77, "host:1"),), (4,))
    restarted = Node(node.batches, name="n1", voters=(), instance_id=77)
    assert restarted.replica.core.membership.nodes == (N1,)


def test_recovers_log_with_no_applied_entries() -> None:
    """A joining node must not be sent the log from its first entry, because the generation floor is not in the log."""
    cluster = ReplicaCluster()
    cluster.message_filter = lambda sender, to, message: sender != "n1" or to != "n3"
    cluster.tick(60)
    cluster.commit(create("a"))
    source = cluster.nodes["n1"]
    unapplied = Node(
        [batch for batch in source.batches if not any(op.family == 1 for op in batch.ops)], name="n1", voters=()
    )
    assert unapplied.replica.store.applied.index == 0
    node = recover(unapplied)
    assert node.replica.store.applied.index == 1
    assert node.replica.core.log.first == 2
    assert node.boot().content("a") == b""
