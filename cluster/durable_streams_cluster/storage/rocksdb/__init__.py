"""The durable implementation of ``storage.kv.Kv``, on RocksDB.

A synced write is never lost silently: the store either recovers it or refuses to open.

Modules:
    ``store``: ``RocksKv``, which performs every write, sync and WAL switch.
    ``reader``: reads, and the latch that rejects all calls after a failure.
    ``read_only``: offline access to the store of a stopped node.
    ``open``: RocksDB options, and crash recovery.
    ``wal_recovery``: batch sequence numbers and WAL checks that detect lost writes.
    ``corruption``: identifies the corrupt file.
    ``disk_guard``: pauses compactions when disk space is low.
    ``lsm_levels``: level sizing and flush pacing.
    ``blobs``: blob files for large values, and their garbage collection.
    ``reclaim``: selects deleted key ranges to compact.
    ``erasure``: removes all deleted data from the files.

Only this package imports ``rocksdict``. It may import ``common`` and the rest of ``storage``.
"""
