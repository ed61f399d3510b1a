"""Detection of lost writes at startup, using batch sequence numbers in the store and in a separate file.

RocksDB alone cannot verify that all synced data is present:

- It does not report a missing WAL file.
- The recovery mode that rejects corruption in the middle of a WAL also rejects a zero page in the unsynced tail, which
  is a normal result of a power loss.
- It accepts a MANIFEST that is truncated, or has a flipped bit in the length of its last record, as a shorter one. The
  newest SST file of a column family is then forgotten after its WAL was deleted, so that column family silently loses
  data (observed in tests). To detect this, each column family stores the sequence number of the last batch.
"""

import errno
import os
import re
import struct
import zlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, Self

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.storage import io_errors
from durable_streams_cluster.storage.data_dir import named, write_file

SEQ_WINDOW: Final = 64
"""Every batch adds the key of its own sequence number and deletes the key from this many batches earlier."""

_MAGIC: Final = b"dturn\x00\x00\x01"
_RECORD: Final = struct.Struct(">8sQI")
_SLOT: Final = 4096
"""The slot size in bytes. Each record is in its own page, so a torn write can corrupt only one of them."""
_NOTE: Final = 2 * _SLOT
"""The offset of the third record, which is never synced explicitly."""

_CURRENT: Final = re.compile(rb"MANIFEST-[0-9]{6,}\n")

BLOCK: Final = 32 * 1024
"""The block size of a WAL or MANIFEST, in bytes."""
HEADER: Final = 7
"""The size of a record header in a WAL or MANIFEST, in bytes."""
_RECYCLABLE_TYPES: Final = frozenset({5, 6, 7, 8, 11, 131})
"""Record types that occur only in recycled log files. This store does not recycle log files."""
_FIRST: Final = 2
_MIDDLE: Final = 3
_GO_ON: Final = frozenset({3, 4})
"""The record types that continue a record from an earlier block (kMiddleType and kLastType)."""

NEXT_STEP: Final = f"Nothing was changed. {io_errors.NEXT_STEP}"

FAMILY_TURN: Final = b"\xff\xffturn"
"""The key under which each column family stores the last batch sequence number. It sorts after all other keys."""

FIRST_TURNS: Final = range(1 - SEQ_WINDOW, 1)
"""Sequence numbers whose keys a new store starts with, so that the first batches also have a key to delete."""


def turn_key(turn: int) -> bytes:
    """Return the key that records that the batch with sequence number ``turn`` was written."""
    return (turn + SEQ_WINDOW).to_bytes(8, "big")


def check_turns(keys: Sequence[bytes], manifest: Path, logs: Sequence[str] = ()) -> int:
    """Verify that the sequence keys have no gap, and return the sequence number of the last batch.

    An intact store holds exactly the keys of its last ``SEQ_WINDOW`` batches. A store that lost batches i to j still
    holds key i-64, because batch i would have deleted it. A gap of any length therefore stays detectable. A ring of 64
    slots would hide the gap once 64 more batches had overwritten every slot, and a single counter would never reveal
    it.

    Args:
        keys: The sequence keys in the store, in order.
        manifest: The current MANIFEST, for the error message.
        logs: The names of the WAL files, for the error message.

    Raises:
        CorruptData: A batch before the last one is missing.
    """
    found = [int.from_bytes(key, "big") - SEQ_WINDOW for key in keys]
    newest = found[-1] if found else 0
    if found == list(range(newest - SEQ_WINDOW + 1, newest + 1)):
        return newest
    present = set(found)
    lost = next((turn for turn in range(newest - 1, -SEQ_WINDOW, -1) if turn not in present), newest)
    raise CorruptData(
        f"{manifest.parent} has a gap in its writes (batch {lost} is missing, but batch {newest} is present): "
        f"a WAL file (found: {', '.join(logs) or 'none'}) or the end of {manifest.name} is missing. {NEXT_STEP}"
    )


