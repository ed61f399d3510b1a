"""An in-memory cluster of three replicas with instant message delivery and controllable partitions."""

from collections.abc import Callable, Collection

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.replica.conf_change import ConfChangeRequest, ConfChangeResult
from durable_streams_cluster.replica.effects import Effects
from durable_streams_cluster.replica.messages import PeerMessage
from durable_streams_cluster.storage.kv import WriteBatch
from durable_streams_cluster.streams.commands import Command
from durable_streams_cluster.streams.outcomes import Outcome, RetryableRejection
from durable_streams_cluster.transport import codec
from tests.cluster.replica.harness import Node

NAMES = ("n1", "n2", "n3")


class ReplicaCluster:
    """Three replicas that run in rounds. In a round, each node runs a step, delivers its messages and syncs."""

    def __init__(self) -> None:
        self.nodes = {name: self._node(name) for name in NAMES}
        self.partitioned: set[str] = set()
        self.message_filter: Callable[[str, str, PeerMessage], bool] = lambda sender, to, message: True
        self.events: list[tuple[str, object]] = []

    def _node(self, name: str, batches: list[WriteBatch] | None = None) -> Node:
        return Node(batches, name=name, voters=NAMES if name in NAMES else ())

    def join(self, name: str) -> None:
        """Start an empty node that is not a member yet."""
        self.nodes[name] = self._node(name)

    def change_membership(self, request: ConfChangeRequest, at: str | None = None) -> ConfChangeResult:
        """Submit a configuration change, run until idle, and return its result."""
        token = self.submit_change(request, at)
        self.settle()
        return self.nodes[at].conf_results[token] if at is not None else self.leader.conf_results[token]

    def submit_change(self, request: ConfChangeRequest, at: str | None = None) -> object:
        """Submit a configuration change and return its token."""
        token = object()
        (self.leader if at is None else self.nodes[at]).replica.conf_changes.submit(request, token)
        return token

    def restart(self, name: str) -> None:
        """Restart a node after a power loss, which discards its unsynced batches."""
        node = self.nodes[name]
        self.nodes[name] = self._node(name, node.batches[: node.synced])

    @property
    def leader(self) -> Node:
        """The active leader among the nodes that are not partitioned."""
        (leader,) = (
            node for name, node in self.nodes.items() if node.replica.is_active_leader and name not in self.partitioned
        )
        return leader

    def run_round(self) -> bool:
        """Run one round, and return whether any node did work."""
        busy = False
        for name, node in self.nodes.items():
            effects = node.step()
            self.events += [(name, event) for event in effects.events]
            busy = busy or effects.has_more or bool(effects.batch or effects.outbox)
            self._send(name, effects)
            while node.unsynced:
                node.sync()
        return busy

    def _send(self, sender: str, effects: Effects) -> None:
        effects.outbox = [
            envelope for envelope in effects.outbox if self.message_filter(sender, envelope.to, envelope.message)
        ]
        for to, _, payload in codec.pack(effects.outbox):
            if not self.partitioned & {sender, to} and to in self.nodes:
                self.nodes[to].replica.deliver(NodeId(sender), codec.unpack(payload).messages)

    def settle(self) -> None:
        """Run rounds until all nodes are idle."""
        for _ in range(10_000):
            if not self.run_round():
                return
        raise AssertionError("the cluster did not become idle")

    def tick(self, count: int = 1, transferring: Collection[str] = ()) -> None:
        """Tick all nodes ``count`` times, running until idle after each tick."""
        for _ in range(count):
            for node in self.nodes.values():
                node.monotonic_ms += 50
                node.replica.tick([NodeId(name) for name in transferring])
            self.settle()

    def boot(self) -> ReplicaCluster:
        self.tick(60)
        assert self.leader
        return self

    def commit(self, command: Command, at: str | None = None) -> Outcome | RetryableRejection:
        node = self.leader if at is None else self.nodes[at]
        token = object()
        node.propose(command, token)
        self.settle()
        return node.outcomes[token]

    def nodes_with_event(self, kind: type) -> list[str]:
        """Return the name of the node for each recorded event of this type."""
        return [name for name, event in self.events if isinstance(event, kind)]
