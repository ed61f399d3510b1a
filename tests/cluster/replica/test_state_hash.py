"""A replica whose state diverges from the majority detects this and stops."""

import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.replica.state_hash import KEPT, WINDOW, Differs, Hashed, Hashes
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.kv import Family, WriteBatch
from durable_streams_cluster.streams.outcomes import Deleted, NotFound, Outcome
from tests.cluster.replica.harness import append, create
from tests.cluster.replica.three_replicas import NAMES, Trio


def busy(trio: Trio, rounds: int) -> None:
    for number in range(rounds):
        trio.done(append("s", b"%d" % number), at=f"n{number % 3 + 1}")
        trio.tick()


def test_equal_replicas_never_differ() -> None:
    trio = Trio().boot()
    trio.done(create("s"))
    busy(trio, 3 * WINDOW)
    trio.restart("n2")
    busy(trio, 3 * WINDOW)


def damage(trio: Trio, name: str) -> None:
    """Corrupt a node's state by making a stream's tail one byte too long, and restart the node."""
    node = trio.nodes[name]
    view = node.replica.store.committed
    ref = view.find("s")
    assert ref is not None
    meta = view.meta(ref)
    assert meta is not None
    batch = WriteBatch()
    batch.put(Family.DATA, keys.meta(ref.slot, 0, ref.id), codecs.encode_meta(replace(meta, tail=meta.tail + 1)))
    node.batches.append(batch)
    node.synced = len(node.batches)
    trio.restart(name)
    trio.tick(10)


def follower_of(trio: Trio) -> str:
    return next(name for name, node in trio.nodes.items() if node is not trio.leader)


def ended(trio: Trio) -> str:
    """Append until a node stops because it disagrees with the majority, and return its name."""
    with pytest.raises(CorruptData, match=r"differs from that of the majority \(n\d, n\d\): this node has") as found:
        busy(trio, 3 * WINDOW)
    others = str(found.value).partition(" majority (")[2][:6]
    return next(name for name in NAMES if name not in others)


def test_a_follower_whose_state_was_changed_stops() -> None:
    trio = Trio().boot()
    trio.done(create("s"))
    busy(trio, 10)
    changed = follower_of(trio)
    damage(trio, changed)
    assert ended(trio) == changed


def test_it_is_a_leader_that_stops_if_the_others_agree() -> None:
    """Regression test: the followers used to stop, and were then restored from the corrupt leader."""
    trio = Trio().boot()
    trio.done(create("s"))
    busy(trio, 10)
    changed = follower_of(trio)
    damage(trio, changed)
    assert trio.leader.replica.transfer_to(NodeId(changed))
    trio.tick(5)
    assert trio.leader is trio.nodes[changed]
    assert ended(trio) == changed


def test_of_two_that_differ_neither_stops_and_both_say_so() -> None:
    trio = Trio().boot()
    trio.done(create("s"))
    busy(trio, 10)
    changed = follower_of(trio)
    damage(trio, changed)
    away = next(name for name in NAMES if name != changed and trio.nodes[name] is not trio.leader)
    trio.cut = {away}
    here = [name for name in NAMES if name != away]
    for number in range(3 * WINDOW):
        trio.done(append("s", b"%d" % number), at=here[number % 2])
    assert sorted(trio.saw(Differs)) == here  # Each node reports the mismatch once.
    trio.cut = set()
    assert ended(trio) == changed


def hashes(*outcomes: Outcome) -> Hashes:
    made = Hashes()
    made.end_of(Index(WINDOW))
    for outcome in outcomes:
        made.applied([((outcome,), ())])
    return made


ALL = (NodeId("n1"), NodeId("n2"), NodeId("n3"))


def test_windows_are_compared_whoever_comes_first() -> None:
    window = Index(2 * WINDOW)
    first = hashes(NotFound())
    first.end_of(window)
    (theirs,) = first.compare(ALL, leads=True)
    assert not first.compare(ALL, leads=True)  # A hash is broadcast only once.
    late = hashes(NotFound())
    late.heard(ALL[0], theirs)
    late.end_of(window)
    assert not late.compare(ALL, leads=False)
    assert not late.differs
    for is_late in (False, True):
        other = hashes(Deleted(soft=True))
        if not is_late:
            other.end_of(window)
        other.heard(ALL[0], theirs)
        if is_late:
            other.end_of(window)
        (mine,) = other.compare(ALL, leads=False)
        assert mine.upto == theirs.upto
        assert mine.crc != theirs.crc
        assert other.differs == [Differs(window, ALL[0])]
        other.heard(ALL[1], theirs)
        with pytest.raises(CorruptData):
            other.compare(ALL, leads=False)


def test_a_learner_is_no_majority() -> None:
    window = Index(2 * WINDOW)
    mine = hashes(NotFound())
    mine.end_of(window)
    for other in ("n4", "n5"):
        mine.heard(NodeId(other), Hashed(window, 0))
    assert len(mine.compare(ALL, leads=True)) == 1


def test_a_window_that_an_earlier_life_began_does_not_count() -> None:
    begun = Hashes()
    begun.applied([((NotFound(),), ())])
    begun.end_of(Index(WINDOW))
    assert not begun.compare(ALL, leads=True)
    begun.end_of(Index(2 * WINDOW))
    assert len(begun.compare(ALL, leads=True)) == 1


def test_what_is_kept_is_bounded() -> None:
    made = hashes()
    for number in range(2, 10 * KEPT):
        made.heard(NodeId("n1"), Hashed(Index(number * WINDOW), 1))
        made.end_of(Index(number * WINDOW))
        made.compare(ALL, leads=False)
    assert len(made._mine) == len(made._told) == KEPT
    assert len(made._theirs) == 4 * KEPT
    assert not made._fresh
