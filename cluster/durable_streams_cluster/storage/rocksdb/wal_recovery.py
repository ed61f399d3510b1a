"""What tells, at open, whether everything that was synced is there: turn numbers in the store, and one beside it.

RocksDB alone does not tell. It reports no missing WAL file, and in the mode that refuses damage in the middle it also
refuses a lawful zero page in the tail that was never synced. It takes a MANIFEST whose end is cut, or whose last record
has one bit flipped in its length, for a shorter one: then the newest table file of some family is not known any more,
while the WAL that had the same is gone, and the family is silently shorter (measured). So each family says its turn.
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

TURNS_KEPT: Final = 64
"""Each write puts the key of its own turn and deletes the key this many turns older."""

_MAGIC: Final = b"dturn\x00\x00\x01"
_RECORD: Final = struct.Struct(">8sQI")
_SLOT: Final = 4096
"""The records are in different pages, so that a torn write damages one of them."""
_NOTE: Final = 2 * _SLOT
"""Where the third record is."""

_CURRENT: Final = re.compile(rb"MANIFEST-[0-9]{6,}\n")

BLOCK: Final = 32 * 1024
"""A WAL or MANIFEST is read in blocks of so many bytes."""
HEADER: Final = 7
"""Bytes before each record of a WAL or MANIFEST."""
_ENDLESS: Final = frozenset({5, 6, 7, 8, 11, 131})
"""Types of records in recycled files, which ours are not."""
_FIRST: Final = 2
_MIDDLE: Final = 3
_GO_ON: Final = frozenset({3, 4})
"""Types of the parts of a record that goes over several blocks; the others are whole records."""

NEXT_STEP: Final = f"Nothing was changed. {io_errors.NEXT_STEP}"

FAMILY_TURN: Final = b"\xff\xffturn"
"""The key, in each family, of the newest turn that wrote anything at all: behind every key of the family's own."""

FIRST_TURNS: Final = range(1 - TURNS_KEPT, 1)
"""The turns that a new store is given keys of, so that the first real one has a key to delete like any other."""


def turn_key(turn: int) -> bytes:
    """The key that says turn ``turn`` was written."""
    return (turn + TURNS_KEPT).to_bytes(8, "big")


def check_turns(keys: Sequence[bytes], manifest: Path, logs: Sequence[str] = ()) -> int:
    """The newest turn in the store, given the turn keys found there, in order; the rest is for the message.

    A store that lost nothing holds exactly the keys of its newest ``TURNS_KEPT`` turns. One that lost turns i to j
    still holds the key i-64, because its deletion was lost with turn i: a gap of any length shows, for ever. A ring of
    64 places holding the newest turn in each would show nothing once 64 more turns were written after the gap, for
    every place would have been written anew. A single counter shows nothing at all.

    Raises:
        CorruptData: turns are missing between turns that are there.
    """
    found = [int.from_bytes(key, "big") - TURNS_KEPT for key in keys]
    newest = found[-1] if found else 0
    if found == list(range(newest - TURNS_KEPT + 1, newest + 1)):
        return newest
    present = set(found)
    lost = next((turn for turn in range(newest - 1, -TURNS_KEPT, -1) if turn not in present), newest)
    raise CorruptData(
        f"{manifest.parent} lost writes in the middle (turn {lost} and maybe more, while {newest} is there): "
        f"a write-ahead log file (*.log; there: {', '.join(logs) or 'none'}) or the end of {manifest.name} is missing. "
        f"{NEXT_STEP}"
    )


def check_families(turns: Mapping[str, bytes | None], newest: int, manifest: Path) -> None:
    """Refuse a store in which one family ends before the others.

    Args:
        turns: the value of ``FAMILY_TURN`` by family; a store has none before its first write.
        newest: the newest turn, as of ``check_turns``.
        manifest: what tells RocksDB which table files belong to which family.

    Raises:
        CorruptData: some family ends at another turn than the store.
    """
    if newest == 0 and all(turn is None for turn in turns.values()):
        return
    for family, turn in turns.items():
        found = -1 if turn is None else int.from_bytes(turn, "big")
        if found != newest:
            raise CorruptData(
                f"{manifest} is damaged or was cut: it leads to turn {newest} of the store, but to turn {found} of the "
                f"family {family}, so that files of it are not known. {NEXT_STEP}"
            )


