"""The deterministic state machine of the Durable Streams protocol. It performs no I/O and reads no clock.

``state_machine.apply(view, command, stamp)`` returns an outcome, the writes to store and the changed paths.
``append.apply_appends`` does the same for consecutive appends to one stream. The caller must:

* apply commands in log order, with the ``Stamp`` that the leader assigned to their entry;
* pass a ``StreamView`` that shows the writes of all earlier commands, including uncommitted ones in the same batch;
* store the writes atomically with the applied index.

Modules:
    ``commands``, ``outcomes``: inputs and results. Start here.
    ``view``, ``writes``: the read interfaces and the write operations of the store.
    ``records``, ``group_state``: the stored appends, and the state of the whole group.
    ``state_machine``, ``append``, ``repeated_create``: command application.
    ``metadata``, ``user_metadata``, ``offsets``, ``generations``: per-stream state and offsets.
    ``producers``, ``leases``, ``forks``, ``expiry``, ``retention``, ``compaction``, ``usage``: rules by topic.
    ``wake_events``: the appends that the server makes for subscriptions.
    ``packing``, ``blocks``: the replacement of old records with compressed blocks, and their format.
    ``offloading``, ``objects``: the move of old data to the bucket, and the description of what is there.
    ``ownership``, ``write_mode``: the slots that this group serves as a shard, and whether it accepts writes.
    ``intents``, ``pins``, ``backup_holds``: forks across shards, and their pause during a backup.
    ``recovery``: the state after a restore or an unsafe recovery, and the repair of pins.
    ``read``, ``seek``, ``json_mode``: also used by reads, which do not go through the log.

This package may import only ``common`` and ``durable_streams_proto.slots``.
"""
