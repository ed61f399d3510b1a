"""Replicas tell each other what ``divergence`` hashed."""

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import RaftCore, Role
from durable_streams_cluster.replica.effects import Effects
from durable_streams_cluster.replica.messages import Addressed, StateHash
from durable_streams_cluster.replica.proposals import W
from durable_streams_cluster.replica.state_hash import ENCODING, Hashes


class Comparing:
    """Of one group."""

    def __init__(self, core: RaftCore, build: str) -> None:
        self._core = core
        self._build = f"{build}/{ENCODING}"
        """Others that encode what they do in another way have other hashes of it."""

    def hear(self, hashes: Hashes, sender: NodeId, message: StateHash) -> None:
        """Another member told what it has."""
        if message.build == self._build:
            hashes.heard(sender, message.hashed)

    def look(self, hashes: Hashes, effects: Effects[W]) -> None:
        """See to what is new, and tell others; raises ``CorruptData`` when a majority is against this node."""
        if not hashes.has_news:
            return
        core, members = self._core, self._core.membership
        for hashed in hashes.compare(members.voters, leads=core.role is Role.LEADER):
            told = StateHash(self._build, hashed)
            effects.outbox += [Addressed(node, told) for node in members.nodes if node != core.node]
        if hashes.differs:
            effects.events += hashes.differs
            hashes.differs = []
