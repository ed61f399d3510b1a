"""The key schema of the store.

Integers are big-endian, so keys sort in numeric order. If one key is a prefix of another, they are of different kinds.

Column family LOG (entries are kept until log compaction):

====================================  =====================================================================
key                                   value
====================================  =====================================================================
``E`` index:u64                       Raft entry: header and commands (``codecs.encode_entry``)
``H``                                 hard state: term, vote (``codecs.encode_hard_state``)
``N``                                 instance_id:u64 of the data directory that owns the store
``R``                                 new content of the ``identity`` file, written by unsafe recovery
====================================  =====================================================================

Column family DATA:

====================================  =====================================================================
``I``                                 install epochs (``codecs.InstallEpochs``)
``C``                                 membership (``codecs.encode_membership``), after the first change
``G``                                 applied index and term, cluster time, counters (``codecs.AppliedState``)
``O`` id:u64                          session of a node or router (``codecs.Session``)
``L`` path 00 epoch:u32               slot number and id:u64; the listing index, ordered by path
``S`` slot epoch:u32 0:u64 path       id:u64 of the stream at the path
``S`` slot epoch id:u64 ``M``         stream metadata (``codecs.encode_meta``)
``S`` slot epoch id ``N``             user metadata (``codecs.encode_user_metadata``)
``S`` slot epoch id ``O`` producer    final message of a writer lease; the stream lease has no producer
``S`` slot epoch id ``P`` producer    producer state (``codecs.encode_producer``)
``S`` slot epoch id ``Q`` upto fork   empty; index of the stream's forks, by ``ForkParent.pinned_upto`` and ID (u64)
``S`` slot epoch id ``R`` end:u64     record: consecutive appends up to position ``end`` (``codecs.encode_record``)
``S`` slot epoch id ``R`` end n:u32   chunk ``n`` of the body of a large record (``codecs.encode_chunks``)
``S`` slot epoch id ``X`` end:u64     extent: a block of packed records up to position ``end`` (``streams.blocks``)
``S`` slot epoch id ``Y`` end:u64     cold extent: the location and key of a block (``codecs.encode_cold_extent``)
``B`` epoch:u32                       the group's use of the bucket (``codecs.encode_bucket_state``)
``D`` epoch:u32 number:u64            row of an object in the bucket (``codecs.encode_object_row``)
``K`` epoch:u32 number:u64            list of that object's blocks (``codecs.encode_object_blocks``)
``A`` epoch:u32 owner                 storage usage of an owner (``codecs.encode_usage``)
``T`` epoch:u32 slot id producer      empty; index of writer leases
``F`` epoch:u32 slot path             intent of a fork whose source is on another shard (``codecs.encode_intent``)
``J`` epoch:u32 slot id               the request of that intent (``codecs.encode_create``)
``U`` epoch:u32 slot id               the Unpin of a removed fork or intent; the outbox (``codecs.encode_unpin``)
``P`` epoch:u32 slot fork_id:u64      pin on a source in ``slot`` (``codecs.encode_pin``)
``Q`` epoch:u32 at:u64 slot fork_id   empty; index of the pins to audit, by the cluster ms of their creation
``V`` index:u8 epoch:u32 slot id      path; the streams that need a background task (``streams.task_index``)
``W`` due:u64 slot epoch id           path; expiry index of streams with Expires-At (Unix ms)
``X`` due:u64 slot epoch id           path; next expiry check of streams with a TTL (cluster ms)
====================================  =====================================================================

The compacted prefix of a stream is stored under its own stream ID and has only ``R`` keys (``streams.compaction``).

``slot`` is the slot number (u16).

``epoch`` is the install epoch. An incoming snapshot is written under a new epoch and becomes visible atomically when
that epoch becomes the current one.
"""

import struct
from struct import Struct
from typing import Any

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.streams.metadata import StreamRef
from durable_streams_proto.slots import DIRECTORY_SLOT

INSTANCE_ID = b"N"
RECOVERED_IDENTITY = b"R"
HARD_STATE = b"H"
APPLIED_STATE = b"G"
MEMBERSHIP = b"C"
INSTALL_EPOCHS = b"I"

