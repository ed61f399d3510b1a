"""The format of a block: consecutive records of one stream, compressed together (docs/design/storage.md#packed-blocks).

A block starts with the format byte, a CRC-32 of everything after it, and the start and end positions (u64). The rest is
one Zstandard frame that holds ``_Columns`` as a MessagePack array.
"""

import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from compression import zstd
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import accumulate
from operator import add, sub
from typing import Annotated, NamedTuple
from zlib import crc32

import msgspec

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.limits import KIB, MAX_APPEND_BYTES
from durable_streams_cluster.streams.records import Record, TimedRecord

MAX_BLOCK_BYTES = 256 * KIB
MAX_BLOCK_APPENDS = 4_096
"""The two limits bound the work of a small read, which decodes a whole block, and of a trim, which rewrites one.

Only a block in the bucket can have more bytes, and only if it holds a single record.
"""
MAX_BLOCK_MEMORY_BYTES = 3 * MAX_BLOCK_BYTES
"""An upper bound on the memory of a decoded block together with its encoded form."""
_MAX_COLUMN_BYTES = 32 * MAX_BLOCK_APPENDS
_MAX_MERGED_APPENDS = 250
"""Maximum appends per record of ``Block.merged_records``, because readers check their limits between records."""
_ZSTD_LEVEL = 3

_FORMAT_BYTE = bytes([7])  # The lower numbers are the record formats of ``storage.codecs``.
_PREFIX = struct.Struct(">cI")
_RANGE = struct.Struct(">QQ")
_HEADER_BYTES = _PREFIX.size + _RANGE.size
_MSGPACK_ARRAY_OF_FIVE = b"\x95"
_INCONSISTENT = "cannot decode block: its columns are truncated or inconsistent"

_Counts = Annotated[list[Annotated[int, msgspec.Meta(gt=0)]], msgspec.Meta(min_length=1, max_length=MAX_BLOCK_APPENDS)]


class _Columns(NamedTuple):
    append_sizes: _Counts
    appends_per_record: msgspec.Raw
    cluster_ms_deltas: msgspec.Raw
    clock_offset_deltas: msgspec.Raw
    """The changes of wall time minus cluster time, which are nearly always 0."""
    body: bytes


_decoder = msgspec.msgpack.Decoder(_Columns)
_timing_decoder = msgspec.msgpack.Decoder(tuple[_Counts, list[int], list[int]])


class Timing(NamedTuple):
    """The grouping of a block's appends into records, and the times of each record."""

    record_edges: Sequence[int]
    """The index in ``Block.edges`` of the start of the block, and then of the end of each record."""
    cluster_ms: Sequence[int]
    wall_ms: Sequence[int]


@dataclass(frozen=True)
class Block:
    """A decoded block. All positions are byte positions in the stream."""

    body: bytes
    edges: Sequence[int]
    """The start position of the block, and then the end position of each append."""
    load_timing: Callable[[], Timing]

    @classmethod
    def from_records(cls, records: Sequence[TimedRecord]) -> Block:
        """Build a block from one or more consecutive records."""
        stored, cluster_ms, wall_ms = zip(*records, strict=True)
        edges = [stored[0].start]
        record_edges = [0]
        for record in stored:
            edges += record.ends if record.boundaries else (record.end,)
            record_edges.append(len(edges) - 1)
        return cls(
            b"".join(record.body for record in stored), edges, partial(Timing, record_edges, cluster_ms, wall_ms)
        )

    @cached_property
    def timing(self) -> Timing:
        """The records and their times, which are decoded on demand because most reads do not need them."""
        return self.load_timing()

    @property
    def memory_bytes(self) -> int:
        """An upper bound on the memory of a block that ``decode_block`` returned."""
        return KIB + len(self.body) + 60 * len(self.edges)

    def record_index(self, position: int) -> int:
        """Return the index of the first record that ends after ``position``, or the number of records."""
        return max(0, bisect_left(self.timing.record_edges, bisect_right(self.edges, position)) - 1)

    def record(self, index: int) -> TimedRecord:
        """Return a record as it was stored before packing."""
        record_edges, cluster_ms, wall_ms = self.timing
        return TimedRecord(self._merge(record_edges[index], record_edges[index + 1]), cluster_ms[index], wall_ms[index])

    def records_after(self, position: int) -> Iterator[TimedRecord]:
        """Iterate over the original records that end after ``position``."""
        return map(self.record, range(self.record_index(position), len(self.timing.wall_ms)))

    def merged_records(self, position: int) -> Iterator[Record]:
        """Yield the data after ``position`` as a few records of many appends, which is much faster to read."""
        count = len(self.edges) - 1
        for first in range(max(0, bisect_right(self.edges, position) - 1), count, _MAX_MERGED_APPENDS):
            yield self._merge(first, min(count, first + _MAX_MERGED_APPENDS)).between(position, self.edges[-1])

    def _merge(self, first: int, last: int) -> Record:
        """Return the appends between two indexes of ``edges`` as one record."""
        base = self.edges[0]
        start = self.edges[first]
        end = self.edges[last]
        boundaries = tuple([edge - start for edge in self.edges[first + 1 : last]])
        return Record(end, self.body[start - base : end - base], boundaries)

    def between(self, low: int, high: int) -> Block:
        """Return the part between two different positions within the block."""
        first_edge = bisect_right(self.edges, low)
        last_edge = bisect_left(self.edges, high)
        first = self.record_index(low)
        last = self.record_index(high - 1) + 1
        edges = [low, *self.edges[first_edge:last_edge], high]
        record_edges, cluster_ms, wall_ms = self.timing
        record_edges = [0, *(edge - first_edge + 1 for edge in record_edges[first + 1 : last]), len(edges) - 1]
        body = self.body[low - self.edges[0] : high - self.edges[0]]
        return Block(body, edges, partial(Timing, record_edges, cluster_ms[first:last], wall_ms[first:last]))


