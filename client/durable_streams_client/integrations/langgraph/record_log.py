"""A log of immutable records in one stream, with read-ahead and a cache.

Each append is one record, and its address is the offset at which it ends. Every append is conditional on the tail. That
serializes writers, and makes it safe to resend an append.

A cached record is never stale, because an address is never reused. The tail is not cached: every operation reads it
from the cluster, and follows only the addresses that it finds there.

Consecutive records form *segments* of limited size. After a cache miss, the reader also fetches the earlier records of
the segment, because related records are usually written at about the same time.
"""

import struct
from collections import OrderedDict
from typing import NamedTuple
from uuid import uuid4

import ormsgpack

from durable_streams_client.client import Client
from durable_streams_client.errors import OffsetMismatchError, StreamNotFoundError
from durable_streams_client.integrations._writes import ensure_stream, retry_write
from durable_streams_client.types import Offset

CONTENT_TYPE = "application/vnd.durable-streams.map"
MAX_SEGMENT_BYTES = 256 * 1024
MAX_CACHE_BYTES = 16 * 1024 * 1024
_CACHE_ENTRY_OVERHEAD_BYTES = 300
_LENGTHS = struct.Struct("!II")
"""The start of a record: the lengths of its header and its payload."""


class _Header(NamedTuple):
    log_id: bytes
    """A random ID. It keeps cache entries apart even if a new cluster repeats the offsets of an earlier one."""
    previous: Offset
    """The address of the previous record."""
    segment_index: int
    """The number of earlier records in the segment."""
    segment_bytes: int
    """The size of those records."""


class _Record(NamedTuple):
    header: _Header
    payload: bytes
    size_bytes: int


class RecordCache:
    """The payloads of recently used records, by log ID and address."""

    def __init__(self) -> None:
        self._payloads: OrderedDict[tuple[bytes, Offset], bytes] = OrderedDict()
        self._size_bytes = 0

    def get(self, log_id: bytes, address: Offset) -> bytes | None:
        """Return a payload, or None if it is not cached."""
        payload = self._payloads.get((log_id, address))
        if payload is not None:
            self._payloads.move_to_end((log_id, address))
        return payload

    def add(self, log_id: bytes, address: Offset, payload: bytes) -> None:
        """Add a payload, and evict the least recently used ones if the cache is full."""
        if self.get(log_id, address) is not None:
            return
        self._payloads[log_id, address] = payload
        self._size_bytes += len(payload) + _CACHE_ENTRY_OVERHEAD_BYTES
        while self._size_bytes > MAX_CACHE_BYTES:
            _, evicted = self._payloads.popitem(last=False)
            self._size_bytes -= len(evicted) + _CACHE_ENTRY_OVERHEAD_BYTES


class RecordLog:
    """A handle to the log for one operation. Call ``refresh`` before ``read`` or ``try_append``.

    Attributes:
        tail: The address of the newest known record.
    """

    def __init__(self, client: Client, path: str, cache: RecordCache) -> None:
        self._stream = client.stream(path, content_type=CONTENT_TYPE)
        self._timeout_s = client.session.timeout()
        self._cache = cache
        self._newest = _Record(_Header(b"", "", 0, 0), b"", 0)
        self.tail: Offset = ""

    @property
    def newest_payload(self) -> bytes:
        """The payload of the record at ``tail``."""
        return self._newest.payload

    async def refresh(self) -> bool:
        """Read the newest record, and return whether the stream exists."""
        try:
            page = await self._stream.read(tail=1, limit=1)
        except StreamNotFoundError:
            return False
        if page.content_type != CONTENT_TYPE:
            raise ValueError(
                f"stream {self._stream.path!r} has the content type {page.content_type}, not {CONTENT_TYPE}: "
                "choose a prefix that no other streams use"
            )
        self._advance(page.next_offset, page.data)
        return True

    async def create(self, first_payload: bytes, ttl_s: int | None) -> None:
        """Create the stream unless it exists, and read the newest record."""
        body = _encode(_Header(uuid4().bytes, "", 0, 0), first_payload)
        await ensure_stream(self._stream, ttl_s, self._timeout_s, body)
        if not await self.refresh():
            raise StreamNotFoundError(f"stream {self._stream.path!r} was deleted directly after its creation")

    async def read_first(self) -> bytes:
        """Return the payload with which the log was created."""
        page = await self._stream.read(limit=1)
        return _decode(page.data)[0].payload

    async def read(self, address: Offset) -> bytes:
        """Return the payload of a record."""
        payload = self._cache.get(self._newest.header.log_id, address)
        if payload is not None:
            return payload
        record = await self._fetch(1, address)
        if record.header.segment_index:
            await self._fetch(record.header.segment_index, record.header.previous)
        return record.payload

    async def try_append(self, payload: bytes) -> bool:
        """Append a record at the known tail exactly once. If another writer was first, refresh and return False."""
        previous = self._newest.header
        segment_bytes = previous.segment_bytes + self._newest.size_bytes
        if segment_bytes + len(payload) > MAX_SEGMENT_BYTES:
            header = _Header(previous.log_id, self.tail, 0, 0)
        else:
            header = _Header(previous.log_id, self.tail, previous.segment_index + 1, segment_bytes)
        body = _encode(header, payload)

        async def attempt() -> bool:
            try:
                address = (await self._stream.append(body, if_match=self.tail)).next_offset
            except OffsetMismatchError:
                newest = await self._stream.read(tail=1, limit=1)
                # The record at the old tail may be from an earlier attempt. Read it after `newest`: if the stream has
                # been recreated, this read fails, and `newest`, which belongs to the new stream, is never used.
                winner = await self._stream.read(self.tail, limit=1)
                if winner.data != body:
                    self._advance(newest.next_offset, newest.data)
                    return False
                address = winner.next_offset
            self._advance(address, body)
            return True

        return await retry_write(attempt, self._timeout_s)

    def _advance(self, tail: Offset, data: bytes) -> None:
        self.tail = tail
        self._newest = _decode(data)[-1]
        self._cache.add(self._newest.header.log_id, tail, self._newest.payload)

    async def _fetch(self, count: int, before: Offset) -> _Record:
        """Read the records that end at an address into the cache, and return the last one."""
        page = await self._stream.read(tail=count, before=before)
        records = _decode(page.data)
        address = page.next_offset
        for record in reversed(records):
            self._cache.add(record.header.log_id, address, record.payload)
            address = record.header.previous
        return records[-1]


def _encode(header: _Header, payload: bytes) -> bytes:
    packed_header = ormsgpack.packb(tuple(header))
    return _LENGTHS.pack(len(packed_header), len(payload)) + packed_header + payload


def _decode(data: bytes) -> list[_Record]:
    records = []
    start = 0
    while start < len(data):
        header_bytes, payload_bytes = _LENGTHS.unpack_from(data, start)
        header_start = start + _LENGTHS.size
        payload_start = header_start + header_bytes
        end = payload_start + payload_bytes
        header = _Header(*ormsgpack.unpackb(data[header_start:payload_start]))
        records.append(_Record(header, data[payload_start:end], end - start))
        start = end
    return records
