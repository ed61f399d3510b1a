"""Sockets and TLS, shared by the HTTP, gRPC and peer listeners.

Modules:
    event_loop: The event loop of a server process.
    listener: Listening sockets and the accept loop.
    unauthenticated: The budget of connections that have not presented credentials.
    tls: TLS contexts from PEM files, reloaded when the files change.
    pki: A private certificate authority for clusters that have none.

May depend on ``config`` and lower layers.
"""
