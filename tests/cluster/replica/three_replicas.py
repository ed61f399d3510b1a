"""An in-memory cluster of three replicas with instant message delivery and controllable partitions."""

from collections.abc import Callable

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.replica.conf_change import Result, Wish
from durable_streams_cluster.replica.effects import Effects
from durable_streams_cluster.replica.messages import PeerMessage
from durable_streams_cluster.storage.kv import WriteBatch
from durable_streams_cluster.streams.commands import Command
from durable_streams_cluster.streams.outcomes import Outcome
from durable_streams_cluster.transport import codec
from tests.cluster.replica.harness import Node

NAMES = ("n1", "n2", "n3")


class Trio:
    """Three replicas that run in rounds. In a round, each node runs a step, delivers its messages and syncs."""

    def __init__(self) -> None:
        self.nodes = {name: self._node(name) for name in NAMES}
        self.cut: set[str] = set()
        self.passes: Callable[[str, str, PeerMessage], bool] = lambda sender, to, message: True
        self.happened: list[tuple[str, object]] = []

    def _node(self, name: str, batches: list[WriteBatch] | None = None) -> Node:
        return Node(batches, name=name, voters=NAMES if name in NAMES else ())

    def join(self, name: str) -> None:
        """Start an empty node that is not a member yet."""
        self.nodes[name] = self._node(name)

    def change(self, wish: Wish, at: str | None = None) -> Result:
        """Submit a configuration change, run until idle, and return its result."""
        token = self.ask(wish, at)
        self.settle()
        return self.nodes[at].changes[token] if at is not None else self.leader.changes[token]

    def ask(self, wish: Wish, at: str | None = None) -> object:
        """Submit a configuration change and return its token."""
        token = object()
        (self.leader if at is None else self.nodes[at]).replica.members.ask(wish, token)
        return token

    def restart(self, name: str) -> None:
        """Restart a node after a power loss, which discards its unsynced batches."""
        node = self.nodes[name]
        self.nodes[name] = self._node(name, node.batches[: node.synced])

    @property
    def leader(self) -> Node:
        """The active leader among the nodes that are not partitioned."""
        (leader,) = (
            node for name, node in self.nodes.items() if node.replica.is_active_leader and name not in self.cut
        )
        return leader

    def round(self) -> bool:
        """Run one round, and return whether any node did work."""
        busy = False
        for name, node in self.nodes.items():
            effects = node.turn()
            self.happened += [(name, event) for event in effects.events]
            busy = busy or effects.more or bool(effects.batch or effects.outbox)
            self._send(name, effects)
            while node.unsynced:
                node.sync()
        return busy

    def _send(self, sender: str, effects: Effects) -> None:
        effects.outbox = [each for each in effects.outbox if self.passes(sender, each.to, each.message)]
        for to, _, payload in codec.pack(effects.outbox):
            if not self.cut & {sender, to} and to in self.nodes:
                self.nodes[to].replica.deliver(NodeId(sender), codec.unpack(payload).messages)

    def settle(self) -> None:
        """Run rounds until all nodes are idle."""
        for _ in range(10_000):
            if not self.round():
                return
        raise AssertionError("the cluster did not become idle")

    def tick(self, count: int = 1) -> None:
        """Tick all nodes ``count`` times, running until idle after each tick."""
        for _ in range(count):
            for node in self.nodes.values():
                node.steady_ms += 50
                node.replica.tick()
            self.settle()

    def boot(self) -> "Trio":
        self.tick(60)
        assert self.leader
        return self

    def done(self, command: Command, at: str | None = None) -> Outcome:
        node = self.leader if at is None else self.nodes[at]
        token = object()
        node.propose(command, token)
        self.settle()
        return node.answers[token]

    def saw(self, kind: type) -> list[str]:
        """Return the name of the node for each recorded event of this type."""
        return [name for name, event in self.happened if isinstance(event, kind)]
