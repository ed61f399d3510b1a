"""The local replica as a deterministic, sans-I/O state machine: input in, ``Effects`` out.

Methods such as ``Replica.propose`` and ``Replica.deliver`` only queue input. ``Replica.step`` processes all of it at
once, so that everything since the previous step shares one batch and one fsync. The caller (``driver.ReadyLoop`` or a
test) must then, in this order:

1. Write ``effects.batch`` without an fsync, and call ``Replica.on_written``. Readers now see the step's results.
2. If ``must_sync`` is set, start an fsync, and call ``Replica.on_durable(effects.ready_seq)`` when it ends. The next
   step releases the messages that waited for it.
3. Resolve ``completions`` and notify the readers of ``changed_paths``. These results are already durable on a quorum.

If the store rejects the batch (a write stall), the caller must retry the same effects before any other step.

Modules:
    replica, effects, policy, identity: The state machine, its output, its per-step decisions and its parameters.
    proposals, proposer, forwarding, sessions: The write path, with group commit, ordering and deduplication.
    read_barrier: Linearizable reads (read index).
    apply, notifier, cluster_time, feature_level: Applying committed entries.
    messages, durability_gate, follower_admission: Peer messages, and when they may be sent or accepted.
    snapshots, snapshot_transfer, log_compaction: Snapshots for lagging followers, and log compaction.
    state_hash, consistency_check: Divergence detection.
    bootstrap, conf_change, unsafe_recovery: Cluster bootstrap, membership changes and recovery from quorum loss.

This package may depend on ``common``, ``raft``, ``streams`` and ``storage``. It must not read a clock, draw a random
number, await, or write to the store.
"""
