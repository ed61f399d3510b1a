"""Basic types that every server package may use.

- ``ids``: typed identifiers, such as ``NodeId``, ``Term`` and ``Index``.
- ``errors``: the exception hierarchy.
- ``formats``: the rules for encoded values, and the additions of each feature level.
- ``limits``: resource limits, and the memory, disk and file descriptor budgets.
- ``clock``: injectable monotonic and wall clocks.
- ``write_once``: a write-once holder for a dependency that is created after its consumers.
- ``fairness``: the current principal, and limits of which each principal gets a share.
- ``work_queue``: a concurrency limit that is fair to principals and to small jobs.
- ``single_flight``: work that concurrent callers share, and that stops when the last one leaves.
- ``threads``: computation and blocking calls outside the event loop.
- ``dns``: host name resolution with a deadline.
- ``path_cache``: a bounded cache of values that are computed from a path.
- ``asgi``: the types of the ASGI interface.
- ``text``: truncation of client-supplied text for errors and logs.
- ``version``: the server's version.

This is the bottom layer: it imports only the standard library and msgspec.
"""
