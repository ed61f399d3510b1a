"""The stream service of a node: ``api.interface.StreamService`` implemented on the local replica.

- ``local``: the service. Reads use the committed state, and writes are proposed to the Raft group.
- ``expiry``: TTLs and expiry dates, which only the leader evaluates.
- ``forks``: resolution of fork points that lie inside an append.
- ``quotas``: per-owner limits on streams and bytes.
- ``page_cache``: a cache of pages that many readers request.
- ``retention``: trimming by size and age.
- ``prefix_rewriter``: replacement of a stream's oldest records with compacted ones, for features that compact streams.
- ``scan``: incremental scans over many streams, or over one large stream.
- ``background``: the runner of periodic and long-running tasks.

This package may import ``driver`` and lower layers. It reaches Raft only through ``GroupHandle``. It knows
neither HTTP nor gRPC, and features extend it only through injected append validators and tasks.
"""
