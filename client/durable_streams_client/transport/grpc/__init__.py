"""The gRPC transport.

- ``transport``: channels, reads and retries.
- ``writer``: pipelined writes on one ``Write`` RPC per shard.
- ``follower``: live reads on one ``Follow`` RPC per shard and node.
- ``subscriptions``: the ``Subscriptions`` service.
- ``routing``: the choice of a shard and a node.
- ``discovery``: the watch on the deployment's nodes, shards and leaders.
- ``liveness``: heartbeats and the limit on silence.
- ``turn_timer``: timeouts that allow for a busy event loop.
- ``codec``: protobuf conversion and error mapping.
"""
