"""The IDs in a topology report."""

from durable_streams_proto.v1.streams_pb2 import TopologyResponse


def deployment_of(report: TopologyResponse) -> str:
    """Return the deployment ID, or with one shard the cluster ID. It is empty until the node has learned it."""
    return report.deployment if report.shards else report.cluster


def pinned_id_of(report: TopologyResponse) -> str:
    """Return the ID that clients pin: the deployment ID, or ``ORIGIN/SHARD_COUNT/DEPLOYMENT`` after a split."""
    if not report.origin:
        return deployment_of(report)
    shard_count = len(report.shards) or report.shard_count
    return f"{report.origin}/{shard_count}/{deployment_of(report)}"


def is_compatible(pinned_id: str, other_id: str) -> bool:
    """Return whether a client that has pinned one ID may use a deployment with the other.

    It may follow a split, or the return from one. Both change the shard count. Two deployments with the same origin and
    the same shard count come from separate splits, so each lacks the writes of the other.
    """
    if pinned_id == other_id:
        return True
    pinned_origin, pinned_shard_count = _parse_pinned_id(pinned_id)
    other_origin, other_shard_count = _parse_pinned_id(other_id)
    return pinned_origin == other_origin and pinned_shard_count != other_shard_count


def _parse_pinned_id(pinned_id: str) -> tuple[str, str]:
    """Return the origin and the shard count. The latter is empty if there was no split."""
    origin, _, rest = pinned_id.partition("/")
    shard_count, _, _ = rest.partition("/")
    return origin, shard_count
