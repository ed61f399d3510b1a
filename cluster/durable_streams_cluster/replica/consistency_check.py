"""Exchange of state hashes (``state_hash``) between replicas, to detect divergence."""

from durable_streams_cluster.raft import RaftCore
from durable_streams_cluster.replica.effects import Effects
from durable_streams_cluster.replica.messages import Envelope, StateHash
from durable_streams_cluster.replica.state_hash import StateHasher


def check_consistency[W](core: RaftCore, hashes: StateHasher, effects: Effects[W]) -> None:
    """Compare and broadcast new hashes. Raises ``CorruptData`` if a majority disagrees with this node."""
    members = core.membership
    for window_hash in hashes.compare(members.voters, is_leader=core.is_leader):
        message = StateHash(window_hash)
        effects.outbox += [Envelope(node, message) for node in members.nodes if node != core.node]
    if hashes.mismatches:
        effects.events += hashes.mismatches
        hashes.mismatches = []
