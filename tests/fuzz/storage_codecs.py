"""Fuzz targets for stored values and keys: valid ones round-trip, and invalid bytes raise a storage error."""

import struct
from collections.abc import Callable
from compression import zstd
from itertools import accumulate
from typing import Any
from zlib import crc32

from msgspec.structs import replace

from durable_streams_cluster.common.errors import CorruptData, NewerBuildRequired
from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.raft import Entry, EntryKind, HardState, Member, Membership, entry_crc
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.codecs import AppliedState, Origin, Proposal
from durable_streams_cluster.storage.rocksdb import reclaim
from durable_streams_cluster.streams import blocks
from durable_streams_cluster.streams import commands as c
from durable_streams_cluster.streams.group_state import GroupState
from durable_streams_cluster.streams.metadata import (
    ClosingBatch,
    CompactedPrefix,
    ForkParent,
    Generation,
    PrefixDraft,
    RequestedConfig,
    StreamMeta,
    StreamRef,
)
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.producers import ProducerState
from durable_streams_cluster.streams.records import Record, TimedRecord
from durable_streams_proto import slots
from tests.fuzz.assertions import assert_error_message
from tests.fuzz.data_provider import DataProvider

Decode = Callable[[bytes], Any]
CODECS: tuple[tuple[Callable[[Any], bytes], Decode], ...] = (
    (codecs.encode_meta, codecs.decode_meta),
    (codecs.encode_producer, codecs.decode_producer),
    (codecs.encode_applied, codecs.decode_applied),
    (codecs.encode_proposals, codecs.decode_proposals),
    (codecs.encode_membership, codecs.decode_membership),
)


def try_decode[T](decode: Callable[[bytes], T], data: bytes) -> T | None:
    """Return the decoded value, or ``None`` if the decoder rejects the data. Any other exception is a failure."""
    try:
        return decode(data)
    except (CorruptData, NewerBuildRequired) as error:
        assert_error_message(error)
        return None


def check_values(data: bytes) -> None:
    """Check that any value that a decoder accepts round-trips."""
    encode, decode = CODECS[data[0] % len(CODECS)] if data else CODECS[0]
    for stored in (data[1:], bytes([codecs.FORMAT]) + data[1:]):
        value = try_decode(decode, stored)
        if value is not None:
            assert decode(encode(value)) == value
    record = try_decode(lambda value: codecs.decode_record(1 << 40, value), data)
    times = try_decode(codecs.record_times, data)
    assert record is None or (times is not None and codecs.encode_record(*times, record) == data)


def check_corruption(data: bytes) -> None:
    """Check that a truncated or extended value is rejected, and that a bit flip raises only a storage error."""
    provider = DataProvider(data)
    codec_index = provider.byte() % len(CODECS)
    encode, decode = CODECS[codec_index]
    value: Any = (draw_meta, draw_producer, draw_applied, draw_proposals, draw_membership)[codec_index](provider)
    stored = encode(value)
    assert decode(stored) == value
    end = provider.integer(len(stored) - 1)
    bit = provider.integer(len(stored) * 8 - 1)
    assert try_decode(decode, stored[:end]) is None, "accepted a truncated value"
    try_decode(decode, flip_bit(stored, bit))
    assert try_decode(decode, stored + b"\0" + provider.remaining()) is None, "accepted trailing bytes"


def check_blocks(data: bytes) -> None:
    """Check that a block round-trips, that damage is detected, and that whatever the decoder accepts is readable."""
    provider = DataProvider(data)
    records = []
    end = 0
    for _ in range(1 + provider.byte() % 4):
        appends = [b"x" + body for body in (b"", *provider.list_of(provider.chunk))]
        *boundaries, size = accumulate(map(len, appends))
        end += size
        record = Record(end, b"".join(appends), tuple(boundaries))
        records.append(TimedRecord(record, provider.integer(2**48), provider.integer(2**48)))
    stored = blocks.encode_block(blocks.Block.from_records(records))
    assert list(blocks.decode_block(stored).records_after(0)) == records
    noise = crc32(data)
    for corrupted in (flip_bit(stored, noise % (8 * len(stored))), stored[: noise % len(stored)], stored + b"\0", data):
        assert try_decode(blocks.decode_block, corrupted) is None
    # Give the damaged content a valid checksum, so that it reaches the decompressor and the checks of the columns.
    positions = stored[5:21]
    columns = zstd.decompress(stored[21:])
    for frame in (data, zstd.compress(data), zstd.compress(flip_bit(columns, noise % (8 * len(columns))))):
        block = try_decode(decode_whole_block, struct.pack(">BI", 7, crc32(positions + frame)) + positions + frame)
        if block is not None:
            appends = [body for timed in block.records_after(0) for body in timed.record.load().appends]
            assert appends == [body for merged in block.merged_records(0) for body in merged.appends]
            assert all(appends)
            assert sum(map(len, appends)) == end


