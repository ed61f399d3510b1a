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
from durable_streams_cluster.storage.data_dir import annotate_errors, write_file_atomic
from durable_streams_common.fsync import full_fsync

SEQ_WINDOW: Final = 64
"""Every batch adds the key of its own sequence number and deletes the key from this many batches earlier."""

_MAGIC: Final = b"dsync\x00\x00\x01"
_RECORD: Final = struct.Struct(">8sQI")
_SLOT_BYTES: Final = 4096
"""The slot size in bytes. Each record is in its own page, so a torn write can corrupt only one of them."""
_HINT_OFFSET: Final = 2 * _SLOT_BYTES
"""The offset of the third record, which is never synced explicitly."""

_CURRENT_PATTERN: Final = re.compile(rb"MANIFEST-[0-9]{6,}\n")

BLOCK_BYTES: Final = 32 * 1024
"""The block size of a WAL or MANIFEST, in bytes."""
HEADER_BYTES: Final = 7
"""The size of a record header in a WAL or MANIFEST, in bytes."""
_RECYCLABLE_TYPES: Final = frozenset({5, 6, 7, 8, 11, 131})
"""Record types that occur only in recycled log files. This store does not recycle log files."""
_FIRST_TYPE: Final = 2
_MIDDLE_TYPE: Final = 3
_CONTINUATION_TYPES: Final = frozenset({3, 4})
"""The record types that continue a record from an earlier block (kMiddleType and kLastType)."""

RECOVERY_ADVICE: Final = f"Nothing was changed. {io_errors.CORRUPTION_ADVICE}"

FAMILY_SEQ_KEY: Final = b"\xff\xffseq"
"""The key under which each column family stores the last batch sequence number. It sorts after all other keys."""

INITIAL_SEQS: Final = range(1 - SEQ_WINDOW, 1)
"""Sequence numbers whose keys a new store starts with, so that the first batches also have a key to delete."""


def seq_key(seq: int) -> bytes:
    """Return the key that records that the batch with sequence number ``seq`` was written."""
    return (seq + SEQ_WINDOW).to_bytes(8, "big")


def check_seq_keys(keys: Sequence[bytes], manifest: Path, wal_names: Sequence[str] = ()) -> int:
    """Verify that the sequence keys have no gap, and return the sequence number of the last batch.

    An intact store holds exactly the keys of its last ``SEQ_WINDOW`` batches. A store that lost batches i to j still
    holds key i-64, because batch i would have deleted it. A gap of any length therefore stays detectable. A ring of 64
    slots would hide the gap once 64 more batches had overwritten every slot, and a single counter would never reveal
    it.

    Args:
        keys: The sequence keys in the store, in order.
        manifest: The current MANIFEST, for the error message.
        wal_names: The names of the WAL files, for the error message.

    Raises:
        CorruptData: A batch before the last one is missing.
    """
    seqs = [int.from_bytes(key, "big") - SEQ_WINDOW for key in keys]
    last_seq = seqs[-1] if seqs else 0
    if seqs == list(range(last_seq - SEQ_WINDOW + 1, last_seq + 1)):
        return last_seq
    present = set(seqs)
    lost = next((seq for seq in range(last_seq - 1, -SEQ_WINDOW, -1) if seq not in present), last_seq)
    raise CorruptData(
        f"{manifest.parent} has a gap in its writes (batch {lost} is missing, but batch {last_seq} is present): "
        f"a WAL file (found: {', '.join(wal_names) or 'none'}) or the end of {manifest.name} is missing. "
        f"{RECOVERY_ADVICE}"
    )


def check_families(family_seqs: Mapping[str, bytes | None], last_seq: int, manifest: Path) -> None:
    """Verify that every column family contains the last batch.

    Args:
        family_seqs: The value of ``FAMILY_SEQ_KEY`` in each column family. It is None before the store's first write.
        last_seq: The sequence number of the last batch, from ``check_seq_keys``.
        manifest: The current MANIFEST, which assigns SST files to column families.

    Raises:
        CorruptData: A column family ends at a different batch than the store.
    """
    if last_seq == 0 and all(value is None for value in family_seqs.values()):
        return
    for family, value in family_seqs.items():
        family_seq = -1 if value is None else int.from_bytes(value, "big")
        if family_seq != last_seq:
            raise CorruptData(
                f"{manifest} is corrupt or truncated: the store ends at batch {last_seq}, but column family {family} "
                f"ends at batch {family_seq}, so some SST files are not listed. {RECOVERY_ADVICE}"
            )


def read_current(path: Path) -> Path:
    """Return the path of the MANIFEST that the CURRENT file in ``path`` points to.

    Raises:
        CorruptData: CURRENT has invalid content, or the MANIFEST does not exist.
        OSError: CURRENT cannot be read.
    """
    current = path / "CURRENT"
    content = current.read_bytes()
    if not _CURRENT_PATTERN.fullmatch(content):
        raise CorruptData(f"{current} is corrupt: unexpected content {content[:64]!r}. {RECOVERY_ADVICE}")
    manifest = path / content.decode().strip()
    if not manifest.is_file():
        raise CorruptData(f"{current} points to {manifest.name}, which does not exist. {RECOVERY_ADVICE}")
    return manifest


def find_unsafe_record(path: Path) -> int | None:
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
        block_start = 0
        hole: int | None = None
        while block := file.read(BLOCK_BYTES):
            offset = 0
            last_offset = len(block) - HEADER_BYTES
            while offset <= last_offset:
                record_type = block[offset + 6]
                length = block[offset + 4] | block[offset + 5] << 8
                if record_type == length == 0:
                    hole = block_start + offset if hole is None else hole
                    break
                if hole is not None:
                    return hole
                if record_type in _RECYCLABLE_TYPES:
                    return block_start + offset
                offset += HEADER_BYTES + length
            block_start += len(block)
    return None


