"""Encoding of stored values. Every value starts with a format byte, and old formats always stay readable.

Most values are frozen structs, encoded as msgpack arrays with their fields in order and an integer tag for unions. A
command takes 0.1 µs to encode and 0.3 µs to decode. A node must never skip data that it cannot apply
(``common.formats``). An unknown field, tag or enum value raises ``NewerBuildRequired``, and any other invalid value
raises ``CorruptData``.
"""

from collections.abc import Callable, Iterator
from operator import lt
from struct import Struct, pack, unpack_from
from typing import get_args
from zlib import crc32

import msgspec

from durable_streams_cluster.common.errors import CorruptData, NewerBuildRequired, StorageError
from durable_streams_cluster.common.formats import EncodedStruct, encode_msgpack, is_from_newer_build
from durable_streams_cluster.common.ids import Index, Term
from durable_streams_cluster.common.limits import RECORD_CHUNK_BYTES
from durable_streams_cluster.raft import Entry, EntryKind, HardState, Membership, entry_crc
from durable_streams_cluster.streams.commands import Command, Create, Unpin
from durable_streams_cluster.streams.group_state import ForkIntent, ForkPin, GroupState
from durable_streams_cluster.streams.metadata import StreamMeta
from durable_streams_cluster.streams.objects import BlockId, BucketState, ColdExtent, ObjectRow
from durable_streams_cluster.streams.outcomes import Appended, ForkStarted, Outcome
from durable_streams_cluster.streams.producers import ProducerState
from durable_streams_cluster.streams.records import Record, TimedRecord
from durable_streams_cluster.streams.usage import OwnerUsage
from durable_streams_cluster.streams.user_metadata import UserMetadata

FORMAT = 1
_FORMAT_BYTE = bytes([FORMAT])
_UNKNOWN_RECORD_FORMAT = "cannot decode record: unknown format; another build wrote it, or the file is corrupt"


class Origin(EncodedStruct, frozen=True, array_like=True, gc=False):
    """The unique ID of a proposal: the run ID of the original proposer and a sequence number.

    ``(0, 0)`` marks a command that is never retried and therefore needs no deduplication.
    """

    run_id: int = 0
    sequence: int = 0


class Proposal(EncodedStruct, frozen=True, array_like=True, gc=False):
    """A command in a log entry, with its origin."""

    origin: Origin
    command: Command


class Session(EncodedStruct, frozen=True, array_like=True):
    """The deduplication state of a router or a node (``replica.sessions``)."""

    index: Index
    """Index of the log entry with the session's latest command. The session with the lowest index is evicted first."""
    max_sequence: int
    """The highest sequence number of a node's applied proposals."""
    missing: tuple[int, ...] = ()
    """Lower sequence numbers that have not been applied."""
    outcomes: dict[int, Appended | bytes] = msgspec.field(default_factory=dict)
    """The unacknowledged outcomes of a router's writes, by write ID. Bytes are the result of ``encode_outcome``."""
    is_closed: bool = False
    """Whether the router has closed the session."""


class AppliedState(EncodedStruct, frozen=True, array_like=True):
    """The progress of a group's state machine, stored in the same batch as the writes that it covers."""

    index: int = 0
    term: int = 0
    cluster_ms: int = 0
    """Cluster time of the last applied entry."""
    group: GroupState = GroupState()
    feature_level: int = 0
    """The highest feature level of any applied entry, or 0 before the first entry."""
    evicted_session_index: int = 0
    """The highest ``Session.index`` of any evicted session."""


class InstallEpochs(EncodedStruct, frozen=True, array_like=True):
    """The install epochs of a group's state on this node. Each incoming snapshot is assigned a new epoch."""

    current: int = 0
    """The epoch of the live state."""
    latest: int = 0
    """The highest epoch assigned so far. Epochs are never reused."""
    is_gc_done: bool = True
    """Whether garbage collection has deleted the keys of all epochs other than the current one."""


def _encode(value: object) -> bytes:
    return _FORMAT_BYTE + encode_msgpack(value)


def _to_storage_error(description: str, error: Exception) -> StorageError:
    # A corrupt store is discarded and copied from a peer, which must not happen to an intact one.
    if is_from_newer_build(error):
        return NewerBuildRequired.describe(description, error)
    return CorruptData(f"cannot decode {description}: {error}")


