"""Who a replica is."""

from typing import NamedTuple

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import FEATURE_LEVEL, Membership


class Place(NamedTuple):
    """Which replica this is."""

    node: NodeId
    membership: Membership
    incarnation: int
    """Names this life of this node: no other life of any node has it."""
    build: str = ""
    """The version of the program."""
    directory: int = 0
    """The incarnation of the data directory, as memberships have it."""
    level: int = FEATURE_LEVEL
    """The newest feature level that the program knows."""
