"""Unsafe recovery after quorum loss: choosing the source directory, and forcing a new cluster from it."""

from msgspec.structs import replace

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import AddLearner, EntryId, Member, Membership, Remove
from durable_streams_cluster.replica.unsafe_recovery import Choice, Found, Held, choose, go_on, read_data, read_log
from durable_streams_cluster.streams import read
from durable_streams_cluster.streams.commands import Create
from durable_streams_cluster.streams.generations import LOST_GENERATIONS
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import Appended, Created
from tests.cluster.replica.harness import Node, append, create
from tests.cluster.replica.three_replicas import Trio

N1, N4 = NodeId("n1"), NodeId("n4")
CLUSTER = "c-1"
FIVE = Membership(tuple(Member(NodeId(f"n{number}"), number, f"host:{number}") for number in range(1, 6)))
DAMAGE = "000012.log is corrupt"


def sound(number: int, term: int = 1, last: int = 9, applied: int | None = None, members: Membership = FIVE) -> Found:
    newest = EntryId(Term(term), Index(last))
    known = newest if applied is None else EntryId(Term(term), Index(applied))
    return Found(f"/n{number}", NodeId(f"n{number}"), number, CLUSTER, Held(Term(term), newest, known, members))


def damaged(number: int) -> Found:
    return Found(f"/n{number}", NodeId(f"n{number}"), number, CLUSTER, None, DAMAGE)


def chosen(*found: Found, wanted: str | None = None) -> str:
    choice = choose(found, wanted)
    assert choice.refusal == ""
    assert choice.source is not None
    return choice.source.directory


def refusal(*found: Found, wanted: str | None = None) -> str:
    choice = choose(found, wanted)
    assert choice == Choice(None, choice.refusal), "a rejected recovery should list no losses"
    return choice.refusal


# Choosing the source directory


def test_the_later_term_has_more_and_then_the_longer_log() -> None:
    assert chosen(sound(1, term=2, last=9), sound(2, term=3, last=5)) == "/n2"
    assert chosen(sound(1, term=3, last=6), sound(2, term=3, last=5)) == "/n1"
    assert chosen(sound(2, term=3, last=5), sound(1, term=3, last=5)) == "/n2"


def test_a_damaged_one_is_never_chosen() -> None:
    assert chosen(damaged(1), sound(2), damaged(3), damaged(4)) == "/n2"
    assert refusal(sound(1), damaged(2), wanted="/n2") == f"cannot recover from /n2 because it is corrupt: {DAMAGE}"
    assert refusal(damaged(1), damaged(2), damaged(3)).startswith("no directory is intact, so recovery is impossible")


def test_another_than_the_best_is_chosen_only_if_named_and_then_what_is_lost_is_said() -> None:
    found = sound(1, last=5), sound(2, last=6)
    assert chosen(*found, wanted="/n1") == "/n1"
    assert "/n2 has a newer log (entry 6 of term 1) but was not chosen" in " ".join(choose(found, "/n1").lost)
    assert refusal(*found, wanted="/n3") == "--from /n3 is not one of the given directories"


def test_a_majority_that_is_sound_needs_no_recovery() -> None:
    said = refusal(sound(1), sound(2), sound(3), damaged(4))
    assert said.startswith("n1, n2 and n3 are intact, which is a majority of the voters (n1, n2, n3, n4 and n5)")
    assert "Next step: start these nodes" in said
    assert refusal(sound(1, members=Membership(FIVE.members[:1]))).startswith("n1 is intact, which is a majority")


def test_who_does_not_count_makes_no_majority() -> None:
    three = Membership((*FIVE.members[:3], replace(FIVE.members[3], voter=False)))
    assert chosen(sound(1, members=three), sound(4, members=three)) == "/n1"
    wiped = replace(sound(2, members=three), incarnation=77)
    assert chosen(sound(1, members=three), wiped) == "/n1"


def test_those_who_belong_are_those_that_the_best_one_knows() -> None:
    """n1 never learned that all members except n2 were removed. n2 can run alone, so no recovery is needed."""
    two_alone = Membership((FIVE.members[1],))
    assert refusal(sound(1), sound(2, last=20, members=two_alone)).startswith("n2 is intact, which is a majority")
    assert chosen(sound(1, last=20), sound(2, members=two_alone)) == "/n1"


def test_what_does_not_belong_together_is_not_compared() -> None:
    other = replace(damaged(2), cluster="c-2")
    assert refusal(sound(1), other).startswith(
        "the directories belong to different clusters: /n1 belongs to c-1, /n2 belongs to c-2"
    )
    copy = replace(sound(1), directory="/copy")
    assert refusal(sound(1), copy).startswith("/n1 and /copy are copies of one directory")
    assert refusal(sound(1), Found("/new", N4, 4)).startswith("/new does not belong to a cluster")


def test_a_directory_that_cannot_tell_what_it_is_does_not_stand_in_the_way() -> None:
    assert chosen(sound(1), Found("/lost", damage="identity is corrupt")) == "/n1"


def test_nothing_goes_on_from_nothing() -> None:
    empty = replace(sound(1), held=Held(Term(0), EntryId(Term(0), Index(0)), EntryId(Term(0), Index(0)), Membership()))
    assert refusal(empty) == "the intact directories are empty, so there is nothing to recover"


def test_what_may_be_lost_is_said() -> None:
    lost = choose([sound(1, term=4, last=9, applied=7), damaged(2)]).lost
    assert lost[0].startswith("n2, n3, n4 and n5 may have stored and acknowledged writes after entry 9 of term 4")
    assert lost[1].startswith("no directory was given for n3, n4 and n5")
    assert lost[2].startswith("entries 8 to 9 are not known to be committed")
    assert "return 410" in lost[-1]