_ENTRY = Struct(">cQ")
_STREAM = Struct(">cHIQ")
_META = Struct(">cHIQc")
_RECORD = Struct(">cHIQcQ")
_FORK_POINT = Struct(">cHIQcQQ")
_CHUNK = Struct(">cHIQcQI")
_EXPIRY = Struct(">cQHIQ")
_TASK = Struct(">cBIHQ")
_LEASE = Struct(">cIHQ")
_SLOT = Struct(">cIH")
_AUDIT = Struct(">cIQHQ")
_OBJECT = Struct(">cIQ")
_LISTING_SUFFIX = Struct(">cI")
_LISTING_VALUE = Struct(">HQ")
_U64 = Struct(">Q")
_U32 = Struct(">I")

MAX_U64 = 2**64 - 1


def _unpack(layout: Struct, data: bytes, description: str) -> tuple[Any, ...]:
    """Unpack a stored key or value, or raise ``CorruptData`` if it has the wrong length."""
    try:
        return layout.unpack(data)
    except struct.error:
        raise CorruptData(f"{description} has {len(data)} bytes, expected {layout.size}: {data[:64].hex()}") from None


def decode_path(value: bytes) -> str:
    """Decode a stored path, or raise ``CorruptData`` if it is not UTF-8."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        raise CorruptData(f"stored path is not valid UTF-8: {value[:64].hex()}") from None


def entry(index: int) -> bytes:
    """Return the key of a Raft log entry."""
    return _ENTRY.pack(b"E", index)


def entry_index(key: bytes) -> int:
    """Return the index in a log entry key, or raise ``CorruptData``."""
    return int(_unpack(_ENTRY, key, "log entry key")[1])


def epoch_of(key: bytes) -> int | None:
    """Return the install epoch in a DATA key, or None if this kind of key has no epoch."""
    offset = _epoch_offset(key)
    return int.from_bytes(key[offset : offset + 4], "big") if offset is not None else None


def with_epoch(key: bytes, epoch: int) -> bytes:
    """Return ``key`` with its install epoch replaced. A key without an epoch is returned unchanged."""
    offset = _epoch_offset(key)
    return key if offset is None else key[:offset] + _U32.pack(epoch) + key[offset + 4 :]


def _epoch_offset(key: bytes) -> int | None:
    match key[:1]:
        case b"S":
            return 3
        case b"W" | b"X":
            return 11
        case b"A" | b"T" | b"F" | b"J" | b"U" | b"P" | b"Q" | b"B" | b"D" | b"K":
            return 1
        case b"V":
            return 2
        case b"L":
            return len(key) - 4
        case _:
            return None


def slot_in(key: bytes, value: bytes) -> int | None:
    """Return the slot that a DATA pair belongs to, or None if it describes the group as a whole."""
    match key[:1]:
        case b"S":
            field = key[1:3]
        case b"T" | b"F" | b"J" | b"U" | b"P":
            field = key[5:7]
        case b"V":
            field = key[6:8]
        case b"W" | b"X":
            field = key[9:11]
        case b"Q":
            field = key[13:15]
        case b"L":
            field = value[:2]
        case _:
            return None
    return int.from_bytes(field, "big")


def slot_start(slot: int) -> bytes:
    """Return the lower bound of the ``S`` keys in ``slot``, which is above those of all lower slots."""
    return b"S" + slot.to_bytes(2, "big")


def session(session_id: int) -> bytes:
    """Return the key of a session."""
    return _ENTRY.pack(b"O", session_id)


def session_range() -> tuple[bytes, bytes]:
    """Return the half-open range of all session keys."""
    return session(0), session(MAX_U64) + b"\0"


def session_run_id(key: bytes) -> int:
    """Return the ID in a session key, or raise ``CorruptData``."""
    return int(_unpack(_ENTRY, key, "session key")[1])


def path(slot: int, epoch: int, stream_path: str) -> bytes:
    """Return the key that maps a path to its stream ID."""
    return _STREAM.pack(b"S", slot, epoch, 0) + stream_path.encode()


def decode_stream_id(value: bytes) -> int:
    """Decode the stream ID stored under a path key, or raise ``CorruptData``."""
    return int(_unpack(_U64, value, "stream ID")[0])


def encode_stream_id(stream_id: int) -> bytes:
    """Encode a stream ID as the value of a path key."""
    return _U64.pack(stream_id)


def meta(slot: int, epoch: int, stream_id: int) -> bytes:
    """Return the key of a stream's metadata."""
    return _META.pack(b"S", slot, epoch, stream_id, b"M")