def check_families(turns: Mapping[str, bytes | None], newest: int, manifest: Path) -> None:
    """Verify that every column family contains the last batch.

    Args:
        turns: The value of ``FAMILY_TURN`` in each column family. It is None before the store's first write.
        newest: The sequence number of the last batch, from ``check_turns``.
        manifest: The current MANIFEST, which assigns SST files to column families.

    Raises:
        CorruptData: A column family ends at a different batch than the store.
    """
    if newest == 0 and all(turn is None for turn in turns.values()):
        return
    for family, turn in turns.items():
        found = -1 if turn is None else int.from_bytes(turn, "big")
        if found != newest:
            raise CorruptData(
                f"{manifest} is corrupt or truncated: the store ends at batch {newest}, but column family {family} "
                f"ends at batch {found}, so some SST files are not listed. {NEXT_STEP}"
            )


def read_current(path: Path) -> Path:
    """Return the path of the MANIFEST that the CURRENT file in ``path`` points to.

    Raises:
        CorruptData: CURRENT has invalid content, or the MANIFEST does not exist.
        OSError: CURRENT cannot be read.
    """
    current = path / "CURRENT"
    content = current.read_bytes()
    if not _CURRENT.fullmatch(content):
        raise CorruptData(f"{current} is corrupt: unexpected content {content[:64]!r}. {NEXT_STEP}")
    manifest = path / content.decode().strip()
    if not manifest.is_file():
        raise CorruptData(f"{current} points to {manifest.name}, which does not exist. {NEXT_STEP}")
    return manifest


def find_pitfall(path: Path) -> int | None:
    """Return the offset in a WAL or MANIFEST at which RocksDB would hang or silently skip records, or None.

    RocksDB hangs on a record type that occurs only in recycled files. Its reader treats the record as bad but does not
    advance, and rereads it forever while holding the GIL. This happens in every recovery mode (RocksDB 10.4.2;
    facebook/rocksdb#13333). One flipped bit or a full disk can produce such a type. This function therefore walks the
    headers like RocksDB's reader. That reader also skips data after a checksum failure, so it sees a subset of the
    headers visited here.

    RocksDB treats a header of zeros as the end of a block. If a later block starts with a record, it continues there. A
    hole that a power loss left in unsynced bytes would then look like a gap in the middle of the writes.

    Raises:
        OSError: The file cannot be read.
    """
    with path.open("rb") as file:
        start = 0
        hole: int | None = None
        while block := file.read(BLOCK):
            at, last = 0, len(block) - HEADER
            while at <= last:
                kind = block[at + 6]
                length = block[at + 4] | block[at + 5] << 8
                if kind == length == 0:
                    hole = start + at if hole is None else hole
                    break
                if hole is not None:
                    return hole
                if kind in _RECYCLABLE_TYPES:
                    return start + at
                at += HEADER + length
            start += len(block)
    return None


def find_damage(path: Path) -> int | None:
    """Return the offset of the first corrupt record in a MANIFEST, or None. A torn final header is not corruption.

    This is slow (0.1 µs per byte), so call it only for a file that RocksDB has rejected.

    Raises:
        OSError: The file cannot be read.
    """
    with path.open("rb") as file:
        start = 0
        begun: int | None = None
        """The start offset of the fragmented record that continues in this block."""
        while block := file.read(BLOCK):
            at, last = 0, len(block) - HEADER
            while at <= last:
                kind = block[at + 6]
                length = block[at + 4] | block[at + 5] << 8
                if kind == length == 0 and begun is None:
                    break
                end = at + HEADER + length
                goes_on = kind in _GO_ON
                if goes_on == (begun is None) or end > len(block) or not _is_sound(block[at:end]):
                    return start + at if begun is None else begun
                if kind == _FIRST:
                    begun = start + at
                elif kind != _MIDDLE:
                    begun = None
                at = end
            start += len(block)
    return None


