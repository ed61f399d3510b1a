"""Randomized tests: inject all kinds of faults, heal them, and check that the cluster recovers.

A seed reproduces a schedule.
"""

from collections import Counter
from random import Random

import pytest

from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.raft import AddLearner, DiskPressure, Member, Membership, Promote, RaftConfig, Remove
from tests.cluster.raft.cluster import Cluster, Link, Node

CONFIG = RaftConfig(
    heartbeat_ticks=2,
    election_ticks=8,
    stall_ticks=14,
    max_message_bytes=12,
    max_inflight_messages=3,
    max_inflight_bytes=30,
    max_apply_bytes=20,
    cache_bytes=600,
)
STEPS = 700
MAX_NODES = 9
MAX_MEMBERS = 6
WORLDS_PER_SEED = 8
MIN_WORLDS = 24
"""Enough worlds to reach every event in ``REQUIRED_COVERAGE``."""
REQUIRED_COVERAGE = (
    "truncation",
    "transfer",
    "snapshot installed",
    "quorum was not active for an election timeout",
    "storage stalled",
    "append rejected",
    "read failed",
    "read confirmed",
    "disk full",
    "restart",
    "AddLearner",
    "Promote",
    "Remove",
    "this node was removed",
)


class Schedule:
    """One cluster and the seeded random schedule that drives it."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        size = self.random.choice((3, 3, 5))
        self.jitter = self.random.choice((2, 4, 8))
        """The range of the election timeout jitter, in ticks. A smaller range causes more split votes."""
        self.cluster = Cluster(size, CONFIG, lambda _, bound: self.random.randrange(min(self.jitter, bound)))
        self.cluster.delays_noop = self.random.random() < 0.4
        self.slow: dict[NodeId, bool] = {}
        """The nodes whose clocks rarely tick, like those of paused machines."""
        self.count = 0
        self.lossy = self.random.random() < 0.7
        """Whether messages are also lost, duplicated and reordered, rather than only delayed."""
        churn = self.random.choice((0, 0, 0.4, 1.5))
        actions = {
            self.tick_all: 30,
            self.tick_one: 6,
            self.make_progress: 45,
            self.propose: 18,
            self.read: 8,
            self.compact: 3,
            self.transfer: 0.5,
            self.crash: 1.0,
            self.restart: 6,
            self.cut: 1.0,
            self.reconnect: 2.5,
            self.stall: 0.4,
            self.resume: 0.4,
            self.fail_leader: 1.2,
            self.pause: 1.0,
            self.disrupt_message: 8 if self.lossy else 0,
            self.unreachable: 0.5,
            self.change_disk_pressure: 0.8,
            self.add_learner: churn,
            self.promote: 2 * churn,
            self.remove_member: churn,
        }
        self.actions = list(actions)
        self.weights = [weight * self.random.choice((0.3, 1, 2)) for weight in actions.values()]

    def run(self) -> Counter[str]:
        if self.random.random() < 0.8:
            self._wait_for_leader()
        for action in self.random.choices(self.actions, self.weights, k=STEPS):
            action()
        self.cluster.trace.append("-- heal")
        self.heal()
        self.cluster.counters["read confirmed"] += self.cluster.checker.confirmed_reads
        self.cluster.counters["committed"] += self.cluster.checker.max_committed
        return self.cluster.counters

    # ------------------------------------------------------------------------------------------------------ time, work

    def _random_node(self) -> NodeId | None:
        return self.random.choice(self.cluster.up) if self.cluster.up else None

    def tick_one(self) -> None:
        if (name := self._random_node()) is not None:
            self.cluster.tick(name)

    def tick_all(self) -> None:
        for name in self.cluster.up:
            if name not in self.slow or self.random.random() < 0.1:
                self.cluster.tick(name)

    def make_progress(self) -> None:
        """Deliver a few messages on each link, and let most members do part of their pending work."""
        for link, packets in self.cluster.links.items():
            for _ in range(min(len(packets), self.random.randrange(5))):
                self.cluster.deliver(link)

        for name in self.cluster.up:
            if self.random.random() < 0.8:
                self._work(name)

    def _work(self, name: NodeId) -> None:
        node = self.cluster.nodes[name]
        self.cluster.ready(name)
        if node.unsynced and not node.stalled and self.random.random() < 0.8:
            self.cluster.sync(name, self.random.choice(node.unsynced))
        if node.to_apply and self.random.random() < 0.8:
            self.cluster.apply(name, self.random.choice(node.to_apply).index)

    def propose(self) -> None:
        for name in self.cluster.leaders:
            for _ in range(self.random.randrange(4)):
                if self.cluster.nodes[name].core.may_propose:
                    self.count += 1
                    self.cluster.propose(name, b"%0*d" % (self.random.choice((1, 4, 9, 20)), self.count))

    def read(self) -> None:
        for name in self.cluster.leaders:
            self.count += 1
            self.cluster.read(name, self.count)

    def compact(self) -> None:
        if (name := self._random_node()) is not None:
            applied = self.cluster.nodes[name].disk.visible.machine.applied.index
            self.cluster.compact(name, Index(max(1, applied + 1 - self.random.randrange(4))))

    def transfer(self) -> None:
        for name in self.cluster.leaders:
            others = [other for other in self.cluster.nodes[name].core.membership.voters if other != name]
            if others:
                self.cluster.transfer(name, self.random.choice(others))

    # ------------------------------------------------------------------------------------------------------ membership

    def _random_leader(self) -> tuple[NodeId, Membership] | None:
        if not self.cluster.leaders:
            return None
        name = self.random.choice(self.cluster.leaders)
        return name, self.cluster.nodes[name].core.membership

    def add_learner(self) -> None:
        """Add a learner: a new node, or one whose earlier attempt to join did not complete."""
        if (leading := self._random_leader()) is None:
            return
        leader, membership = leading
        nodes = self.cluster.nodes.values()
        joining = [node.name for node in nodes if node.disk.durable.machine.membership is None]
        if not joining and len(self.cluster.names) < MAX_NODES:
            joining.append(NodeId(f"n{len(self.cluster.names) + 1}"))
            self.cluster.join(joining[0])
        if joining and len(membership.members) < MAX_MEMBERS:
            self.cluster.change_membership(leader, AddLearner(Member(self.random.choice(joining))))

    def promote(self) -> None:
        """Promote a learner regardless of its lag, which is unwise but must be safe."""
        if (leading := self._random_leader()) is not None and leading[1].learners:
            self.cluster.change_membership(leading[0], Promote(self.random.choice(leading[1].learners)))

    def remove_member(self) -> None:
        """Remove any member, possibly the leader."""
        if (leading := self._random_leader()) is not None and len(leading[1].members) > 2:
            self.cluster.change_membership(leading[0], Remove(self.random.choice(leading[1].nodes)))

    # ---------------------------------------------------------------------------------------------------------- faults

    def crash(self) -> None:
        if self.cluster.up:
            name = self.random.choice(self.cluster.up + self.cluster.leaders)
            self.cluster.crash(name, self.random.randrange(4))

    def restart(self) -> None:
        down = [name for name in self.cluster.names if name not in self.cluster.up]
        if down:
            self.cluster.counters["restart"] += 1
            self.cluster.restart(self.random.choice(down))

    def _random_link(self) -> Link:
        return self.random.choice(list(self.cluster.links))

    def cut(self) -> None:
        """Cut one direction of a link, both directions, all links of a member, or all its outgoing links."""
        one, other = self._random_link()
        around = self.random.choice([one, *self.cluster.leaders])
        cut = self.random.choice(
            (
                [(one, other)],
                [(one, other), (other, one)],
                [link for link in self.cluster.links if around in link],
                [link for link in self.cluster.links if around == link[0]],
            )
        )
        self.cluster.cut_links |= dict.fromkeys(cut, True)

    def reconnect(self) -> None:
        self.cluster.cut_links.clear()

    def stall(self) -> None:
        name = self.random.choice(self.cluster.leaders or self.cluster.names)
        self.cluster.nodes[name].stalled = True

    def resume(self) -> None:
        self.slow.clear()
        for node in self.cluster.nodes.values():
            node.stalled = False

    def pause(self) -> None:
        self.slow[self.random.choice(self.cluster.leaders or self.cluster.names)] = True

    def fail_leader(self) -> None:
        """Let a leader replicate to at most one follower, and then crash or isolate it."""
        if not self.cluster.leaders:
            return
        name = self.random.choice(self.cluster.leaders)
        self.propose()
        self._work(name)
        others = [link for link in self.cluster.links if link[0] == name]
        spared = self.random.choice(others)
        for link in others:
            while self.cluster.links[link] and link != spared:
                self.cluster.drop(link)
        if self.random.random() < 0.5:
            self.cluster.crash(name, self.random.randrange(9))
        else:
            self.cluster.cut_links |= {link: True for link in self.cluster.links if name in link}

    def disrupt_message(self) -> None:
        link = self._random_link()
        packets = self.cluster.links[link]
        if not packets:
            return
        position = self.random.randrange(len(packets))
        self.random.choice((self.cluster.drop, self.cluster.deliver, self.cluster.duplicate))(link, position)

    def unreachable(self) -> None:
        one, other = self._random_link()
        if one in self.cluster.up:
            self.cluster.unreachable(one, other)

    def change_disk_pressure(self) -> None:
        """Set a random disk pressure on one node."""
        if (name := self._random_node()) is not None:
            pressure = self.random.choice(list(DiskPressure))
            self.cluster.counters["disk full"] += pressure is DiskPressure.FULL
            self.cluster.nodes[name].core.set_disk_pressure(pressure)

    # -------------------------------------------------------------------------------------------------------- recovery

    def heal(self) -> None:
        """End all faults, and assert that within a bounded time one leader commits and all logs converge."""
        self.reconnect()
        self.resume()
        self.jitter = CONFIG.election_ticks
        self.cluster.delays_noop = False
        for name in self.cluster.names:
            if name not in self.cluster.up:
                self.cluster.restart(name)
            self.cluster.nodes[name].core.set_disk_pressure(DiskPressure.NORMAL)
        self._advance(CONFIG.election_ticks)  # The leader may still step down because of earlier faults.
        leader = self._wait_for_leader()
        self._advance(2 * CONFIG.election_ticks)
        assert self._wait_for_leader() is leader, "leadership must be stable without faults"
        entry_id = self.cluster.propose(leader.name, b"final")
        self.cluster.read(leader.name, "final")
        self._advance(4 * CONFIG.heartbeat_ticks)
        assert self.cluster.checker.max_committed == entry_id.index
        members = leader.core.membership
        for node in (self.cluster.nodes[name] for name in members.nodes):
            assert node.core.leader == leader.name
            assert node.core.membership == members
            assert node.core.log.last_id == entry_id
            assert node.disk.durable.machine.applied.index >= entry_id.index - 1
            assert node.core.log.applied == entry_id.index

    def _wait_for_leader(self) -> Node:
        """Wait until all members agree on one leader, and return it."""
        for _ in range(10 * CONFIG.election_ticks):
            leaders = self.cluster.leaders
            members = self.cluster.nodes[leaders[-1]].core.membership.nodes if leaders else ()
            known_leaders = {self.cluster.nodes[name].core.leader for name in members}
            if len(leaders) == 1 and known_leaders == {leaders[0]} and self.cluster.nodes[leaders[0]].core.may_propose:
                return self.cluster.nodes[leaders[0]]
            self._advance(1)
        raise AssertionError("no leader was elected without faults")

    def _advance(self, ticks: int) -> None:
        """Run all clocks for ``ticks`` ticks, and deliver all messages."""
        for _ in range(ticks):
            self.cluster.settle()
            self.tick_all()
        self.cluster.settle()


def test_random_schedules_are_safe_and_recover(request: pytest.FixtureRequest, seed_count: int) -> None:
    single_seed = request.config.getoption("--seed")
    totals: Counter[str] = Counter()
    worlds: Counter[str] = Counter()
    world_count = max(seed_count * WORLDS_PER_SEED, MIN_WORLDS)
    for seed in [single_seed] if single_seed is not None else range(world_count):
        schedule = Schedule(seed)
        try:
            counters = schedule.run()
        except Exception as error:
            tail = "\n".join(schedule.cluster.trace[-40:])
            error.add_note(f"{tail}\nreplay: pytest {__file__} --seed {seed}")
            raise
        totals += counters
        worlds.update(name for name in counters if counters[name])
    for event in (*REQUIRED_COVERAGE, "committed"):
        print(f"{event}: {totals[event]}, in {worlds[event]} worlds")
    if single_seed is None:
        missing = [event for event in REQUIRED_COVERAGE if not totals[event]]
        assert not missing, f"no schedule covered: {missing}"


def test_same_seed_gives_same_trace() -> None:
    one = Schedule(7)
    other = Schedule(7)
    one.run()
    other.run()
    assert one.cluster.trace == other.cluster.trace
