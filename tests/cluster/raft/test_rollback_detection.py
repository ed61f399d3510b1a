"""Tests that stale data directories are detected and that valid restarts are accepted."""

from random import Random

import pytest

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import (
    ZERO_ENTRY_ID,
    AppendEntries,
    AppendReply,
    EntryId,
    Heartbeat,
    HeartbeatReply,
    Message,
    RaftConfig,
    RequestVote,
    RollbackDetector,
    StartupState,
    TimeoutNow,
    VoteReply,
)
from durable_streams_cluster.raft.rollback_detection import (
    MAX_TRACKED_PEERS,
    MAX_TRACKED_RUNS,
    ZERO_WATERMARK,
    DurableWatermark,
    is_rolled_back,
    watermark_from,
)
from tests.cluster.raft.cluster import Cluster
from tests.cluster.raft.disk import DiskImage

N1, N2, N3, N4, N5 = (NodeId(f"n{number}") for number in range(1, 6))
T2 = Term(2)
T3 = Term(3)
T4 = Term(4)
I0 = Index(0)


def startup_state(run_id: int, term: int, last: str) -> StartupState:
    last_term, _, index = last.partition("/")
    return StartupState(run_id, Term(term), EntryId(Term(int(last_term)), Index(int(index))))


def append_ack(term: int, match: int) -> AppendReply:
    return AppendReply(Term(term), Index(match))


# --- Watermarks.


@pytest.mark.parametrize(
    ("message", "expected"),
    [
        (AppendReply(T3, Index(7)), DurableWatermark(T3, Index(7))),
        (AppendReply(T3, Index(7), rejected=True), DurableWatermark(T3)),
        (Heartbeat(T3, Index(9), 0, 0, Index(8)), DurableWatermark(T3, Index(8))),
        (AppendEntries(T3, ZERO_ENTRY_ID, (), Index(9)), DurableWatermark(T3)),
        (TimeoutNow(T3), DurableWatermark(T3)),
        (RequestVote(T3, ZERO_ENTRY_ID), DurableWatermark(T3)),
        (VoteReply(T3, T3, granted=True), DurableWatermark(T3)),
        (VoteReply(T3, T3, granted=False), DurableWatermark(T3)),
        (RequestVote(T3, ZERO_ENTRY_ID, pre_vote=True), ZERO_WATERMARK),
        (VoteReply(T3, T4, granted=True, pre_vote=True), ZERO_WATERMARK),
        (HeartbeatReply(T3, 5), ZERO_WATERMARK),
    ],
    ids=lambda value: type(value).__name__,
)
def test_watermark_of_each_message_type(message: Message, expected: DurableWatermark) -> None:
    assert watermark_from(message, acks_current_term=True) == expected


def test_ack_of_older_term_entry_records_only_the_term() -> None:
    """This term's leader may still truncate such an entry. Only entries from its first one onward commit by count."""
    assert watermark_from(AppendReply(T3, Index(7)), acks_current_term=False) == DurableWatermark(T3)


@pytest.mark.parametrize(
    ("term", "last", "rolled_back"),
    [
        (3, "3/7", False),
        (3, "3/8", False),
        (3, "3/6", True),
        (3, "2/9", True),
        (2, "2/9", True),
        (4, "3/5", False),
        (4, "2/1", False),
        (4, "4/5", False),
    ],
    ids=[
        "same entry",
        "later entry",
        "earlier entry",
        "tail from before truncation",
        "older term",
        "later term",
        "truncated by later leader",
        "truncated and extended by later leader",
    ],
)
def test_compares_startup_state_with_watermark(term: int, last: str, *, rolled_back: bool) -> None:
    assert is_rolled_back(startup_state(1, term, last), DurableWatermark(T3, Index(7))) == rolled_back


def test_term_only_watermark_rejects_only_older_terms() -> None:
    assert is_rolled_back(startup_state(1, 2, "2/9"), DurableWatermark(T3))
    assert not is_rolled_back(startup_state(1, 3, "1/1"), DurableWatermark(T3))
    assert not is_rolled_back(startup_state(1, 0, "0/0"), ZERO_WATERMARK)


# --- The detector.


def test_watermark_applies_only_to_later_runs() -> None:
    detector = RollbackDetector()
    first = startup_state(1, 3, "3/5")
    assert detector.check(N3, 33, first) is None
    detector.observe(N3, append_ack(3, 7), acks_current_term=True)
    assert detector.check(N3, 33, first) is None, "another connection of the same process"
    assert detector.check(N3, 33, startup_state(2, 3, "3/7")) is None
    assert detector.check(N3, 33, startup_state(3, 3, "3/6")) == (
        "the data directory of n3 was rolled back to an older copy: it had reached term 3 and durable index 7, "
        "but started with term 3 and last index 6 (from term 3)"
    )
    assert detector.check(N3, 33, first) is None, "a delayed handshake of the first run"


