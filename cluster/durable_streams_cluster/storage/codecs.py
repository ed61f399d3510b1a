"""Stored values to bytes and back. Each begins with a format number; old numbers stay readable for ever.

Bodies are msgpack arrays of the frozen structs they hold, fields in order, unions by integer tag: 0.1 µs to write and
0.3 µs to read a command. Fields are only ever added at the end, with a default; a tag or format
that this build does not know stops it (``CorruptData``): it never skips what it cannot apply.
"""

from collections.abc import Callable
from struct import Struct, pack, unpack_from
from typing import TypeVar
from zlib import crc32

import msgspec

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.raft import Entry, EntryKind, HardState, Membership, entry_crc
from durable_streams_cluster.streams.commands import Command
from durable_streams_cluster.streams.metadata import StreamMeta
from durable_streams_cluster.streams.producers import ProducerState
from durable_streams_cluster.streams.usage import Account
from durable_streams_cluster.streams.view import GroupState, Record

FORMAT = 1
_FORMAT_BYTE = bytes([FORMAT])
_UNKNOWN = "a stored append is of an unknown format; a newer build wrote it, or the file is damaged"

T = TypeVar("T")

_encoder = msgspec.msgpack.Encoder()


class Origin(msgspec.Struct, frozen=True, array_like=True):
    """Who first proposed a command: a gateway's incarnation and its running number (0, 0: nobody will ask again)."""

    incarnation: int = 0
    sequence: int = 0


class Proposal(msgspec.Struct, frozen=True, array_like=True):
    """One command in an entry."""

    origin: Origin
    command: Command


class Session(msgspec.Struct, frozen=True, array_like=True):
    """Which commands of one origin were applied (``replica.sessions``)."""

    index: Index
    """The log entry with its newest command: who wrote longest ago is forgotten first."""
    newest: int
    """The largest number applied."""
    holes: tuple[int, ...] = ()
    """Smaller ones that were not."""


class AppliedState(msgspec.Struct, frozen=True, array_like=True):
    """How far a group's state has come; stored in the batch that brought it there."""

    index: int = 0
    term: int = 0
    cluster_ms: int = 0
    """The newest stamp applied."""
    group: GroupState = GroupState()
    level: int = 0
    """The highest feature level among the applied entries; 0 before the first."""


class Installs(msgspec.Struct, frozen=True, array_like=True):
    """Under which epochs a group's state was stored on this node, one for each snapshot that began to arrive."""

    current: int = 0
    """What is shown."""
    newest: int = 0
    """The last one begun; none is ever used again."""
    swept: bool = True
    """Nothing is stored under another one."""


def _encode(value: object) -> bytes:
    return _FORMAT_BYTE + _encoder.encode(value)


def _decoder_of(kind: type[T], what: str) -> Callable[[bytes], T]:
    decoder = msgspec.msgpack.Decoder(kind)

    def decode(data: bytes) -> T:
        if data[:1] != _FORMAT_BYTE:
            raise CorruptData(
                f"{what} of format {data[:1].hex() or 'nothing'}: this build knows {FORMAT}; a newer build wrote it"
            )
        try:
            return decoder.decode(memoryview(data)[1:])
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise CorruptData(f"{what} cannot be read: {error}") from error

    return decode


encode_meta: Callable[[StreamMeta], bytes] = _encode
decode_meta = _decoder_of(StreamMeta, "stream meta")
encode_account: Callable[[Account], bytes] = _encode
decode_account = _decoder_of(Account, "what an owner's streams take")
encode_producer: Callable[[ProducerState], bytes] = _encode
decode_producer = _decoder_of(ProducerState, "producer state")
encode_applied: Callable[[AppliedState], bytes] = _encode
decode_applied = _decoder_of(AppliedState, "applied state")
encode_session: Callable[[Session], bytes] = _encode
decode_session = _decoder_of(Session, "session")
encode_membership: Callable[[Membership], bytes] = _encode
decode_membership = _decoder_of(Membership, "the membership")
encode_installs: Callable[[Installs], bytes] = _encode
decode_installs = _decoder_of(Installs, "install epochs")
encode_proposals: Callable[[list[Proposal]], bytes] = _encode
decode_proposals = _decoder_of(list[Proposal], "commands")

# ----------------------------------------------------------------------------------------------------------- records

_RECORD = Struct(">BQ")
_RUN = Struct(">BQI")
_RUN_FORMAT = 2
_RUN_BYTE = bytes([_RUN_FORMAT])


