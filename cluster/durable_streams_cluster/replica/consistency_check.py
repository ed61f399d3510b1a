"""Exchange of state hashes (``state_hash``) between replicas, to detect divergence."""

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import RaftCore
from durable_streams_cluster.replica.effects import Effects
from durable_streams_cluster.replica.messages import Envelope, StateHash
from durable_streams_cluster.replica.proposals import W
from durable_streams_cluster.replica.state_hash import ENCODING_VERSION, StateHasher


class ConsistencyChecker:
    """Sender and comparer of state hashes."""

    def __init__(self, core: RaftCore, version: str) -> None:
        self._core = core
        self._build = f"{version}/{ENCODING_VERSION}"
        """Hashes from other builds are ignored, because those may encode the same state differently."""

    def on_hash(self, hashes: StateHasher, sender: NodeId, message: StateHash) -> None:
        """Record another member's hash."""
        if message.build == self._build:
            hashes.on_peer_hash(sender, message.window_hash)

    def check(self, hashes: StateHasher, effects: Effects[W]) -> None:
        """Compare and broadcast new hashes. Raises ``CorruptData`` if a majority disagrees with this node."""
        core = self._core
        members = self._core.membership
        for window_hash in hashes.compare(members.voters, is_leader=core.is_leader):
            message = StateHash(self._build, window_hash)
            effects.outbox += [Envelope(node, message) for node in members.nodes if node != core.node]
        if hashes.mismatches:
            effects.events += hashes.mismatches
            hashes.mismatches = []
