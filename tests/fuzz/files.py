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
from durable_streams_cluster.storage.data_dir import FORMATS, DataDir
from durable_streams_cluster.storage.identity import IdentityFile
from durable_streams_cluster.storage.rocksdb import wal_recovery
from durable_streams_cluster.storage.rocksdb.wal_recovery import (
    SEQ_WINDOW,
    DurableTurn,
    check_turns,
    find_pitfall,
    turn_key,
)
from tests.fuzz.assertions import told
from tests.fuzz.data_provider import Draw

SLOT = 4096
BLOCK = 32 * 1024


@cache
def folder() -> Path:
    """Return a temporary directory that all inputs share. It is removed when the process exits."""
    made = tempfile.mkdtemp(prefix="fuzz-")
    atexit.register(shutil.rmtree, made, ignore_errors=True)
    return Path(made)


def put(name: str, content: bytes) -> Path:
    """Write a new file. Replace it instead of truncating it, because some file systems fsync after a truncation."""
    path = folder() / name
    path.unlink(missing_ok=True)
    path.write_bytes(content)
    return path


class InMemory:
    """A fake ``Path`` that supports only opening for reading."""

    def __init__(self, content: bytes) -> None:
        self.content = content

    def open(self, mode: str) -> io.BytesIO:
        assert mode == "rb"
        return io.BytesIO(self.content)


def check_wal(data: bytes) -> None:
    """Check that the scanner finds the first unsupported record type, or the first zeros that precede a record."""
    content = log_file(Draw(data))
    for each in (content, data):
        found = find_pitfall(cast("Any", InMemory(each)))
        headers = list(walk(each))
        endless = [at for at, kind in headers if kind in {5, 6, 7, 8, 11, 131}]
        last = max((at for at, kind in headers if kind is not None), default=0)
        holes = [at for at, kind in headers if kind is None and at < last]
        assert found == min(endless + holes, default=None)


def log_file(draw: Draw) -> bytes:
    """Build a write-ahead log of up to about four blocks, with arbitrary record types and lengths."""
    made = bytearray()
    while draw.at < len(draw.data) and len(made) < 4 * BLOCK:
        checksum, length, kind = draw.take(4), draw.integer(BLOCK), draw.byte()
        made += checksum.ljust(4, b"\0") + length.to_bytes(2, "little") + bytes([kind % 16 if kind < 250 else 131])
        made += draw.chunk().ljust(min(length, BLOCK), b"\0")[:length]
        if draw.flag():
            made += bytes(draw.integer(BLOCK))
    return bytes(made)


def walk(content: bytes) -> Any:
    """Yield the offset and type of every record header.

    A zero header (type ``None``) ends its block. The last 6 bytes of a block are too short to hold a header.
    """
    for start in range(0, len(content), BLOCK):
        rest = content[start : start + BLOCK]
        at = start
        while len(rest) >= 7:
            length, kind = int.from_bytes(rest[4:6], "little"), rest[6]
            if (length, kind) == (0, 0):
                yield at, None
                break
            yield at, kind
            rest = rest[7 + length :]
            at += 7 + length


def check_synced_batch(data: bytes) -> None:
    """Check that the newest intact record wins, and that a file without one is rejected.

    A single bit flip must invalidate only one of the two records.
    """
    draw = Draw(data)
    one, two, bit = draw.integer(), draw.integer(), draw.integer(2 * 20 * 8 - 1)
    records = [wal_recovery._pack(one), wal_recovery._pack(two)]
    assert opened(b"".join(record.ljust(SLOT, b"\0") for record in records)) == max(one, two)
    damaged = bytearray(b"".join(records))
    damaged[bit // 8] ^= 1 << bit % 8
    assert opened(bytes(damaged[:20]).ljust(SLOT, b"\0") + damaged[20:]) == (two if bit < 160 else one)
    noise = draw.rest()
    turn = opened(noise)
    assert turn is None or wal_recovery._pack(turn) in (noise[:20], noise[SLOT : SLOT + 20])


def opened(content: bytes) -> int | None:
    path = put("synced-batch", content)
    try:
        record = DurableTurn.open(path, folder() / "db")
    except CorruptData as error:
        told(error, "Next step")
        return None
    record.close()
    return record.turn


def check_sequence_keys(data: bytes) -> None:
    """Check that the keys are accepted only if they are exactly the last ``SEQ_WINDOW`` sequence numbers."""
    draw = Draw(data)
    if draw.flag():
        newest = draw.integer(2**63)
        turns = list(range(newest - SEQ_WINDOW + 1, newest + 1))
        for _ in range(draw.byte() % 3):
            turns[draw.byte() % len(turns)] += draw.byte() % 3
        found = [turn_key(turn) for turn in sorted(turns)]
    else:
        rest = draw.rest()
        found = [rest[at : at + 8] for at in range(0, len(rest), 8)]
    numbers = [int.from_bytes(key, "big") - SEQ_WINDOW for key in found]
    lawful = bool(numbers) and numbers == list(range(numbers[-1] - SEQ_WINDOW + 1, numbers[-1] + 1))
    try:
        turn = check_turns(found, Path("db"))
    except CorruptData as error:
        told(error, "Next step")
        assert not lawful
    else:
        assert lawful
        assert turn == numbers[-1]


def check_format(data: bytes) -> None:
    """Check that the ``format`` file is either supported or rejected with recovery advice, and is never modified."""
    path = folder() / "data"
    (path / "db").mkdir(parents=True, exist_ok=True)
    put("data/format", data)
    try:
        DataDir.open(path).close()
    except StorageError as error:
        told(error, "Next step", most=2_000)
    else:
        assert b"format" in data.replace(b"\0", b"") or b"\\u" in data
        assert any(str(each).encode() in data for each in FORMATS)
    assert (path / "format").read_bytes() == data


def check_identity(data: bytes) -> None:
    """Check that the ``identity`` file either round-trips, or is rejected and left unmodified."""
    text, _, rest = data.partition(b"\n")
    data = text + b"\n%08x\n" % crc32(text) if rest else data  # The fuzzer would never guess the checksum.
    place = put("identity", data)
    file = IdentityFile(place.parent)
    try:
        found = file.read()
    except StorageError as error:
        told(error, "Next step", most=2_000)
        assert place.read_bytes() == data
        return
    assert found is not None
    assert all(0 < each < 2**63 for each in (found.incarnation, *(member.incarnation for member in found.record)))
    file.write(found)
    assert file.read() == found