def _make_decoder[T](value_type: type[T], description: str) -> Callable[[bytes], T]:
    decoder = msgspec.msgpack.Decoder(value_type)

    def decode(data: bytes) -> T:
        if data[:1] != _FORMAT_BYTE:
            raise CorruptData(
                f"cannot decode {description}: unsupported format {data[:1].hex() or '(empty)'}, expected {FORMAT}; "
                "a newer build may have written it"
            )
        try:
            return decoder.decode(memoryview(data)[1:])
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise _to_storage_error(description, error) from error

    return decode


encode_meta: Callable[[StreamMeta], bytes] = _encode
decode_meta = _make_decoder(StreamMeta, "stream metadata")
encode_user_metadata: Callable[[UserMetadata], bytes] = _encode
decode_user_metadata = _make_decoder(UserMetadata, "user metadata")
encode_usage: Callable[[OwnerUsage], bytes] = _encode
decode_usage = _make_decoder(OwnerUsage, "owner usage")
encode_producer: Callable[[ProducerState], bytes] = _encode
decode_producer = _make_decoder(ProducerState, "producer state")
encode_intent: Callable[[ForkIntent], bytes] = _encode
decode_intent = _make_decoder(ForkIntent, "fork intent")
encode_create: Callable[[Create], bytes] = _encode
decode_create = _make_decoder(Create, "request of a fork intent")
encode_pin: Callable[[ForkPin], bytes] = _encode
decode_pin = _make_decoder(ForkPin, "pin")
encode_unpin: Callable[[Unpin], bytes] = _encode
decode_unpin = _make_decoder(Unpin, "outbox entry")
encode_cold_extent: Callable[[ColdExtent], bytes] = _encode
decode_cold_extent = _make_decoder(ColdExtent, "cold extent")
encode_bucket_state: Callable[[BucketState], bytes] = _encode
decode_bucket_state = _make_decoder(BucketState, "bucket state")
encode_object_row: Callable[[ObjectRow], bytes] = _encode
decode_object_row = _make_decoder(ObjectRow, "object row")
encode_object_blocks: Callable[[list[BlockId]], bytes] = _encode
decode_object_blocks = _make_decoder(list[BlockId], "block list of an object")
encode_applied: Callable[[AppliedState], bytes] = _encode
decode_applied = _make_decoder(AppliedState, "applied state")
encode_session: Callable[[Session], bytes] = _encode
decode_session = _make_decoder(Session, "session")
encode_membership: Callable[[Membership], bytes] = _encode
decode_membership = _make_decoder(Membership, "membership")
encode_install_epochs: Callable[[InstallEpochs], bytes] = _encode
decode_install_epochs = _make_decoder(InstallEpochs, "install epochs")
encode_proposals: Callable[[list[Proposal]], bytes] = _encode
decode_proposals = _make_decoder(list[Proposal], "commands")

_OUTCOME_TYPES: tuple[type[Outcome], ...] = (*get_args(Outcome), ForkStarted)


def encode_outcome(outcome: Outcome) -> bytes:
    """Encode an outcome with the name of its class. The format byte is that of the session that contains it."""
    return encode_msgpack((type(outcome).__name__, outcome))


def decode_outcome(data: bytes) -> Outcome:
    """Decode the result of ``encode_outcome``, or raise ``CorruptData`` or ``NewerBuildRequired``."""
    try:
        name, fields = msgspec.msgpack.decode(data, type=tuple[str, msgspec.Raw])
        for outcome_type in _OUTCOME_TYPES:
            if outcome_type.__name__ == name:
                return msgspec.msgpack.decode(fields, type=outcome_type)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise _to_storage_error("the outcome of a write", error) from error
    raise NewerBuildRequired.describe("the outcome of a write", f"unknown class {name!r}")


# ----------------------------------------------------------------------------------------------------------- records

