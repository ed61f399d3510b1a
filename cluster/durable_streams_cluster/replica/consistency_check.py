"""Exchange of state hashes (``state_hash``) between replicas, to detect divergence."""

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import RaftCore, Role
from durable_streams_cluster.replica.effects import Effects
from durable_streams_cluster.replica.messages import Addressed, StateHash
from durable_streams_cluster.replica.proposals import W
from durable_streams_cluster.replica.state_hash import ENCODING, Hashes


class ConsistencyChecker:
    """Sender and comparer of state hashes."""

    def __init__(self, core: RaftCore, version: str) -> None:
        self._core = core
        self._build = f"{version}/{ENCODING}"
        """Hashes from other builds are ignored, because those may encode the same state differently."""

    def on_hash(self, hashes: Hashes, sender: NodeId, message: StateHash) -> None:
        """Record another member's hash."""
        if message.build == self._build:
            hashes.heard(sender, message.hashed)

    def check(self, hashes: Hashes, effects: Effects[W]) -> None:
        """Compare and broadcast new hashes. Raises ``CorruptData`` if a majority disagrees with this node."""
        if not hashes.has_news:
            return
        core, members = self._core, self._core.membership
        for hashed in hashes.compare(members.voters, leads=core.role is Role.LEADER):
            message = StateHash(self._build, hashed)
            effects.outbox += [Addressed(node, message) for node in members.nodes if node != core.node]
        if hashes.differs:
            effects.events += hashes.differs
            hashes.differs = []
