"""The local replica as a deterministic, sans-I/O state machine: input in, ``Effects`` out.

Methods such as ``Replica.propose`` and ``Replica.deliver`` only queue input. ``Replica.step`` processes all of it at
once, so that everything since the previous step shares one batch and one sync. The caller (``driver.ReadyLoop`` or a
test) must then, in this order:

1. Write ``effects.batch`` without syncing, and call ``written``. Readers now see the step's results.
2. If ``must_sync``, start a sync, and call ``durable(effects.ticket)`` when it ends. The next step releases whatever
   waited for it.
3. Resolve ``completions`` and deliver ``wakes``. What they report is already durable on a quorum.

If the store rejects the batch (a write stall), the caller must retry the same effects before any other step.

Modules:
    replica, effects, policy, identity: The machine, its output, its per-step decisions and its parameters.
    proposals, proposer, forwarding, sessions: Writes on their way into the log, exactly once and in order.
    read_barrier: Linearizable reads.
    apply, notifier, cluster_time, feature_level: Applying committed entries.
    messages, durability_gate, follower_admission: Peer messages, and when they may be sent or accepted.
    snapshots, snapshot_transfer, log_compaction: Catching up without the log, and truncating it.
    state_hash, consistency_check: Divergence detection.
    bootstrap, conf_change, unsafe_recovery: Forming, changing and force-recovering the membership.

May depend on ``common``, ``raft``, ``streams`` and ``storage``. It must not read a clock, draw a random number, await,
or write to the store.
"""
