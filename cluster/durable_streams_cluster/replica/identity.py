"""Identity of the local replica."""

from dataclasses import dataclass

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import FEATURE_LEVEL, Membership


@dataclass(frozen=True, kw_only=True, slots=True)
class ReplicaIdentity:
    """Identity and startup parameters of the local replica.

    Attributes:
        node: Node name, unique within the cluster.
        initial_membership: Used only if the store holds no membership yet.
        run_id: Random 63-bit ID, generated at every start. It distinguishes this run's proposals and reads from those
            of earlier runs and of other nodes.
        instance_id: ID of the data directory, as recorded in the membership. It survives restarts and changes when the
            directory is wiped.
        max_feature_level: Highest feature level this build can apply.
    """

    node: NodeId
    initial_membership: Membership
    run_id: int
    instance_id: int = 0
    max_feature_level: int = FEATURE_LEVEL
