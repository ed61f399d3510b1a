"""The IDs in a topology report."""

from durable_streams_proto.v1.streams_pb2 import TopologyResponse


def deployment_of(report: TopologyResponse) -> str:
    """Return the deployment ID, or with one shard the cluster ID. It is empty until the node has learned it."""
    return report.deployment if report.shards else report.cluster


def pinned_id_of(report: TopologyResponse) -> str:
    """Return the ID that clients pin. Unlike the deployment ID, it stays the same when a final backup is split."""
    return report.origin or deployment_of(report)