def read_current(path: Path) -> Path:
    """The MANIFEST that the file CURRENT in ``path`` names.

    Raises:
        CorruptData: the content is none that RocksDB writes, or what it names is not there.
        OSError: as the system says.
    """
    current = path / "CURRENT"
    content = current.read_bytes()
    if not _CURRENT.fullmatch(content):
        raise CorruptData(f"{current} is damaged: it holds {content[:64]!r}. {NEXT_STEP}")
    manifest = path / content.decode().strip()
    if not manifest.is_file():
        raise CorruptData(f"{current} names {manifest.name}, which is not there: one of them is damaged. {NEXT_STEP}")
    return manifest


def find_pitfall(path: Path) -> int | None:
    """At which byte of a WAL or MANIFEST RocksDB would stop for ever, or skip records in silence; or None.

    Its reader takes a record type that only recycled files have for a bad record without stepping over it, and reads
    it again, in every recovery mode, holding the interpreter lock (RocksDB 10.4.2; facebook/rocksdb#13333). One
    flipped bit makes such a type of an ordinary one, and so can a disk that was full. So the headers are walked here
    as that reader would; it skips what fails its checksum, and therefore sees some of these headers, but no others.

    Zeros in the place of a header it takes for the end of a block. If a record happens to begin with a later block, it
    goes on there: what a power cut did to bytes that were never synced would look like a loss in the middle.

    Raises:
        OSError: as the system says.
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
                if kind in _ENDLESS:
                    return start + at
                at += HEADER + length
            start += len(block)
    return None


def find_damage(path: Path) -> int | None:
    """Where in a MANIFEST RocksDB would find damage, in bytes from the start, or None; a torn end is none.

    Slow, 0.1 µs a byte, so only for a file that was refused.

    Raises:
        OSError: as the system says.
    """
    with path.open("rb") as file:
        start = 0
        begun: int | None = None
        """Where the record began that goes on in this block."""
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
    """Whether the checksum of a whole record is right: CRC-32C of type and content, masked as LevelDB does."""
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
    """The file ``durable-turn``: a turn known to be synced, hence one that must be there at the next open.

    Two records are synced in turn, at most once a second. The third is only written, after each sync of the WAL: a
    power cut may take it or tear it, and then the other two count. But when only the process ends, it is exact: damage
    to the very last bytes that were synced is then not taken for what a power cut does to bytes that were not.
    """

    def __init__(self, path: Path, handle: int, turn: int, slot: int, noted: int) -> None:
        self._path = path
        self._handle: int | None = handle
        self._slot = slot
        self.turn = turn
        """The newest turn on record on disk."""
        self.expected = max(turn, noted)
        """The turn that the store must hold when it is opened."""

    @classmethod
    def open(cls, path: Path, database: Path) -> Self:
        """Open the file, made with turn 0 when neither it nor ``database``, which is made after it, is there.

        Raises:
            CorruptData: it is missing beside a database, or no record in it is sound.
            OSError: as the system says.
        """
        if not path.exists():
            if database.exists():
                raise CorruptData(f"{path} is missing although {database} is there. {NEXT_STEP}")
            first = _pack(0)
            write_file(path, first.ljust(_SLOT, b"\0") + first.ljust(_SLOT, b"\0"))
        content = path.read_bytes()
        found = [(turn, slot) for slot in (0, 1) if (turn := _unpack(content, slot * _SLOT)) is not None]
        if not found:
            raise CorruptData(f"{path} is damaged: none of its two records is sound. {NEXT_STEP}")
        turn, slot = max(found)
        noted = _unpack(content, _NOTE) or 0
        return cls(path, os.open(path, os.O_RDWR | os.O_CLOEXEC), turn, slot, noted)

    def record(self, turn: int) -> None:
        """Put ``turn`` on record and on disk; blocks.

        Raises:
            OSError: as the system says; fatal, for what is on disk is unknown.
        """
        assert self._handle is not None, "closed"
        # The older record is overwritten; the newer one stays whole whatever happens to this write.
        slot = 1 - self._slot
        self._write(turn, slot * _SLOT)
        with named(self._path):
            os.fdatasync(self._handle)
        self._slot = slot
        self.turn = turn

    def note(self, turn: int) -> None:
        """Put ``turn`` on record for as long as the machine runs; costs one system call.

        Raises:
            OSError: as the system says; fatal.
        """
        self._write(turn, _NOTE)

    def _write(self, turn: int, at: int) -> None:
        assert self._handle is not None, "closed"
        record = _pack(turn)
        with named(self._path):
            if os.pwrite(self._handle, record, at) != len(record):
                raise OSError(errno.EIO, "short write")

    def close(self) -> None:
        """Close the file; a second call does nothing."""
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
