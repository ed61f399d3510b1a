"""The stream service of a node: ``api.interface.StreamService`` implemented on the local replica.

- ``local``: the service. Reads use the committed state, and writes are proposed to the Raft group.
- ``write_path``: the stages that a write passes before it is proposed, in order.
- ``leader_hooks``: the decisions that only the leader makes, such as the prefix policy of a new stream.
- ``expiry``: TTLs and Expires-At times, which only the leader evaluates.
- ``leases``: the expiry of writer leases, which also only the leader evaluates.
- ``forks``: the search for the byte position at which a fork (a stream that branches off another) leaves its source.
- ``fork_protocol``, ``fork_intents``, ``pins``, ``unpin_outbox``: forks whose source is on another shard.
- ``backup_holds``: the pause of those forks while a backup takes its checkpoints.
- ``reconciliation``: the repair of pins after the unsafe recovery of a shard.
- ``quotas``: the lookup and early check of per-owner limits, which the state machine enforces.
- ``remote_usage``: the exchange of per-owner usage with the other shards.
- ``deferred_writes``: writes that wait for a quota check or for validation, in arrival order.
- ``watches``: the delivery of applied appends to live readers.
- ``page_cache``: a cache of pages. A page holds the records that one read returns.
- ``seeker``: the search for the start of a read by message count or by time.
- ``inherited``: reads and searches of the data that a fork inherits from streams on other shards.
- ``segment_server``: the other side of those queries, on the shard that stores the data.
- ``prefixes``: measurement and deletion of the streams under a prefix, on top of any stream service.
- ``retention``: trimming by size and age.
- ``packer``: the selection and pacing of the packing of old records into blocks.
- ``cold_reader``: downloads of the blocks that reads need from the bucket.
- ``prefix_rewriter``: replacement of a stream's oldest records with compacted ones, for features that compact streams.
- ``compaction_queue``: the scheduling of those compactions.
- ``compaction_rule``: the selection of the streams that state compaction applies to.
- ``scan``: incremental scans over many streams, or over one large stream.
- ``background``: the runner of periodic and long-running tasks.

This package may import ``driver`` and lower layers. It reaches Raft only through ``GroupHandle``, and it does not
depend on HTTP or gRPC. Server features extend the service only by passing in append validators and background tasks.
"""