def _is_sound(record: bytes) -> bool:
    """Return whether a record's checksum is valid: the CRC-32C of its type and payload, masked as in LevelDB."""
    crc = 0xFFFFFFFF
    for byte in record[6:]:
        crc = _CRC32C[(crc ^ byte) & 0xFF] ^ crc >> 8
    crc ^= 0xFFFFFFFF
    masked = ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF
    return masked == int.from_bytes(record[:4], "little")


def _crc32c_of(byte: int) -> int:
    for _ in range(8):
        byte = byte >> 1 ^ (0x82F63B78 if byte & 1 else 0)
    return byte


_CRC32C: Final = tuple(map(_crc32c_of, range(256)))


class DurableTurn:
    """The ``synced-batch`` file, which holds the sequence number of a synced batch that recovery must find.

    Two records are overwritten alternately and fsynced, at most once per second. A third record, the hint, is written
    after every WAL sync but is not fsynced. A power loss can lose or tear the hint, in which case the other two records
    apply. After a process crash the hint is exact, so corruption of the most recently synced bytes is not mistaken for
    an unsynced tail.
    """

    def __init__(self, path: Path, handle: int, turn: int, slot: int, noted: int) -> None:
        self._path = path
        self._handle: int | None = handle
        self._slot = slot
        self.turn = turn
        """The highest sequence number that is durably stored in this file."""
        self.expected = max(turn, noted)
        """The sequence number that the store must have reached when it is opened."""

    @classmethod
    def open(cls, path: Path, database: Path) -> Self:
        """Open the file. Create it with sequence number 0 if neither it nor ``database`` exists.

        The file is always created before the database.

        Raises:
            CorruptData: The file is missing although the database exists, or it has no valid record.
            OSError: The file cannot be created or read.
        """
        if not path.exists():
            if database.exists():
                raise CorruptData(f"{path} is missing although {database} exists. {NEXT_STEP}")
            first = _pack(0)
            write_file(path, first.ljust(_SLOT, b"\0") + first.ljust(_SLOT, b"\0"))
        content = path.read_bytes()
        found = [(turn, slot) for slot in (0, 1) if (turn := _unpack(content, slot * _SLOT)) is not None]
        if not found:
            raise CorruptData(f"{path} is corrupt: both of its records are invalid. {NEXT_STEP}")
        turn, slot = max(found)
        noted = _unpack(content, _NOTE) or 0
        return cls(path, os.open(path, os.O_RDWR | os.O_CLOEXEC), turn, slot, noted)

    def record(self, turn: int) -> None:
        """Write ``turn`` and block until it is fsynced.

        Raises:
            OSError: The write failed. The error is fatal, because the state on disk is unknown.
        """
        assert self._handle is not None, "file is closed"
        # Overwrite the older record, so that the newer one stays intact if this write is torn.
        slot = 1 - self._slot
        self._write(turn, slot * _SLOT)
        with named(self._path):
            os.fdatasync(self._handle)
        self._slot = slot
        self.turn = turn

    def note(self, turn: int) -> None:
        """Write ``turn`` as the hint, with one system call. The hint survives a process crash but not a power loss.

        Raises:
            OSError: The write failed. The error is fatal.
        """
        self._write(turn, _NOTE)

    def _write(self, turn: int, at: int) -> None:
        assert self._handle is not None, "file is closed"
        record = _pack(turn)
        with named(self._path):
            if os.pwrite(self._handle, record, at) != len(record):
                raise OSError(errno.EIO, "short write")

    def close(self) -> None:
        """Close the file. This method is idempotent."""
        if self._handle is not None:
            os.close(self._handle)
            self._handle = None


def _pack(turn: int) -> bytes:
    return _RECORD.pack(_MAGIC, turn, zlib.crc32(_MAGIC + turn.to_bytes(8, "big")))


def _unpack(content: bytes, at: int) -> int | None:
    record = content[at : at + _RECORD.size]
    if len(record) != _RECORD.size:
        return None
    turn: int = _RECORD.unpack(record)[1]
    return turn if record == _pack(turn) else None