def decode_whole_block(stored: bytes) -> blocks.Block:
    block = blocks.decode_block(stored)
    assert block.timing.wall_ms
    return block


def flip_bit(stored: bytes, bit: int) -> bytes:
    corrupted = bytearray(stored)
    corrupted[bit // 8] ^= 1 << bit % 8
    return bytes(corrupted)


def check_checksums(data: bytes) -> None:
    """Check that log entries and hard states decode only if their checksum matches."""
    provider = DataProvider(data)
    index = provider.integer()
    check_entry(provider, index)
    check_hard_state(provider)
    rest = provider.remaining()
    try_decode(lambda value: codecs.decode_entry(index, value), rest)
    try_decode(codecs.decode_hard_state, rest)
    checksummed = struct.pack(">BQI", codecs.FORMAT, len(rest), crc32(rest)) + rest
    state = try_decode(codecs.decode_hard_state, checksummed)
    assert state is None or isinstance(state, HardState)


def check_entry(provider: DataProvider, index: int) -> None:
    without_crc = Entry(
        Term(provider.integer()),
        Index(index),
        provider.choice(tuple(EntryKind)),
        provider.integer(2**16 - 1),
        provider.integer(),
        provider.integer(),
        provider.chunk(),
    )
    entry = replace(without_crc, crc=entry_crc(without_crc))
    stored = codecs.encode_entry(entry)
    assert codecs.decode_entry(index, stored) == entry
    bit = provider.integer(len(stored) * 8 - 1)
    end = provider.integer(len(stored) - 1)
    for corrupted in (flip_bit(stored, bit), stored[:end], stored + b"\0"):
        assert try_decode(lambda value: codecs.decode_entry(index, value), corrupted) is None, corrupted
    assert try_decode(lambda value: codecs.decode_entry(index ^ 1, value), stored) is None


def check_hard_state(provider: DataProvider) -> None:
    state = HardState(Term(provider.integer()), provider.optional(lambda: NodeId(provider.text())))
    stored = codecs.encode_hard_state(state)
    assert codecs.decode_hard_state(stored) == state
    bit = provider.integer(len(stored) * 8 - 1)
    end = provider.integer(len(stored) - 1)
    for corrupted in (flip_bit(stored, bit), stored[:end], stored + b"\0"):
        assert try_decode(codecs.decode_hard_state, corrupted) is None


def check_keys(data: bytes) -> None:
    """Check that keys round-trip and sort like their components, and that invalid keys raise only ``CorruptData``."""
    provider = DataProvider(data)
    for parse in (
        keys.entry_index,
        keys.record_end,
        keys.decode_stream_id,
        keys.parse_expiry,
        keys.parse_listing,
        keys.decode_path,
    ):
        try_decode(parse, data)
    parts = draw_record_key(provider)
    other_parts = draw_record_key(provider)
    slot, epoch, stream_id, end = parts
    is_wall_clock = provider.boolean()
    at_ms = provider.integer()
    assert keys.entry_index(keys.entry(end)) == end
    assert keys.record_end(keys.record(*parts)) == end
    assert keys.decode_stream_id(keys.encode_stream_id(stream_id)) == stream_id
    assert keys.parse_expiry(keys.expiry(is_wall_clock, at_ms, slot, epoch, stream_id)) == (at_ms, slot, stream_id)
    assert (keys.record(*parts) < keys.record(*other_parts)) == (parts < other_parts)
    low, high = keys.stream_range(slot, epoch, stream_id)
    name = provider.text().replace("\0", "")
    for key in (keys.meta(slot, epoch, stream_id), keys.producer(slot, epoch, stream_id, name), keys.record(*parts)):
        assert low <= key < high
    assert keys.record(*parts) < keys.records_end(slot, epoch, stream_id)
    assert keys.producer(slot, epoch, stream_id, name) < keys.record(slot, epoch, stream_id, 0)
    other = keys.record(*other_parts)
    assert (low <= other < high) == (parts[:3] == other_parts[:3])
    after = provider.integer(2**63)
    upto = provider.integer(2**63)
    key_range = keys.record_range(slot, epoch, stream_id, after=after, upto=upto)
    assert (key_range[0] <= keys.record(*parts) < key_range[1]) == (after < end <= upto)
    deleted_range = reclaim.DeletedRange(low, high, provider.integer())
    assert (
        reclaim.decode_marker(reclaim.marker_key(deleted_range), reclaim.marker_value(deleted_range)) == deleted_range
    )
    try_decode(lambda value: reclaim.decode_marker(b"\1" + value, value), data)
    first, last = keys.expiry_range(is_wall_clock, at_ms)
    assert at_ms == keys.MAX_U64 or first <= keys.expiry(is_wall_clock, at_ms, slot, epoch, stream_id) < last
    assert keys.decode_path(name.encode()) == name
    assert slots.slot_of(name) <= slots.DIRECTORY_SLOT
    assert keys.parse_listing(keys.listing(name, epoch)) == (name, epoch)
    longer = name + provider.text().replace("\0", "") + "x"
    assert keys.listing(name, epoch) < keys.listing(longer, other_parts[1])


def draw_record_key(provider: DataProvider) -> tuple[int, int, int, int]:
    """Return a slot, an install epoch, a stream ID and a position."""
    return (
        provider.integer(slots.DIRECTORY_SLOT),
        provider.integer(2**32 - 1),
        1 + provider.integer(2**64 - 3),
        provider.integer(),
    )


def draw_offset(provider: DataProvider) -> Offset:
    return Offset(provider.integer(), provider.integer())


def draw_fork(provider: DataProvider) -> c.Fork:
    return c.Fork(provider.text(), provider.optional(lambda: draw_offset(provider)), provider.integer())


def draw_meta(provider: DataProvider) -> StreamMeta:
    number = provider.integer
    requested = RequestedConfig(
        provider.optional(provider.text),
        provider.optional(number),
        provider.optional(number),
        provider.optional(lambda: draw_fork(provider)),
    )
    return StreamMeta(
        path=provider.text(),
        content_type=provider.text(),
        requested=requested,
        created_at=number(),
        touched_at=number(),
        tail=number(),
        generations=tuple(provider.list_of(lambda: Generation(number(), number()))),
        awaits_first_append=provider.boolean(),
        closed=provider.boolean(),
        closing_batch=provider.optional(lambda: ClosingBatch(provider.text(), number(), number())),
        stream_seq=provider.optional(provider.chunk),
        ttl_s=provider.optional(number),
        expires_at_ms=provider.optional(number),
        parent=provider.optional(
            lambda: ForkParent(
                StreamRef(number(), number()), provider.text(), number(), (number(),), number(), number()
            )
        ),
        forks=number(),
        deleted=provider.boolean(),
        producer_bytes=number(),
        expiry_due=provider.optional(number),
        head=number(),
        freed=number(),
        max_bytes=provider.optional(number),
        owner=provider.optional(provider.text),
        compacted_prefix=provider.optional(
            lambda: CompactedPrefix(number(), number(), number(), number(), number(), number())
        ),
        draft=provider.optional(lambda: PrefixDraft(number(), number())),
    )


def draw_producer(provider: DataProvider) -> ProducerState:
    distances = b"".join(b"%d " % distance for distance in provider.list_of(provider.integer, 63))
    return ProducerState(provider.integer(), provider.integer(), provider.integer(), distances)


def draw_applied(provider: DataProvider) -> AppliedState:
    return AppliedState(
        provider.integer(),
        provider.integer(),
        provider.integer(),
        GroupState(provider.integer(), provider.integer(), provider.integer()),
    )


def draw_membership(provider: DataProvider) -> Membership:
    def member() -> Member:
        return Member(
            NodeId(provider.text()), provider.integer(), provider.text(), provider.boolean(), provider.boolean()
        )

    return Membership(tuple(provider.list_of(member)), tuple(provider.list_of(provider.integer)))


def draw_proposals(provider: DataProvider) -> list[Proposal]:
    return provider.list_of(lambda: Proposal(Origin(provider.integer(), provider.integer()), draw_command(provider)))


def draw_command(provider: DataProvider) -> c.Command:
    text = provider.text
    number = provider.integer
    optional = provider.optional
    match provider.byte() % 9:
        case 0:
            fork = optional(lambda: draw_fork(provider))
            expiry = (optional(number), optional(number))
            limits = (optional(number), optional(number))
            return c.Create(text(), optional(text), *expiry, provider.boolean(), provider.chunk(), fork, *limits)
        case 1:
            producer = optional(lambda: c.Producer(text(), number(), number()))
            if_match = optional(lambda: draw_offset(provider))
            return c.Append(
                text(),
                optional(text),
                provider.chunk(),
                provider.boolean(),
                optional(provider.chunk),
                producer,
                if_match,
            )
        case 2:
            return c.Delete(text())
        case 3:
            return c.Touch(text(), number())
        case 4:
            return c.Expire(text(), number(), number())
        case 5:
            return c.Trim(text(), number(), number())
        case 6:
            records = tuple(provider.list_of(lambda: c.CompactedRecord(number(), provider.chunk())))
            return c.Compact(text(), number(), number(), records, number(), number(), number(), number())
        case 7:
            return c.Delete(text(), number())
        case _:
            return c.RescheduleExpiry(text(), number())
