"""Persistence of the Raft log and the streams in one key-value store, so that one sync covers both.

Key-value store:
    ``kv``: the interface. ``memory`` and ``rocksdb`` implement it.
    ``keys``, ``codecs``: the key schema and the encoding of values.

Replicated state:
    ``raft_log``: log entries and hard state (a ``raft.LogReader``).
    ``stream_store``: stages the state machine's writes (a ``streams.view.StreamView``).
    ``stream_reader``: cached reads of committed streams.
    ``snapshot``: snapshot export, and removal of the state that a snapshot replaced.
    ``split``: derives the state of a new shard from that of its parent.

Bucket:
    ``bucket``: the interface, and the encryption of blocks. ``object_store`` implements the interface.

Data directory:
    ``data_dir``: layout, lock and format version.
    ``identity``: the directory's instance ID and cluster.
    ``ballast``: free space, and the file that reserves some of it.
    ``quarantine``: marks a corrupt store and moves it aside.
    ``io_errors``: operator-facing messages for disk errors.

This package makes no protocol or replication decisions. It may import ``common``, ``raft`` and ``streams``.
"""
