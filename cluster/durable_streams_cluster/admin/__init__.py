"""Operator functions.

Modules:
    service: The implementation of the Admin API.
    status: Node and cluster status.
    shards: Status and membership changes for any shard, from any node.
    usage: The storage usage of each owner, summed over all shards.
    traffic: Samples of the traffic counters, which are part of the status.
    checkpoint: Streams a store checkpoint for a backup.
    holds: Forwards the holds of a backup to the shards.
    write_mode: Makes all shards read-only, sealed or writable.
    erasure: Removes deleted data from the files, periodically and on request.
    restore: Builds a data directory from a backup.
    staging: Creates and discards the staging directory of a restore.
    objects: Finds intact copies of objects, for a restore and for the repair of a bucket.
    split: Creates the store of a new shard from the checkpoint of its parent.
    offline: Inspects and recovers the data directories of stopped nodes.

May depend on ``service``, ``membership`` and lower layers, but not on the HTTP or gRPC layers.
"""