def test_verdict_is_cached_per_run() -> None:
    detector = RollbackDetector()
    detector.check(N3, 33, startup_state(1, 3, "3/5"))
    detector.observe(N3, append_ack(3, 7), acks_current_term=True)
    old = startup_state(2, 2, "2/2")
    error = detector.check(N3, 33, old)
    assert error is not None
    assert "it had reached term 3 and durable index 7, but started with term 2 and last index 2 (from term 2)" in error
    detector.observe(N3, append_ack(4, 9), acks_current_term=True)
    assert detector.check(N3, 33, old) == error


def test_keeps_highest_watermark_regardless_of_order() -> None:
    detector = RollbackDetector()
    detector.check(N3, 33, startup_state(1, 0, "0/0"))
    for term, match in ((3, 7), (2, 99), (3, 5)):
        detector.observe(N3, append_ack(term, match), acks_current_term=True)
    assert detector.check(N3, 33, startup_state(2, 3, "3/7")) is None
    assert detector.check(N3, 33, startup_state(3, 3, "3/6")) is not None


def test_watermark_is_per_node_and_instance_id() -> None:
    detector = RollbackDetector()
    detector.check(N3, 33, startup_state(1, 3, "3/5"))
    detector.observe(N3, append_ack(3, 7), acks_current_term=True)
    assert detector.check(N3, 34, startup_state(2, 0, "0/0")) is None
    assert detector.check(N2, 33, startup_state(3, 0, "0/0")) is None


def test_memory_is_bounded() -> None:
    detector = RollbackDetector()
    for number in range(MAX_TRACKED_PEERS + 1):
        detector.check(NodeId(f"m{number}"), 1, startup_state(1, 0, "0/0"))
        detector.observe(NodeId(f"m{number}"), append_ack(3, 7), acks_current_term=True)
    assert detector.check(NodeId("m0"), 1, startup_state(2, 0, "0/0")) is None, "the oldest peer was evicted"
    assert detector.check(NodeId(f"m{MAX_TRACKED_PEERS}"), 1, startup_state(2, 0, "0/0")) is not None
    for run_id in range(10, 10 + MAX_TRACKED_RUNS):
        assert detector.check(NodeId(f"m{MAX_TRACKED_PEERS}"), 1, startup_state(run_id, 3, "3/7")) is None
    assert detector.check(NodeId(f"m{MAX_TRACKED_PEERS}"), 1, startup_state(2, 3, "3/7")) is None, (
        "the verdict was evicted"
    )


# --- Detection in a cluster.


def make_cluster(size: int, seed: int = 1) -> Cluster:
    random = Random(seed)
    config = RaftConfig(heartbeat_ticks=2, election_ticks=8, stall_ticks=14)
    return Cluster(size, config, lambda _, bound: random.randrange(bound))


def make_leader(world: Cluster, name: NodeId) -> None:
    """Make ``name`` the leader."""
    for _ in range(20):
        world.advance(8)
        if world.leaders == [name]:
            return
        if len(world.leaders) == 1:
            world.transfer(world.leaders[0], name)
    raise AssertionError(f"{name} never leads")


def image_of(world: Cluster, name: NodeId) -> DiskImage:
    return world.nodes[name].disk.durable.copy()


def test_leader_rejects_rolled_back_follower() -> None:
    world = make_cluster(3)
    make_leader(world, N1)
    image = image_of(world, N3)
    world.propose(N1, b"acknowledged")
    world.advance(4)
    world.crash(N3)
    assert list(world.restore_image(N3, image)) == [N1], "n2 has never seen an acknowledgement from n3"


def test_followers_reject_rolled_back_leader() -> None:
    world = make_cluster(3)
    make_leader(world, N1)
    image = image_of(world, N1)
    world.propose(N1, b"counted")
    world.advance(4)
    world.crash(N1)
    assert list(world.restore_image(N1, image)) == [N2, N3]


def test_former_leader_keeps_watermarks() -> None:
    world = make_cluster(3)
    make_leader(world, N1)
    image = image_of(world, N3)
    world.propose(N1, b"acknowledged")
    world.advance(4)
    world.crash(N3)
    world.transfer(N1, N2)
    world.advance(8)
    assert world.leaders == [N2]
    assert list(world.restore_image(N3, image)) == [N1]


def test_detects_rollback_of_term() -> None:
    world = make_cluster(3)
    make_leader(world, N1)
    image = image_of(world, N3)
    make_leader(world, N2)
    world.crash(N3)
    assert N2 in world.restore_image(N3, image)


def test_restarted_peers_cannot_detect_rollback() -> None:
    world = make_cluster(3)
    make_leader(world, N1)
    image = image_of(world, N3)
    world.propose(N1, b"acknowledged")
    world.advance(4)
    for name in (N3, N2, N1):
        world.crash(name)
    world.restart(N1)
    world.restart(N2)
    assert world.restore_image(N3, image) == {}


def test_accepts_up_to_date_image() -> None:
    world = make_cluster(3)
    make_leader(world, N1)
    world.propose(N1, b"acknowledged")
    world.advance(4)
    image = image_of(world, N3)
    world.crash(N3)
    assert world.restore_image(N3, image) == {}