# Forcing a new cluster


def gone_on(node: Node, drawn: int = 0) -> Node:
    """Return the node of a new single-node cluster that is recovered from the store of ``node``."""
    held = read_log(node.kv, Membership.of("n1", "n2", "n3"))
    read_data(node.kv)
    batch = go_on(node.kv, held, Member(N1, 77, "host:1"), drawn)
    return Node([*node.batches, batch], name="n1", voters=(), directory=77)


def place(node: Node, path: str, offset: Offset) -> read.Place:
    view = node.replica.store.committed
    ref = view.find(path)
    assert ref is not None
    meta = view.meta(ref)
    assert meta is not None
    return read.locate(view, ref, meta, offset)


def split() -> tuple[Trio, Offset]:
    """Partition leader n1 with an unreplicated append. Return the offset of another append that n2 and n3 commit."""
    trio = Trio().boot()
    assert trio.leader is trio.nodes["n1"]
    trio.done(create("a"))
    trio.done(append("a", b"both "))
    trio.tick(5)
    trio.cut = {"n1"}
    trio.nodes["n1"].propose(append("a", b"here."))
    trio.settle()
    trio.tick(80)
    answer = trio.done(append("a", b"there"))
    assert isinstance(answer, Appended)
    return trio, answer.next_offset


def test_an_offset_of_what_is_lost_is_gone_and_never_of_other_bytes() -> None:
    trio, lost = split()
    node = gone_on(trio.nodes["n1"]).boot()
    assert node.content("a") == b"both here.", "uncommitted entries should be retained"
    assert place(node, "a", Offset(lost.generation, 5)) is read.Place.BOUNDARY
    assert place(node, "a", lost) is read.Place.GONE, "a different append ends at this position"
    answer = node.done(append("a", b" more"))
    assert isinstance(answer, Appended)
    assert answer.next_offset == Offset(LOST_GENERATIONS + 3, 15)
    assert place(node, "a", lost) is read.Place.GONE
    assert place(node, "a", answer.next_offset) is read.Place.BOUNDARY


def test_a_stream_that_is_made_again_has_no_offset_of_the_one_that_is_lost() -> None:
    trio, _ = split()
    lost = trio.done(Create("b", "text/plain", None, None, False, b"there", None))
    node = gone_on(trio.nodes["n1"]).boot()
    assert node.content("b") is None
    made = node.done(Create("b", "text/plain", None, None, False, b"here!", None))
    assert isinstance(lost, Created)
    assert isinstance(made, Created)
    assert place(node, "b", lost.next_offset) is read.Place.GONE


def test_two_recoveries_of_copies_have_no_offset_in_common() -> None:
    trio, _ = split()
    one, other = (gone_on(trio.nodes["n1"], drawn).boot() for drawn in (5, 1_000_005))
    for node in (one, other):
        node.done(append("a", b"!"))
    told = one.done(append("a", b"!"))
    assert isinstance(told, Appended)
    assert place(one, "a", told.next_offset) is read.Place.BOUNDARY
    assert place(other, "a", told.next_offset) is read.Place.GONE


def test_whoever_joins_gets_the_same_state_and_not_the_log_from_before() -> None:
    trio, lost = split()
    trio.nodes = {"n1": gone_on(trio.nodes["n1"])}
    trio.cut = set()
    trio.tick(2)
    trio.done(append("a", b" more"))
    trio.join("n4")
    trio.change(AddLearner(Member(N4, 4)))
    trio.tick(5)
    joined = trio.nodes["n4"]
    assert joined.content("a") == b"both here. more"
    assert place(joined, "a", lost) is read.Place.GONE
    one, other = (trio.nodes[name].replica.store.applied for name in ("n1", "n4"))
    assert one == other
    assert one.group.lost_floor > LOST_GENERATIONS


def test_the_members_are_this_node_alone_and_the_old_directories_are_removed() -> None:
    trio = Trio().boot()
    trio.change(AddLearner(Member(N4, 4)))
    trio.cut = {"n1"}
    # Leave an uncommitted membership entry in the log, after an uncommitted command entry.
    trio.nodes["n1"].propose(create("a"))
    trio.settle()
    trio.ask(Remove(N4), at="n1")
    trio.settle()
    assert trio.nodes["n1"].replica.core.membership.nodes == ("n1", "n2", "n3")
    node = gone_on(trio.nodes["n1"])
    assert node.replica.core.membership == Membership((Member(N1, 77, "host:1"),), (4,))
    node.boot()
    assert node.replica.core.membership == Membership((Member(N1, 77, "host:1"),), (4,))
    again = Node(node.batches, name="n1", voters=(), directory=77)
    assert again.replica.core.membership.nodes == (N1,)


def test_a_log_of_which_nothing_was_applied_is_gone_on_from_too() -> None:
    """A joining node must not be sent the log from its first entry, because the generation floor is not in the log."""
    trio = Trio()
    trio.passes = lambda sender, to, message: sender != "n1" or to != "n3"
    trio.tick(60)
    trio.done(create("a"))
    source = trio.nodes["n1"]
    unapplied = Node(
        [batch for batch in source.batches if not any(op.family == 1 for op in batch.ops)], name="n1", voters=()
    )
    assert unapplied.replica.store.applied.index == 0
    node = gone_on(unapplied)
    assert node.replica.store.applied.index == 1
    assert node.replica.core.log.first == 2
    assert node.boot().content("a") == b""