def encode_record(at: int, record: Record) -> bytes:
    """Appends that came together.

    Format, cluster time (ms), and of several how many end within, and where each does, u32; then the bytes.
    """
    cuts = record.cuts
    if not cuts:
        return _RECORD.pack(FORMAT, at) + record.body
    return b"%b%b%b" % (_RUN.pack(_RUN_FORMAT, at, len(cuts)), pack(f">{len(cuts)}I", *cuts), record.body)


def record_time(value: bytes) -> int:
    """When they were stored: cluster time, ms; raises ``CorruptData`` as ``decode_record``."""
    if len(value) < _RECORD.size or value[0] not in (FORMAT, _RUN_FORMAT):
        raise CorruptData(_UNKNOWN)
    return int(_RECORD.unpack_from(value)[1])


def record_ends(end: int, value: bytes) -> tuple[int, tuple[int, ...]]:
    """Where the appends begin of which the last ends at ``end``, and where each within ends, counted from there.

    Raises:
        CorruptData: of an unknown format, or damaged.
    """
    if value[:1] == _FORMAT_BYTE and len(value) >= _RECORD.size:
        return end - (len(value) - _RECORD.size), ()
    if value[:1] != _RUN_BYTE or len(value) < _RUN.size:
        raise CorruptData(_UNKNOWN)
    count = _RUN.unpack_from(value)[2]
    size = len(value) - _RUN.size - 4 * count
    cuts = unpack_from(f">{count}I", value, _RUN.size) if size >= 0 else (0,)
    if not cuts or cuts[0] <= 0 or cuts[-1] >= size or list(cuts) != sorted(cuts):
        raise CorruptData("stored appends are damaged: one ends where it cannot")
    return end - size, cuts


def decode_record(end: int, value: bytes) -> Record:
    """The appends of which the last ends at position ``end``; raises ``CorruptData`` as ``record_ends``."""
    begins, cuts = record_ends(end, value)
    return Record(end, value[len(value) - (end - begins) :], cuts)


# ------------------------------------------------------------------------------------------------------------- raft

_ENTRY = Struct(">BBHQQQI")
_HARD_STATE = Struct(">BQI")


def encode_entry(entry: Entry) -> bytes:
    """Header (format, kind, feature level, term, cluster ms, wall ms, CRC) and data."""
    header = _ENTRY.pack(
        FORMAT, entry.kind, entry.feature_level, entry.term, entry.cluster_ms, entry.wall_ms, entry.crc
    )
    return header + entry.data


def decode_entry(index: int, value: bytes) -> Entry:
    """Read an entry and verify its CRC.

    Raises:
        CorruptData: the CRC does not match, or the format is unknown.
    """
    if len(value) < _ENTRY.size or value[0] != FORMAT:
        raise CorruptData(f"log entry {index} has an unknown format or is cut short")
    _, kind, feature, term, cluster_ms, wall_ms, crc = _ENTRY.unpack_from(value)
    data = value[_ENTRY.size :]
    try:
        entry = Entry(Term(term), Index(index), EntryKind(kind), feature, cluster_ms, wall_ms, data, crc)
    except ValueError:
        raise CorruptData(f"log entry {index} is of unknown kind {kind}") from None
    if entry_crc(entry) != crc:
        raise CorruptData(f"log entry {index} does not match its checksum: the disk changed it")
    return entry


def encode_hard_state(state: HardState) -> bytes:
    """Term and vote, with a CRC: a damaged one must never read as "term 0, no vote"."""
    body = _encoder.encode(state)
    return _HARD_STATE.pack(FORMAT, len(body), crc32(body)) + body


_hard_state = msgspec.msgpack.Decoder(HardState)


def decode_hard_state(value: bytes) -> HardState:
    """See :func:`encode_hard_state`.

    Raises:
        CorruptData: refused; starting with a forgotten vote could elect two leaders in one term.
    """
    if len(value) < _HARD_STATE.size or value[0] != FORMAT:
        raise CorruptData("the term and vote have an unknown format")
    _, length, crc = _HARD_STATE.unpack_from(value)
    body = value[_HARD_STATE.size :]
    if len(body) != length or crc32(body) != crc:
        raise CorruptData("the term and vote do not match their checksum. Next step: restore this node")
    try:
        return _hard_state.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise CorruptData(f"the term and vote cannot be read: {error}") from error
