"""The transports that connect the SDK to a cluster.

- ``base``: the ``Transport`` interface, which ``grpc`` and ``http`` implement.
- ``clock``: the event loop's time, for timeouts and deadlines.
- ``deployment``: the pinning of a client to the first deployment that answers it.
- ``flush_timer``: the timer that lets a client's lingering producers flush together.
- ``live_read``: live reads that continue when the wait for a page is cancelled.
- ``retry_loop``: the loop that retries a unary request.
- ``retry_warning``: the warning about a reader that keeps retrying.
- ``send_window``: the limit on partial batches in flight, which a client's producers share per shard.
- ``session``: the transport and default timeout that a client shares with its handles.
- ``tls``: TLS settings.

Depends on ``_internal``, ``errors``, ``types`` and the generated protobuf code.
"""