def meta_ref(key: bytes) -> StreamRef | None:
    """Return the stream that a metadata key belongs to, or None if ``key`` is of another kind."""
    if len(key) != _STREAM.size + 1 or key[:1] != b"S" or key[-1:] != b"M":
        return None
    _, slot, _, stream_id = _STREAM.unpack(key[:-1])
    return StreamRef(slot, stream_id) if stream_id else None


def user_metadata(slot: int, epoch: int, stream_id: int) -> bytes:
    """Return the key of a stream's user metadata. It sorts after ``meta``, which must be a stream's first key."""
    return _META.pack(b"S", slot, epoch, stream_id, b"N")


def slot_end(key: bytes) -> bytes:
    """Return the exclusive upper bound of all keys with the same slot and install epoch as the stream key ``key``."""
    _, slot, epoch, _ = _STREAM.unpack(key[: _STREAM.size])
    return _STREAM.pack(b"S", slot, epoch, MAX_U64) + b"\xff"


def producer(slot: int, epoch: int, stream_id: int, producer_id: str) -> bytes:
    """Return the key of a producer's state in a stream."""
    return _STREAM.pack(b"S", slot, epoch, stream_id) + b"P" + producer_id.encode()


def producer_range(slot: int, epoch: int, stream_id: int) -> tuple[bytes, bytes]:
    """Return the half-open range of a stream's producer states. No byte in UTF-8 is 0xFF."""
    start = producer(slot, epoch, stream_id, "")
    return start, start + b"\xff"


def fork_point(slot: int, epoch: int, source_id: int, pinned_upto: int, fork_id: int) -> bytes:
    """Return the key of a fork in its source's index of fork points."""
    return _FORK_POINT.pack(b"S", slot, epoch, source_id, b"Q", pinned_upto, fork_id)


def fork_point_range(slot: int, epoch: int, source_id: int) -> tuple[bytes, bytes]:
    """Return the half-open range of a stream's index of fork points."""
    return fork_point(slot, epoch, source_id, 0, 0), fork_point(slot, epoch, source_id, MAX_U64, MAX_U64)


def fork_point_range_start(key: bytes) -> bytes:
    """Return the start of the ``fork_point_range`` that holds ``key``. Other kinds of keys yield no such start."""
    return key[: _META.size] + bytes(_FORK_POINT.size - _META.size)


def parse_fork_point(key: bytes) -> tuple[int, int]:
    """Return ``(pinned_upto, fork ID)`` of a fork point key, or raise ``CorruptData``."""
    *_, pinned_upto, fork_id = _unpack(_FORK_POINT, key, "fork point key")
    return int(pinned_upto), int(fork_id)


def final_message(slot: int, epoch: int, stream_id: int, producer_id: str) -> bytes:
    """Return the key of a lease's final message."""
    return _STREAM.pack(b"S", slot, epoch, stream_id) + b"O" + producer_id.encode()


def lease(slot: int, epoch: int, stream_id: int, producer_id: str) -> bytes:
    """Return the key of a lease in the lease index."""
    return _LEASE.pack(b"T", epoch, slot, stream_id) + producer_id.encode()


def lease_range(epoch: int, after: StreamRef | None) -> tuple[bytes, bytes]:
    """Return the half-open range of the lease index keys of all streams that sort after ``after``."""
    start = lease(after.slot, epoch, after.id + 1, "") if after is not None else lease(0, epoch, 0, "")
    return start, lease(DIRECTORY_SLOT + 1, epoch, 0, "")


def lease_ref(key: bytes) -> StreamRef:
    """Return the stream in a lease index key, or raise ``CorruptData``."""
    return StreamRef(*_unpack(_LEASE, key[: _LEASE.size], "lease index key")[2:])


def task(index: int, slot: int, epoch: int, stream_id: int) -> bytes:
    """Return the key of a stream in a task index."""
    return _TASK.pack(b"V", index, epoch, slot, stream_id)


