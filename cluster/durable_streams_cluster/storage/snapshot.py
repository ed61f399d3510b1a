"""Snapshot export, and garbage collection of the state that snapshots leave behind.

A snapshot is the replicated state as key-value pairs. The receiver stores it under a new install epoch, next to its
current state, and switches epochs when the snapshot is complete. ``Sweep`` then deletes the keys of other epochs: the
replaced state, and any snapshot that was only partly received.
"""

from struct import Struct
from zlib import crc32

from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.kv import Family, KvView, WriteBatch
from durable_streams_cluster.storage.stream_store import drop_stream

Pair = tuple[bytes, bytes]
"""Key and value, in family DATA."""

_SIZES = Struct(">II")


class Export:
    """The state as of now, in slices. It keeps what is deleted meanwhile on disk: drop it when done."""

    def __init__(self, kv: KvView, epoch: int) -> None:
        """``epoch``: under which the state is stored here."""
        self._epoch = epoch
        self._pairs = kv.scan(Family.DATA, b"", b"\xff")
        self._ahead = next(self._pairs, None)

    @property
    def done(self) -> bool:
        """Whether everything was given out."""
        return self._ahead is None

    def slice(self, max_bytes: int, max_pairs: int) -> tuple[Pair, ...]:
        """The next pairs: up to so many are looked at, and up to so many bytes given out, or one pair that is larger.

        None, if all that were looked at are of another epoch, which a sweep is about to remove.
        """
        taken: list[Pair] = []
        size = 0
        for _ in range(max_pairs):
            if self._ahead is None:
                break
            if _belongs(self._ahead[0], self._epoch):
                size += len(self._ahead[0]) + len(self._ahead[1])
                if taken and size > max_bytes:
                    break
                taken.append(self._ahead)
            self._ahead = next(self._pairs, None)
        return tuple(taken)


def _belongs(key: bytes, epoch: int) -> bool:
    if is_of_group(key):
        return key != keys.INSTALLS
    return keys.epoch_of(key) == epoch


def is_of_group(key: bytes) -> bool:
    """Whether a key is the group's own (applied state, sessions, install epochs): it has no install epoch."""
    return keys.epoch_of(key) is None


def pairs_crc(pairs: tuple[Pair, ...]) -> int:
    """CRC-32 over the lengths and bytes of all."""
    crc = 0
    for key, value in pairs:
        crc = crc32(value, crc32(key, crc32(_SIZES.pack(len(key), len(value)), crc)))
    return crc


class Sweep:
    """One walk over the state, in slices. What is written under other epochs while it walks, another walk finds."""

    def __init__(self, kv: KvView) -> None:
        self._kv = kv
        self._at = b""

    def slice(self, batch: WriteBatch, keep: frozenset[int], max_keys: int) -> bool:
        """Look at up to ``max_keys`` keys, and delete those under an epoch that is not one of ``keep``.

        Returns:
            Whether this was the last slice.
        """
        looked = 0
        while looked < max_keys:
            for key, value in self._kv.scan(Family.DATA, self._at, b"\xff"):
                looked += 1
                self._at = key + b"\0"
                if self._look(batch, keep, key, value) or looked >= max_keys:
                    break
            else:
                return True
        return False

    def _look(self, batch: WriteBatch, keep: frozenset[int], key: bytes, value: bytes) -> bool:
        """Delete what is there, if it is to go; whether the walk goes on somewhere further behind."""
        epoch = keys.epoch_of(key)
        if epoch is None:
            return False
        if epoch in keep:
            if key[:1] != b"S":
                return False
            self._at = keys.slot_end(key)
            return True
        ref = keys.meta_ref(key)
        if ref is None:
            batch.delete(Family.DATA, key)
            return False
        drop_stream(self._kv, batch, epoch, ref, codecs.decode_meta(value))
        self._at = keys.stream_range(ref.slot, epoch, ref.id)[1]
        return True