def _deltas(values: Sequence[int]) -> list[int]:
    return list(map(sub, values[1:], values, strict=False))


def _running_sums(deltas: Iterable[int], initial: int | None = None) -> Sequence[int]:
    sums = list(accumulate(deltas, initial=initial))
    return array("q", struct.Struct(f"{len(sums)}q").pack(*sums))  # The array itself converts integers more slowly.


def encode_block(block: Block) -> bytes:
    """Encode a block. The result may differ between versions of Zstandard."""
    record_edges, cluster_ms, wall_ms = block.timing
    columns = (
        _deltas(block.edges),
        _deltas(record_edges),
        _deltas([0, *cluster_ms]),
        _deltas([0, *map(sub, wall_ms, cluster_ms, strict=True)]),
        block.body,
    )
    compressor = zstd.ZstdCompressor(_ZSTD_LEVEL)
    parts = [_RANGE.pack(block.edges[0], block.edges[-1]), compressor.compress(_MSGPACK_ARRAY_OF_FIVE)]
    # The flush gives each column its own entropy tables.
    parts += [compressor.compress(msgspec.msgpack.encode(column), compressor.FLUSH_BLOCK) for column in columns]
    content = b"".join((*parts, compressor.flush()))
    return _PREFIX.pack(_FORMAT_BYTE, crc32(content)) + content


def is_intact(value: bytes) -> bool:
    """Return whether a value has the format byte and the checksum of a block."""
    return len(value) > _HEADER_BYTES and _PREFIX.unpack_from(value) == (
        _FORMAT_BYTE,
        crc32(memoryview(value)[_PREFIX.size :]),
    )


def block_range(value: bytes) -> tuple[int, int]:
    """Return the start and end positions of an encoded block, or raise ``CorruptData``."""
    if not is_intact(value):
        raise CorruptData("cannot decode block: unknown format or checksum mismatch")
    return _RANGE.unpack_from(value, _PREFIX.size)


def decode_block(value: bytes) -> Block:
    """Decode a block, or raise ``CorruptData``. So can the first use of its ``timing``."""
    start, end = block_range(value)
    decompressor = zstd.ZstdDecompressor()
    max_bytes = min(abs(end - start), MAX_APPEND_BYTES) + _MAX_COLUMN_BYTES
    try:
        sizes, *timing, body = _decoder.decode(decompressor.decompress(memoryview(value)[_HEADER_BYTES:], max_bytes))
        edges = _running_sums(sizes, start)
    except (zstd.ZstdError, msgspec.DecodeError, struct.error, RecursionError) as error:
        raise CorruptData(f"cannot decode block: {error}") from error
    if not (decompressor.eof and edges[-1] == end == start + len(body)):
        raise CorruptData(_INCONSISTENT)
    return Block(body, edges, partial(_decode_timing, msgspec.msgpack.encode(timing), len(sizes)))


def _decode_timing(columns: bytes, append_count: int) -> Timing:
    try:
        counts, cluster_deltas, offset_deltas = _timing_decoder.decode(columns)
        wall_deltas = map(add, cluster_deltas, offset_deltas, strict=False)
        timing = Timing(_running_sums(counts, 0), _running_sums(cluster_deltas), _running_sums(wall_deltas))
    except (msgspec.DecodeError, struct.error) as error:
        raise CorruptData(f"cannot decode block: {error}") from error
    if not (timing.record_edges[-1] == append_count and len(counts) == len(cluster_deltas) == len(offset_deltas)):
        raise CorruptData(_INCONSISTENT)
    return timing