def task_range(index: int, epoch: int, after: StreamRef | None) -> tuple[bytes, bytes]:
    """Return the half-open range of a task index's keys of all streams that sort after ``after``."""
    start = task(index, after.slot, epoch, after.id + 1) if after is not None else task(index, 0, epoch, 0)
    return start, task(index, 0, epoch + 1, 0)


def task_ref(key: bytes) -> StreamRef:
    """Return the stream in a task index key, or raise ``CorruptData``."""
    return StreamRef(*_unpack(_TASK, key, "task index key")[3:])


def intent(slot: int, epoch: int, fork_path: str) -> bytes:
    """Return the key of the intent that reserves a path."""
    return _SLOT.pack(b"F", epoch, slot) + fork_path.encode()


def intent_request(slot: int, epoch: int, fork_id: int) -> bytes:
    """Return the key of an intent's request."""
    return _SLOT.pack(b"J", epoch, slot) + _U64.pack(fork_id)


def queued_unpin(slot: int, epoch: int, fork_id: int) -> bytes:
    """Return the key of a fork's entry in the outbox."""
    return _SLOT.pack(b"U", epoch, slot) + _U64.pack(fork_id)


def pin(source_slot: int, epoch: int, fork_id: int) -> bytes:
    """Return the key of a fork's pin."""
    return _SLOT.pack(b"P", epoch, source_slot) + _U64.pack(fork_id)


def audit(pinned_ms: int, source_slot: int, epoch: int, fork_id: int) -> bytes:
    """Return the key of a pin in the audit index."""
    return _AUDIT.pack(b"Q", epoch, pinned_ms, source_slot, fork_id)


def parse_audit(key: bytes) -> tuple[int, int]:
    """Return ``(source slot, fork ID)`` of an audit index key, or raise ``CorruptData``."""
    _, _, _, source_slot, fork_id = _unpack(_AUDIT, key, "audit index key")
    return int(source_slot), int(fork_id)


def record(slot: int, epoch: int, stream_id: int, end: int) -> bytes:
    """Return the key of the record that ends at position ``end``."""
    return _RECORD.pack(b"S", slot, epoch, stream_id, b"R", end)


def chunk(record_key: bytes, index: int) -> bytes:
    """Return the key of a chunk. It sorts directly after its record, so every ``record_range`` covers both or none."""
    return record_key + _U32.pack(index)


def is_chunk(key: bytes) -> bool:
    """Return whether a key in a ``record_range`` is that of a chunk."""
    return len(key) == _CHUNK.size


def record_end(key: bytes) -> int:
    """Return the end position in the key of a record, chunk or extent, or raise ``CorruptData``."""
    return int(_unpack(_CHUNK if len(key) == _CHUNK.size else _RECORD, key, "record key")[5])


def record_range(slot: int, epoch: int, stream_id: int, *, after: int, upto: int) -> tuple[bytes, bytes]:
    """Return the half-open key range of a stream's records whose end position is in ``(after, upto]``."""
    return record(slot, epoch, stream_id, after + 1), record(slot, epoch, stream_id, upto + 1)


def extent(slot: int, epoch: int, stream_id: int, end: int) -> bytes:
    """Return the key of the block that ends at position ``end``."""
    return _RECORD.pack(b"S", slot, epoch, stream_id, b"X", end)


def extent_range(slot: int, epoch: int, stream_id: int, *, after: int, upto: int) -> tuple[bytes, bytes]:
    """Return the half-open key range of a stream's blocks whose end position is in ``(after, upto]``."""
    return extent(slot, epoch, stream_id, after + 1), extent(slot, epoch, stream_id, upto + 1)


def cold_extent(slot: int, epoch: int, stream_id: int, end: int) -> bytes:
    """Return the key of the cold extent that ends at position ``end``."""
    return _RECORD.pack(b"S", slot, epoch, stream_id, b"Y", end)


def cold_extent_range(slot: int, epoch: int, stream_id: int, *, after: int, upto: int) -> tuple[bytes, bytes]:
    """Return the half-open key range of a stream's cold extents whose end position is in ``(after, upto]``."""
    return cold_extent(slot, epoch, stream_id, after + 1), cold_extent(slot, epoch, stream_id, upto + 1)


