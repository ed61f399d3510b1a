"""The client-facing gRPC API.

The listener starts before the node has joined a cluster. Until then, RPCs that need the cluster fail with UNAVAILABLE.

Modules:
    server: The listener: binding, TLS credentials and channel options.
    auth: Per-call authentication.
    relay: Per-connection budgets, enforced in front of gRPC when authentication is enabled.
    limits: Per-call memory and time limits.
    sender: Memory accounting and timeouts for responses that are being sent.
    fields: Size limits for every request message and field.
    runner: Error mapping and metrics around each call.
    streams_servicer, handlers: The ``Streams`` service. Its streaming RPCs are in write, follow, watch_prefix and link.
    write_order: The order of a ``Write`` call's requests while some wait for another shard.
    link_guard: Validation of the requests on a gateway's link.
    control_link, control_admin: The allowlist and the limits of a gateway's calls, and its admin operations.
    admin_servicer: The ``Admin`` service.
    extensions: Services contributed by features.
    health: The standard health service.
    codec, errors: Conversion between protobuf and commands, outcomes and errors.

May depend on ``admin`` and lower layers, but not on ``gateway``, ``features`` or ``server``.
"""
