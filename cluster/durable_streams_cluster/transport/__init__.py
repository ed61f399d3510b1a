"""Node-to-node networking over TCP.

Modules:
    interface: The protocols that the driver and the membership manager depend on.
    peers: The implementation, which manages the connections to all members.
    dialer, listener: Outbound and inbound connections.
    connection: Framing, liveness detection and dialing.
    failures: Descriptions of failing connections, for logs and readiness checks.
    handshake: Identity checks when a connection opens.
    send_queue: The bounded send queue of each connection.
    transfers: Tracking of slow transfers on slow networks.
    codec: Encoding of replica messages.
    rpc_client, rpc_codec: One-shot RPCs for bootstrap, membership changes and status.
    broadcast: Best-effort messages that bypass the Raft log.

May depend on ``replica`` and lower layers, but not on ``driver``.
"""
