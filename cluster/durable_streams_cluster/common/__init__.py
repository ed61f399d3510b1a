"""Basic types that every server package may use.

- ``ids``: typed identifiers, such as ``NodeId``, ``Term`` and ``Index``.
- ``errors``: the exception hierarchy.
- ``limits``: resource limits, and the memory, disk and file descriptor budgets.
- ``clock``: injectable monotonic and wall clocks.
- ``write_once``: a write-once holder for a dependency that is created after its consumers.
- ``work_queue``: a concurrency limit that is fair to small jobs.
- ``path_cache``: a bounded cache of values that are computed from a path.
- ``asgi``: the types of the ASGI interface.
- ``text``: truncation of client-supplied text for errors and logs.
- ``version``: the server's version.

This is the bottom layer: it imports only the standard library.
"""
