"""Fuzz targets for the metadata files of a data directory and for the write-ahead log scanner."""

import atexit
import io
import shutil
import tempfile
from functools import cache
from pathlib import Path
from typing import Any, cast
from zlib import crc32

from durable_streams_cluster.common.errors import CorruptData, StorageError
from durable_streams_cluster.storage.data_dir import SUPPORTED_FORMATS, DataDir
from durable_streams_cluster.storage.identity import IdentityFile
from durable_streams_cluster.storage.rocksdb import wal_recovery
from durable_streams_cluster.storage.rocksdb.wal_recovery import (
    SEQ_WINDOW,
    SyncedBatchFile,
    check_seq_keys,
    find_unsafe_record,
    seq_key,
)
from tests.fuzz.assertions import assert_error_message
from tests.fuzz.data_provider import DataProvider

SLOT_BYTES = 4096
BLOCK_BYTES = 32 * 1024


@cache
def temp_dir() -> Path:
    """Return a temporary directory that all inputs share. It is removed when the process exits."""
    path = tempfile.mkdtemp(prefix="fuzz-")
    atexit.register(shutil.rmtree, path, ignore_errors=True)
    return Path(path)


def write_file(name: str, content: bytes) -> Path:
    """Write a new file. Replace it instead of truncating it, because some file systems fsync after a truncation."""
    path = temp_dir() / name
    path.unlink(missing_ok=True)
    path.write_bytes(content)
    return path


class FakePath:
    """A fake ``Path`` that supports only opening for reading."""

    def __init__(self, content: bytes) -> None:
        self.content = content

    def open(self, mode: str) -> io.BytesIO:
        assert mode == "rb"
        return io.BytesIO(self.content)


def check_wal(data: bytes) -> None:
    """Check that the scanner finds the first unsupported record type, or the first zeros that precede a record."""
    content = draw_wal(DataProvider(data))
    for wal in (content, data):
        actual = find_unsafe_record(cast("Any", FakePath(wal)))
        headers = list(iter_headers(wal))
        unsupported = [offset for offset, kind in headers if kind in {5, 6, 7, 8, 11, 131}]
        last = max((offset for offset, kind in headers if kind is not None), default=0)
        holes = [offset for offset, kind in headers if kind is None and offset < last]
        assert actual == min(unsupported + holes, default=None)


def draw_wal(provider: DataProvider) -> bytes:
    """Build a write-ahead log of up to about four blocks, with arbitrary record types and lengths."""
    content = bytearray()
    while provider.position < len(provider.data) and len(content) < 4 * BLOCK_BYTES:
        checksum = provider.take(4)
        length = provider.integer(BLOCK_BYTES)
        kind = provider.byte()
        content += checksum.ljust(4, b"\0") + length.to_bytes(2, "little") + bytes([kind % 16 if kind < 250 else 131])
        content += provider.chunk().ljust(min(length, BLOCK_BYTES), b"\0")[:length]
        if provider.boolean():
            content += bytes(provider.integer(BLOCK_BYTES))
    return bytes(content)


def iter_headers(content: bytes) -> Any:
    """Yield the offset and type of every record header.

    A zero header (type ``None``) ends its block. The last 6 bytes of a block are too short to hold a header.
    """
    for start in range(0, len(content), BLOCK_BYTES):
        rest = content[start : start + BLOCK_BYTES]
        offset = start
        while len(rest) >= 7:
            length = int.from_bytes(rest[4:6], "little")
            kind = rest[6]
            if (length, kind) == (0, 0):
                yield offset, None
                break
            yield offset, kind
            rest = rest[7 + length :]
            offset += 7 + length


def check_synced_batch(data: bytes) -> None:
    """Check that the newest intact record wins, and that a file without one is rejected.

    A single bit flip must invalidate only one of the two records.
    """
    provider = DataProvider(data)
    first = provider.integer()
    second = provider.integer()
    bit = provider.integer(2 * 20 * 8 - 1)
    records = [wal_recovery._pack(first), wal_recovery._pack(second)]
    assert read_synced_batch(b"".join(record.ljust(SLOT_BYTES, b"\0") for record in records)) == max(first, second)
    corrupted = bytearray(b"".join(records))
    corrupted[bit // 8] ^= 1 << bit % 8
    assert read_synced_batch(bytes(corrupted[:20]).ljust(SLOT_BYTES, b"\0") + corrupted[20:]) == (
        second if bit < 160 else first
    )
    noise = provider.remaining()
    seq = read_synced_batch(noise)
    assert seq is None or wal_recovery._pack(seq) in (noise[:20], noise[SLOT_BYTES : SLOT_BYTES + 20])


def read_synced_batch(content: bytes) -> int | None:
    path = write_file("synced-batch", content)
    try:
        record = SyncedBatchFile.open(path, temp_dir() / "db")
    except CorruptData as error:
        assert_error_message(error, "Next step")
        return None
    record.close()
    return record.persisted_seq


def check_sequence_keys(data: bytes) -> None:
    """Check that the keys are accepted only if they are exactly the last ``SEQ_WINDOW`` sequence numbers."""
    provider = DataProvider(data)
    if provider.boolean():
        newest = provider.integer(2**63)
        seqs = list(range(newest - SEQ_WINDOW + 1, newest + 1))
        for _ in range(provider.byte() % 3):
            seqs[provider.byte() % len(seqs)] += provider.byte() % 3
        seq_keys = [seq_key(seq) for seq in sorted(seqs)]
    else:
        rest = provider.remaining()
        seq_keys = [rest[offset : offset + 8] for offset in range(0, len(rest), 8)]
    numbers = [int.from_bytes(key, "big") - SEQ_WINDOW for key in seq_keys]
    is_valid = bool(numbers) and numbers == list(range(numbers[-1] - SEQ_WINDOW + 1, numbers[-1] + 1))
    try:
        seq = check_seq_keys(seq_keys, Path("db"))
    except CorruptData as error:
        assert_error_message(error, "Next step")
        assert not is_valid
    else:
        assert is_valid
        assert seq == numbers[-1]


def check_format(data: bytes) -> None:
    """Check that the ``format`` file is either supported or rejected with recovery advice, and is never modified."""
    path = temp_dir() / "data"
    (path / "db").mkdir(parents=True, exist_ok=True)
    write_file("data/format", data)
    try:
        DataDir.open(path).close()
    except StorageError as error:
        assert_error_message(error, "Next step", max_length=2_000)
    else:
        assert b"format" in data.replace(b"\0", b"") or b"\\u" in data
        assert any(str(version).encode() in data for version in SUPPORTED_FORMATS)
    assert (path / "format").read_bytes() == data


def check_identity(data: bytes) -> None:
    """Check that the ``identity`` file either round-trips, or is rejected and left unmodified."""
    text, _, rest = data.partition(b"\n")
    data = text + b"\n%08x\n" % crc32(text) if rest else data  # The fuzzer would never guess the checksum.
    path = write_file("identity", data)
    file = IdentityFile(path.parent)
    try:
        identity = file.read()
    except StorageError as error:
        assert_error_message(error, "Next step", max_length=2_000)
        assert path.read_bytes() == data
        return
    assert identity is not None
    assert all(
        0 < instance_id < 2**63
        for instance_id in (identity.instance_id, *(member.instance_id for member in identity.initial_members))
    )
    file.write(identity)
    assert file.read() == identity
