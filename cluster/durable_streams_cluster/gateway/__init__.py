"""The stream service of a standalone gateway, implemented over the client SDK.

- ``remote``: the service. It forwards each operation to a node.
- ``topology``: the nodes and shards that the targets report.
- ``admin``: cluster status and leadership transfer, which it forwards too.
- ``convert``: conversions between the server's commands and outcomes and the SDK's types and errors.
- ``tailer``: one upstream live read per stream, shared by all local readers.
- ``tail_cache``: the most recent pages of each tailed stream.
- ``broadcast``: the exchange of non-replicated messages with the cluster.

This package may import the SDK, ``api``, ``streams`` and ``common``. A gateway has no replica and no storage.
``server.gateway`` is its composition root.
"""
