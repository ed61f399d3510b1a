"""Snapshot export, and garbage collection of the state that snapshots leave behind.

A snapshot is the replicated state as key-value pairs. The receiver stores it under a new install epoch, next to its
current state, and switches epochs when the snapshot is complete. ``SnapshotEpochGc`` then deletes the keys of other
epochs: the replaced state, and any snapshot that was only partly received.
"""

from struct import Struct
from zlib import crc32

from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.kv import ColumnFamily, KvView, WriteBatch
from durable_streams_cluster.storage.stream_store import drop_stream

Pair = tuple[bytes, bytes]
"""A key and its value in the DATA column family."""

_SIZES = Struct(">II")


class SnapshotExport:
    """A point-in-time export of the state, read in chunks. It pins deleted data on disk, so release it when done."""

    def __init__(self, kv: KvView, epoch: int) -> None:
        """Start an export of the state that is stored under install epoch ``epoch``."""
        self._epoch = epoch
        self._pairs = kv.scan(ColumnFamily.DATA, b"", b"\xff")
        self._next_pair = next(self._pairs, None)

    @property
    def is_done(self) -> bool:
        """Whether all pairs have been read."""
        return self._next_pair is None

    def next_chunk(self, max_bytes: int, max_pairs: int) -> tuple[Pair, ...]:
        """Return the next chunk, scanning at most ``max_pairs`` pairs.

        The chunk holds at most ``max_bytes``, unless a single pair is larger. It is empty if all scanned pairs belong
        to other epochs that await garbage collection.
        """
        chunk: list[Pair] = []
        size = 0
        for _ in range(max_pairs):
            if self._next_pair is None:
                break
            if _is_exported(self._next_pair[0], self._epoch):
                size += len(self._next_pair[0]) + len(self._next_pair[1])
                if chunk and size > max_bytes:
                    break
                chunk.append(self._next_pair)
            self._next_pair = next(self._pairs, None)
        return tuple(chunk)


def _is_exported(key: bytes, epoch: int) -> bool:
    if is_group_key(key):
        return key != keys.INSTALL_EPOCHS
    return keys.epoch_of(key) == epoch


def is_group_key(key: bytes) -> bool:
    """Return whether a key holds group-level state (such as applied state or sessions) and has no install epoch."""
    return keys.epoch_of(key) is None


def pairs_crc(pairs: tuple[Pair, ...]) -> int:
    """Return the CRC-32 over the lengths and contents of all pairs."""
    crc = 0
    for key, value in pairs:
        crc = crc32(value, crc32(key, crc32(_SIZES.pack(len(key), len(value)), crc)))
    return crc


class SnapshotEpochGc:
    """One incremental garbage collection pass. Keys written to stale epochs during the pass need another pass."""

    def __init__(self, kv: KvView) -> None:
        self._kv = kv
        self._cursor = b""

    def step(self, batch: WriteBatch, live_epochs: frozenset[int], max_keys: int) -> bool:
        """Scan up to ``max_keys`` keys, and add deletions to ``batch`` for those whose epoch is not in ``live_epochs``.

        Returns:
            Whether the pass is complete.
        """
        scanned = 0
        while scanned < max_keys:
            for key, value in self._kv.scan(ColumnFamily.DATA, self._cursor, b"\xff"):
                scanned += 1
                self._cursor = key + b"\0"
                if self._visit(batch, live_epochs, key, value) or scanned >= max_keys:
                    break
            else:
                return True
        return False

    def _visit(self, batch: WriteBatch, live_epochs: frozenset[int], key: bytes, value: bytes) -> bool:
        """Delete the key or its stream if its epoch is stale. Return whether the cursor skipped ahead."""
        epoch = keys.epoch_of(key)
        if epoch is None:
            return False
        if epoch in live_epochs:
            if key[:1] != b"S":
                return False
            self._cursor = keys.slot_end(key)
            return True
        ref = keys.meta_ref(key)
        if ref is None:
            batch.delete(ColumnFamily.DATA, key)
            return False
        drop_stream(self._kv, batch, epoch, ref, codecs.decode_meta(value))
        self._cursor = keys.stream_range(ref.slot, epoch, ref.id)[1]
        return True