# Formats 1 and 2 had no wall time. Their numbers are not reused, so that such a record is rejected and not misread.
_RECORD = Struct(">BQQ")
_RECORD_FORMAT = 3
_RECORD_BYTE = bytes([_RECORD_FORMAT])
_MULTI_RECORD = Struct(">BQQI")
_MULTI_RECORD_FORMAT = 4
_MULTI_RECORD_BYTE = bytes([_MULTI_RECORD_FORMAT])
_CHUNKED_RECORD = Struct(">BQQI")
_CHUNKED_RECORD_FORMAT = 5
_CHUNKED_RECORD_BYTE = bytes([_CHUNKED_RECORD_FORMAT])
_CHUNK_BYTE = bytes([6])


def encode_record(cluster_ms: int, wall_ms: int, record: Record) -> bytes:
    """Encode a record, which holds one or more consecutive appends.

    The layout is the format byte, the cluster time and the wall time (both u64), and the body. A record with several
    appends also has, before the body, the number of boundaries between them and the offset of each boundary (all u32).
    """
    boundaries = record.boundaries
    if not boundaries:
        return _RECORD.pack(_RECORD_FORMAT, cluster_ms, wall_ms) + record.body
    return b"%b%b%b" % (
        _MULTI_RECORD.pack(_MULTI_RECORD_FORMAT, cluster_ms, wall_ms, len(boundaries)),
        pack(f">{len(boundaries)}I", *boundaries),
        record.body,
    )


def encode_chunked_record(cluster_ms: int, wall_ms: int, record: Record) -> bytes:
    """Encode a record without its body, which ``encode_chunks`` encodes.

    The layout is the format byte, the cluster time and the wall time (both u64), the size of the body, and the offset
    of each boundary between appends (all u32).
    """
    header = _CHUNKED_RECORD.pack(_CHUNKED_RECORD_FORMAT, cluster_ms, wall_ms, len(record.body))
    return header + pack(f">{len(record.boundaries)}I", *record.boundaries)


def is_chunked_record(value: bytes) -> bool:
    """Return whether a record's body is stored in chunks."""
    return value[:1] == _CHUNKED_RECORD_BYTE


