"""Sockets and TLS, shared by the HTTP, gRPC and peer listeners.

Modules:
    listener: Listening sockets and the accept loop.
    unauthenticated: The budget of connections that have not presented credentials.
    tls: The TLS files of a listener, checked at startup and reloaded when they change.
    tls_contexts: The TLS contexts of a set of PEM files.
    certificates: Rules for the names, the usage, the key type and the dates of a certificate.
    pki: A private certificate authority for clusters that have none.

May depend on ``config`` and lower layers.
"""
