"""The gRPC transport.

- ``transport``: channels, reads and retries.
- ``writer``: pipelined writes on one ``Write`` RPC.
- ``follower``: live reads on one ``Follow`` RPC per node.
- ``subscriptions``: the ``Subscriptions`` service.
- ``routing``: node discovery and node selection.
- ``codec``: protobuf conversion and error mapping.
"""
