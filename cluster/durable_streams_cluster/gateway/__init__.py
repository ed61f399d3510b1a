"""The parts of a standalone gateway that connect it to the cluster. Its stream service is ``routing.router``.

Modules:
    target_tls: Reloads the TLS files for the connections to the nodes.
    topology: The nodes and shards that the targets report.
    shards: The client of each shard, and the readiness check.
    control: The link that carries admin, broadcast and subscription calls.
    dialer: The gRPC call that carries a link.
    admin: The admin operations, and the relay of checkpoints.

A gateway has no replica and no storage. ``server.gateway`` is its composition root.
"""
