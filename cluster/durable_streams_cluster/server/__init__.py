"""Composition roots: the code that constructs a process's objects, connects them, and starts and stops them.

Modules:
    node: A cluster node (``durable-streams serve``).
    embedded: A single node inside another program.
    gateway: A standalone gateway, which has no replica.
    core: The parts of a node that exist before it has joined a cluster.
    services: The parts of a node that are built after it has joined a cluster.
    sharding: Connects a sharded node's routing to the peer port.
    environment: The clock, random source, disk thread and features that a node is built with.
    features: The feature registry.
    security: TLS and auth files. The only place that decides whether authentication is enabled.
    readiness, leader_check: The checks behind ``/readyz``.
    preflight: The startup checks that ``config check`` also runs.
    store_check: Those of them that read the store.
    open_store: Opens and validates the data directory.

A node starts in two stages. Its ops, gRPC and peer listeners start first, on a ``NodeCore``. Once the node has joined a
cluster, it builds ``NodeServices`` on that core. Neither class opens a socket or starts a thread itself.

May depend on every package except ``cli``.
"""