def find_corrupt_record(path: Path) -> int | None:
    """Return the offset of the first corrupt record in a MANIFEST, or None. A torn final header is not corruption.

    This is slow (0.1 µs per byte), so call it only for a file that RocksDB has rejected.

    Raises:
        OSError: The file cannot be read.
    """
    with path.open("rb") as file:
        block_start = 0
        fragment_start: int | None = None
        """The start offset of the fragmented record that continues in this block."""
        while block := file.read(BLOCK_BYTES):
            offset = 0
            last_offset = len(block) - HEADER_BYTES
            while offset <= last_offset:
                record_type = block[offset + 6]
                length = block[offset + 4] | block[offset + 5] << 8
                if record_type == length == 0 and fragment_start is None:
                    break
                end = offset + HEADER_BYTES + length
                is_continuation = record_type in _CONTINUATION_TYPES
                if (
                    is_continuation == (fragment_start is None)
                    or end > len(block)
                    or not _has_valid_checksum(block[offset:end])
                ):
                    return block_start + offset if fragment_start is None else fragment_start
                if record_type == _FIRST_TYPE:
                    fragment_start = block_start + offset
                elif record_type != _MIDDLE_TYPE:
                    fragment_start = None
                offset = end
            block_start += len(block)
    return None


def _has_valid_checksum(record: bytes) -> bool:
    """Return whether a record's checksum is valid: the CRC-32C of its type and payload, masked as in LevelDB."""
    crc = 0xFFFFFFFF
    for byte in record[6:]:
        crc = _CRC32C[(crc ^ byte) & 0xFF] ^ crc >> 8
    crc ^= 0xFFFFFFFF
    masked = ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF
    return masked == int.from_bytes(record[:4], "little")


def _crc32c_table_entry(byte: int) -> int:
    for _ in range(8):
        byte = byte >> 1 ^ (0x82F63B78 if byte & 1 else 0)
    return byte


_CRC32C: Final = tuple(map(_crc32c_table_entry, range(256)))


class SyncedBatchFile:
    """The ``synced-batch`` file, which holds the sequence number of a synced batch that recovery must find.

    Two records are overwritten alternately and fsynced, at most once per second. A third record, the hint, is written
    after every WAL sync but is not fsynced. A power loss can lose or tear the hint, in which case the other two records
    apply. After a process crash the hint is exact, so corruption of the most recently synced bytes is not mistaken for
    an unsynced tail.
    """

    def __init__(self, path: Path, fd: int, seq: int, slot: int, hint_seq: int) -> None:
        self._path = path
        self._fd: int | None = fd
        self._slot = slot
        self.persisted_seq = seq
        """The highest sequence number that is durably stored in this file."""
        self.expected_seq = max(seq, hint_seq)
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
                raise CorruptData(f"{path} is missing although {database} exists. {RECOVERY_ADVICE}")
            initial_record = _pack(0)
            write_file_atomic(path, initial_record.ljust(_SLOT_BYTES, b"\0") + initial_record.ljust(_SLOT_BYTES, b"\0"))
        content = path.read_bytes()
        valid_records = [(seq, slot) for slot in (0, 1) if (seq := _unpack(content, slot * _SLOT_BYTES)) is not None]
        if not valid_records:
            raise CorruptData(f"{path} is corrupt: both of its records are invalid. {RECOVERY_ADVICE}")
        seq, slot = max(valid_records)
        hint_seq = _unpack(content, _HINT_OFFSET) or 0
        return cls(path, os.open(path, os.O_RDWR | os.O_CLOEXEC), seq, slot, hint_seq)

    def persist(self, seq: int) -> None:
        """Write ``seq`` and block until it is fsynced.

        Raises:
            OSError: The write failed. The error is fatal, because the state on disk is unknown.
        """
        assert self._fd is not None, "file is closed"
        # Overwrite the older record, so that the newer one stays intact if this write is torn.
        slot = 1 - self._slot
        self._write(seq, slot * _SLOT_BYTES)
        with annotate_errors(self._path):
            full_fsync(self._fd, data_only=True)
        self._slot = slot
        self.persisted_seq = seq

    def write_hint(self, seq: int) -> None:
        """Write ``seq`` as the hint, with one system call. The hint survives a process crash but not a power loss.

        Raises:
            OSError: The write failed. The error is fatal.
        """
        self._write(seq, _HINT_OFFSET)

    def _write(self, seq: int, offset: int) -> None:
        assert self._fd is not None, "file is closed"
        record = _pack(seq)
        try:  # This runs after every sync, and ``annotate_errors`` would cost more than the system call.
            written_bytes = os.pwrite(self._fd, record, offset)
        except OSError as error:
            error.filename = str(self._path)
            raise
        if written_bytes != len(record):
            raise OSError(errno.EIO, "short write", str(self._path))

    def close(self) -> None:
        """Close the file. This method is idempotent."""
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None


def _pack(seq: int) -> bytes:
    return _RECORD.pack(_MAGIC, seq, zlib.crc32(_MAGIC + seq.to_bytes(8, "big")))


def _unpack(content: bytes, offset: int) -> int | None:
    record = content[offset : offset + _RECORD.size]
    if len(record) != _RECORD.size:
        return None
    seq: int = _RECORD.unpack(record)[1]
    return seq if record == _pack(seq) else None