def bucket_state(epoch: int) -> bytes:
    """Return the key of the group's use of the bucket."""
    return b"B" + _U32.pack(epoch)


def object_row(epoch: int, number: int) -> bytes:
    """Return the key of an object's row."""
    return _OBJECT.pack(b"D", epoch, number)


def object_blocks(epoch: int, number: int) -> bytes:
    """Return the key of the list of an object's blocks."""
    return _OBJECT.pack(b"K", epoch, number)


def records_start(key: bytes) -> bytes:
    """Return the lower bound of the record keys of the stream that ``key`` belongs to."""
    return key[: _STREAM.size] + b"R"


def records_end(slot: int, epoch: int, stream_id: int) -> bytes:
    """Return the exclusive upper bound of a stream's record keys."""
    return _STREAM.pack(b"S", slot, epoch, stream_id) + b"S"


def stream_range(slot: int, epoch: int, stream_id: int) -> tuple[bytes, bytes]:
    """Return the half-open range of a stream's keys, which excludes its path key and index entries."""
    return _STREAM.pack(b"S", slot, epoch, stream_id), _STREAM.pack(b"S", slot, epoch, stream_id + 1)


def listing(stream_path: str, epoch: int) -> bytes:
    """Return the listing index key of a path.

    Paths never contain NUL, so the NUL terminator makes a path sort before every path that it is a prefix of.
    """
    return b"L" + stream_path.encode() + _LISTING_SUFFIX.pack(b"\0", epoch)


def parse_listing(key: bytes) -> tuple[str, int]:
    """Return ``(path, epoch)`` of a listing index key, or raise ``CorruptData``."""
    size = _LISTING_SUFFIX.size
    return decode_path(key[1:-size]), int(_unpack(_LISTING_SUFFIX, key[-size:], "listing key")[1])


def listing_range(prefix: str, after: str, *, descending: bool = False) -> tuple[bytes, bytes]:
    """Return the half-open range of listing keys for paths that start with ``prefix`` and follow ``after``."""
    start = b"L" + prefix.encode()
    end = start + b"\xff"  # No byte in UTF-8 exceeds 0xF4.
    if not after:
        return start, end
    after_key = b"L" + after.encode()
    if descending:
        return start, min(end, after_key)
    # In the key of ``after`` itself, the path is followed by 0x00, so appending 0x01 skips only that key.
    return max(start, after_key + b"\1"), end


def listing_value(slot: int, stream_id: int) -> bytes:
    """Encode the value of a listing index entry."""
    return _LISTING_VALUE.pack(slot, stream_id)


def decode_listing_value(value: bytes) -> StreamRef:
    """Decode the value of a listing index entry, or raise ``CorruptData``."""
    return StreamRef(*_unpack(_LISTING_VALUE, value, "listing value"))


def usage(epoch: int, owner: str) -> bytes:
    """Return the key of an owner's storage usage."""
    return b"A" + _U32.pack(epoch) + owner.encode()


def usage_owner(key: bytes) -> str:
    """Return the owner in a usage key, or raise ``CorruptData``."""
    return decode_path(key[5:])


def expiry(wall: bool, due_ms: int, slot: int, epoch: int, stream_id: int) -> bytes:
    """Return a key in the wall-clock expiry index if ``wall`` is true, or else in the cluster-time index."""
    return _EXPIRY.pack(b"W" if wall else b"X", due_ms, slot, epoch, stream_id)


def expiry_range(wall: bool, until_ms: int) -> tuple[bytes, bytes]:
    """Return the half-open range of expiry index keys that are due at or before ``until_ms``."""
    kind = b"W" if wall else b"X"
    return kind, kind + _U64.pack(min(until_ms + 1, MAX_U64))


def parse_expiry(key: bytes) -> tuple[int, int, int]:
    """Return ``(due_ms, slot, stream ID)`` of an expiry index key, or raise ``CorruptData``."""
    _, due_ms, slot, _, stream_id = _unpack(_EXPIRY, key, "expiry index key")
    return int(due_ms), int(slot), int(stream_id)