def chunk_bytes(body_bytes: int) -> int:
    """Return the size of each chunk of a body but the last. The split is even, so that all chunks go to blob files."""
    count = -(-body_bytes // RECORD_CHUNK_BYTES)
    return -(-body_bytes // count)


def encode_chunks(body: bytes) -> Iterator[bytes]:
    """Encode the chunks of a record's body, each as the format byte and the data."""
    size = chunk_bytes(len(body))
    return (_CHUNK_BYTE + memoryview(body)[start : start + size] for start in range(0, len(body), size))


def decode_chunk(value: bytes | None, size: int) -> memoryview:
    """Return the ``size`` bytes of data in a chunk, or raise ``CorruptData``."""
    if value is None or value[:1] != _CHUNK_BYTE or len(value) != 1 + size:
        raise CorruptData("cannot decode record: a chunk of its body is missing or corrupt")
    return memoryview(value)[1:]


def record_times(value: bytes) -> tuple[int, int]:
    """Return the cluster time and the wall time of a record, in milliseconds.

    Raises:
        CorruptData: The format is unknown or the value is truncated.
    """
    if len(value) < _RECORD.size or value[0] not in (_RECORD_FORMAT, _MULTI_RECORD_FORMAT, _CHUNKED_RECORD_FORMAT):
        raise CorruptData(_UNKNOWN_RECORD_FORMAT)
    _, cluster_ms, wall_ms = _RECORD.unpack_from(value)
    return cluster_ms, wall_ms


def decode_single_append(end: int, value: bytes) -> TimedRecord | None:
    """Decode a record of one small append with its times, or return None. This is the fast path of packing."""
    if len(value) < _RECORD.size or value[0] != _RECORD_FORMAT:
        return None
    _, cluster_ms, wall_ms = _RECORD.unpack_from(value)
    return TimedRecord(Record(end, value[_RECORD.size :]), cluster_ms, wall_ms)


def record_boundaries(end: int, value: bytes) -> tuple[int, tuple[int, ...]]:
    """Return the start position of the record that ends at ``end``, and the boundaries between its appends.

    The boundaries are byte offsets from the start position.

    Raises:
        CorruptData: The format is unknown or the value is corrupt.
    """
    if value[:1] == _RECORD_BYTE and len(value) >= _RECORD.size:
        return end - (len(value) - _RECORD.size), ()
    if is_chunked_record(value) and len(value) >= _CHUNKED_RECORD.size:
        size = _CHUNKED_RECORD.unpack_from(value)[3]
        count, excess_bytes = divmod(len(value) - _CHUNKED_RECORD.size, 4)
        boundaries = unpack_from(f">{count}I", value, _CHUNKED_RECORD.size) if not excess_bytes else (0,)
    elif value[:1] == _MULTI_RECORD_BYTE and len(value) >= _MULTI_RECORD.size:
        count = _MULTI_RECORD.unpack_from(value)[3]
        size = len(value) - _MULTI_RECORD.size - 4 * count
        boundaries = unpack_from(f">{count}I", value, _MULTI_RECORD.size) if count and size >= 0 else (0,)
    else:
        raise CorruptData(_UNKNOWN_RECORD_FORMAT)
    if not all(map(lt, (0, *boundaries), (*boundaries, size), strict=True)):
        raise CorruptData("cannot decode record: invalid append boundaries")
    return end - size, boundaries


def decode_record(end: int, value: bytes) -> Record:
    """Decode the record that ends at position ``end``. Its body must not be stored in chunks.

    Raises:
        CorruptData: The format is unknown or the value is corrupt.
    """
    start, boundaries = record_boundaries(end, value)
    if value[0] == _CHUNKED_RECORD_FORMAT:
        raise CorruptData("cannot decode record: its body is stored in chunks")
    return Record(end, value[len(value) - (end - start) :], boundaries)


# ------------------------------------------------------------------------------------------------------------- raft

_ENTRY = Struct(">BBHQQQI")
_HARD_STATE = Struct(">BQI")


def encode_entry(entry: Entry) -> bytes:
    """Encode a log entry as a header (format, kind, feature level, term, cluster ms, wall ms, CRC) and data."""
    header = _ENTRY.pack(
        FORMAT, entry.kind, entry.feature_level, entry.term, entry.cluster_ms, entry.wall_ms, entry.crc
    )
    return header + entry.data


def decode_entry(index: int, value: bytes) -> Entry:
    """Decode a log entry and verify its CRC.

    Raises:
        CorruptData: The CRC does not match, or the format is unknown.
        NewerBuildRequired: The entry is intact, but its kind is unknown.
    """
    if len(value) < _ENTRY.size or value[0] != FORMAT:
        raise CorruptData(f"cannot decode log entry {index}: unknown format or truncated value")
    _, kind, feature, term, cluster_ms, wall_ms, crc = _ENTRY.unpack_from(value)
    data = value[_ENTRY.size :]
    try:
        entry = Entry(Term(term), Index(index), EntryKind(kind), feature, cluster_ms, wall_ms, data, crc)
    except ValueError:
        entry = Entry(Term(term), Index(index), kind, feature, cluster_ms, wall_ms, data, crc)
        if entry_crc(entry) == crc:
            raise NewerBuildRequired.describe(f"log entry {index}", f"unknown kind {kind}") from None
        raise CorruptData(f"cannot decode log entry {index}: unknown kind {kind}") from None
    if entry_crc(entry) != crc:
        raise CorruptData(f"log entry {index} is corrupt: checksum mismatch")
    return entry


def encode_hard_state(state: HardState) -> bytes:
    """Encode the term and vote with a CRC, so that a corrupt value is never read as "term 0, no vote"."""
    body = encode_msgpack(state)
    return _HARD_STATE.pack(FORMAT, len(body), crc32(body)) + body


_hard_state_decoder = msgspec.msgpack.Decoder(HardState)


def decode_hard_state(value: bytes) -> HardState:
    """Decode the term and vote and verify their CRC.

    Raises:
        CorruptData: The value is invalid. A node that started without its vote could help elect two leaders in one
            term.
    """
    if len(value) < _HARD_STATE.size or value[0] != FORMAT:
        raise CorruptData("cannot decode hard state (term and vote): unknown format")
    _, length, crc = _HARD_STATE.unpack_from(value)
    body = value[_HARD_STATE.size :]
    if len(body) != length or crc32(body) != crc:
        raise CorruptData("hard state (term and vote) is corrupt: checksum mismatch. Next step: restore this node")
    try:
        return _hard_state_decoder.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise _to_storage_error("hard state (term and vote)", error) from error
