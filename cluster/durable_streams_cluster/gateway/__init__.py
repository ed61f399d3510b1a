"""The parts of a standalone gateway that connect it to the cluster. Its stream service is ``routing.router``.

Modules:
    topology: The nodes and shards that the targets report.
    shards: The client of each shard, and the readiness check.
    dialer: The gRPC call that carries the link to a shard.
    admin: Cluster status and membership changes, which the gateway forwards.
    broadcast: The exchange of non-replicated messages with the cluster.
    errors: Conversion of the SDK's errors.

A gateway has no replica and no storage. ``server.gateway`` is its composition root.
"""