def test_old_leader_accepts_follower_truncated_by_new_leader() -> None:
    """The example in ``raft.rollback_detection``: n1 is paused, and its watermark exceeds the truncated log of n3."""
    world = make_cluster(5)
    make_leader(world, N1)
    world.cut_links |= {link: True for link in world.links if N1 in link and N3 not in link}
    for number in range(3):
        world.propose(N1, b"%d" % number)
    world.settle()
    acknowledged = world.nodes[N1].core.status().followers[N3].match
    assert acknowledged == world.nodes[N3].core.log.last
    world.cut_links |= {link: True for link in world.links if N1 in link}
    while world.leaders[-1] == N1:
        for name in (N2, N4, N5):
            world.tick(name)
        world.settle()
    for _ in range(8):
        world.tick(world.leaders[-1])
        world.settle()
    assert world.nodes[N3].core.log.last < acknowledged
    world.crash(N3)
    world.restart(N3)
    assert world.nodes[N1].core.term < world.nodes[N3].startup_state.term


# --- Randomized histories.


class History:
    """A random workload with crashes, leader changes, and disk rollbacks on a minority of the members."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.world = make_cluster(self.random.choice((3, 3, 5)), seed)
        self.images: dict[NodeId, list[DiskImage]] = {name: [] for name in self.world.names}
        self.rejected: list[NodeId] = []
        """The nodes that were rolled back and rejected. They never rejoin under the same name."""
        self.accepted = 0

    def run(self) -> None:
        self.world.advance(30)
        for _ in range(60):
            action = self.random.choice(
                (self.write, self.write, self.save_image, self.restart, self.elect, self.roll_back)
            )
            action()
        self.write()

    def write(self) -> None:
        for _ in range(40):
            self.world.advance(self.random.randrange(1, 6))
            leaders = [name for name in self.world.leaders if self.world.nodes[name].core.may_propose]
            if leaders:
                for _ in range(self.random.randrange(1, 4)):
                    self.world.propose(leaders[-1], b"entry")
                self.world.advance(6)
                return
        raise AssertionError("no leader")

    def save_image(self) -> None:
        """Save an image of a node's durable state, possibly while work is in progress."""
        name = self.random.choice(self.world.up)
        for other in self.world.up:
            if self.random.random() < 0.3:
                self.world.tick(other)
        self.images[name].append(image_of(self.world, name))

    def restart(self) -> None:
        """Crash and restart a node, losing some unsynced writes. Only this node loses its watermarks."""
        name = self.random.choice(self.world.up)
        self.world.crash(name, self.random.randrange(4))
        if self.random.random() < 0.5:
            self.world.advance(self.random.randrange(40))
        self._discard_images()
        self.world.restart(name)

    def _discard_images(self) -> None:
        """Discard the saved images, whose rollback may be undetectable now that a node has lost its watermarks."""
        for images in self.images.values():
            images.clear()

    def elect(self) -> None:
        for leader in self.world.leaders:
            others = [name for name in self.world.up if name != leader]
            if others and self.world.nodes[leader].core.may_propose:
                self.world.transfer(leader, self.random.choice(others))
        self.world.advance(self.random.randrange(12))

    def roll_back(self) -> None:
        """Roll back one node, at most a minority in total. A rejected node stops, as the real process does."""
        names = [name for name in self.world.up if self.images[name]]
        if not names or 2 * (len(self.rejected) + 1) >= len(self.world.names):
            return
        name = self.random.choice(names)
        world = self.world
        world.advance(8)  # Let the peers update their watermarks.
        before = world.nodes[name].disk.durable
        committed = [
            index for index, term in world.checker.committed_terms.items() if before.contains(EntryId(term, index))
        ]
        term_before = before.hard_state.term
        world.crash(name)
        if self.random.random() < 0.5:
            world.advance(self.random.randrange(40))
        image = self.random.choice(self.images[name])
        rejections = world.restore_image(name, image)
        missing = [
            index for index in committed if not image.contains(EntryId(world.checker.committed_terms[index], index))
        ]
        assert rejections or not missing, f"undetected rollback: {name} lost entries {missing}"
        assert rejections or image.hard_state.term == term_before, (
            f"undetected rollback: {name} lost term {term_before}"
        )
        if rejections:
            world.crash(name)
            self.rejected.append(name)
        else:
            self.accepted += 1
        self._discard_images()


def test_random_minority_rollbacks_are_detected(request: pytest.FixtureRequest, seed_count: int) -> None:
    single_seed = request.config.getoption("--seed")
    rejected = accepted = 0
    for seed in [single_seed] if single_seed is not None else range(2 * seed_count):
        history = History(seed)
        try:
            history.run()
        except Exception as error:
            error.add_note("\n".join([*history.world.trace[-40:], f"replay: pytest {__file__} --seed {seed}"]))
            raise
        rejected += len(history.rejected)
        accepted += history.accepted
    print(f"{rejected} images were rejected, {accepted} were up to date")
    assert single_seed is not None or rejected
