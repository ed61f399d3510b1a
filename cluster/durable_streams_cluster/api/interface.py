"""The stream service interface that the HTTP API, the gRPC API and tests call.

A node implements it locally (``service``), and ``routing`` implements it for other processes. Writes resolve to the
replicated ``Outcome``, which includes rejections. Reads return a page or a rejection. A request that the node cannot
serve at present raises ``ClusterError``.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Protocol, Self

import msgspec
from msgspec.structs import replace

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.common.formats import EncodedStruct
from durable_streams_cluster.streams.commands import Create, WriteCommand
from durable_streams_cluster.streams.metadata import DEFAULT_CONTENT_TYPE, is_json, media_type
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import (
    ConfigMismatch,
    Created,
    NotFound,
    SoftDeleted,
    StreamClosed,
    TypeMismatch,
)
from durable_streams_cluster.streams.records import Record
from durable_streams_cluster.streams.repeated_create import StreamConfig


class OffsetSentinel(Enum):
    """Special start positions that a read accepts in place of an offset (PROTOCOL 8)."""

    START = "-1"
    NOW = "now"


class Tail(EncodedStruct, frozen=True):
    """A start position ``count`` messages before the end of the stream, or before the offset ``before``.

    In a stream that is not in JSON mode, each append counts as one message. Only ``max_bytes`` splits an append, so
    the read may start earlier.
    """

    count: int
    before: Offset | None = None
    """If set, the page ends exactly here. If the messages exceed the page size, the page holds the newest of them."""
    max_bytes: int | None = None
    """The most data to reach back over. A larger newest append is cut, unless the stream is in JSON mode."""


class Since(EncodedStruct, frozen=True):
    """A start position at the first append that was committed at or after a time, or at the tail if there is none."""

    unix_ms: int


class BytePosition(EncodedStruct, frozen=True):
    """A start position at the end of the append that holds a byte, or at the tail. Clients cannot request it.

    The page is empty: the read only finds the next offset after the byte, or after the head if the byte is trimmed.
    """

    position: int


ReadStart = Offset | OffsetSentinel | Tail | Since | BytePosition
"""The position at which a read starts. ``Page.start`` is the offset to which the node resolved it."""


class BadOffset(EncodedStruct, frozen=True):
    """Rejection: the offset is not at an append boundary of this stream, so the server never issued it."""


class OffsetGone(EncodedStruct, frozen=True):
    """Rejection: the offset belongs to an earlier stream at this path, or to data that is no longer retained."""

    first: Offset
    """The first retained offset."""


ReadRejected = NotFound | SoftDeleted | BadOffset | OffsetGone


def parse_numeric_id(stream_id: str) -> int:
    """Return the part of a ``Page.stream_id`` that ``Append.max_stream_id`` is compared with."""
    return int(stream_id.split("-")[1], 16)


class Page(msgspec.Struct, forbid_unknown_fields=True):
    """The result of one read: complete appends, in order.

    Readers of the same range share one page, so callers must not modify it.
    """

    stream_id: str
    """Permanent ID of the stream; see ``format_stream_id``. A stream recreated at the same path has a different ID."""
    content_type: str
    is_json: bool
    start: Offset
    next: Offset
    records: list[Record]
    up_to_date: bool
    """Whether the page reached the tail of the stream when it was built."""
    closed: bool
    """Whether the stream is closed and the page reaches its end."""
    ttl_s: int | None
    expires_at_ms: int | None
    encoded: dict[str, bytes]
    """Cache of encoded response bodies, which readers fill for later readers of the same page."""
    lag_bytes: int = 0
    """Bytes between the end of the page and the tail of the stream when the page was built."""
    after_cr: bool = False
    """Whether this text page starts with the LF of a CRLF whose CR ends the previous append."""
    generation_starts: tuple[Offset, ...] = ()
    """The start offset of each offset generation (see ``streams.offsets``) that has an append in this page.

    Set only for JSON streams whose HTTP responses carry the offsets of Durable State events
    (``http_api.event_offsets``).
    """

    compacted_upto: int = 0
    """The byte position before which compaction may have removed superseded changes (``streams.compaction``)."""
    at_start: bool = False
    """Whether the stream retains nothing before this page. Set only for a read from ``Tail`` or ``Since``."""

    @property
    def bodies(self) -> list[bytes]:
        """The body of each append."""
        return [body for record in self.records for body in record.appends]

    @property
    def is_contiguous(self) -> bool:
        """Whether the page is unaffected by compaction, so that each append starts where the previous one ends."""
        return self.start.position >= self.compacted_upto

    @property
    def size(self) -> int:
        """The total size of the appends, in bytes."""
        size = 0
        for record in self.records:  # Most pages have few records, for which ``sum`` takes three times as long.
            size += len(record.body)
        return size

    @property
    def content(self) -> bytes:
        """The response body: the concatenated appends, or an array of messages in JSON mode (PROTOCOL 9.1)."""
        if self.is_json:
            if "content" not in self.encoded:
                self.encoded["content"] = b"[" + b",".join(self.bodies) + b"]"
            return self.encoded["content"]
        return self.records[0].body if len(self.records) == 1 else b"".join([record.body for record in self.records])

    @property
    def is_sliceable(self) -> bool:
        """Whether the offsets within the page can be computed from the lengths of its bodies."""
        return self.start.generation == self.next.generation and self.is_contiguous

    def slice_from(self, at: Offset) -> Page | None:
        """Return the rest of the page from ``at``, or None unless one of its appends is known to start there."""
        if at == self.start:
            return self
        position = at.position
        is_inside = at.generation == self.start.generation and self.start.position < position < self.next.position
        if not (is_inside and self.is_sliceable):
            return None
        index, record = next((index, record) for index, record in enumerate(self.records) if position < record.end)
        skipped_bytes = position - record.start
        if skipped_bytes and not record.ends_at(position):
            return None
        previous_byte = (
            record.body[skipped_bytes - 1 : skipped_bytes] if skipped_bytes else self.records[index - 1].body[-1:]
        )
        records = [record.between(position, record.end), *self.records[index + 1 :]]
        splits_crlf = previous_byte == b"\r" and records[0].body[:1] == b"\n"
        after_cr = splits_crlf and media_type(self.content_type).startswith("text/")
        return replace(self, start=at, records=records, encoded={}, after_cr=after_cr, at_start=False)


class StreamInfo(EncodedStruct, frozen=True):
    """The public metadata of a stream (PROTOCOL 5.5)."""

    path: str
    stream_id: str
    """The same as ``Page.stream_id``."""
    content_type: str
    first_offset: Offset
    """The first retained offset."""
    next_offset: Offset
    """The tail offset."""
    closed: bool
    ttl_s: int | None
    expires_at_ms: int | None
    user_metadata: str
    """The application's JSON object, as compact ASCII text."""
    metadata_version: str
    """The version of ``user_metadata``, for the precondition of a replacement."""
    lease_duration_ms: int | None = None
    """The duration of the stream lease, while the stream has one."""
    lease_expired: bool = False
    """Whether the stream was closed by the expiry of its stream lease."""
    config: StreamConfig | None = None
    """The configuration that a repeated create must match. It is None only in a listing."""
    job_marker: str | None = None
    """The last marker of the stream's job as compact ASCII JSON, if there is one (see ``streams.jobs``)."""

    @property
    def is_json(self) -> bool:
        """Whether the stream is in JSON mode (PROTOCOL 9.1)."""
        return is_json(self.content_type)


class ListedStream(StreamInfo, frozen=True, kw_only=True):
    """A stream in a listing."""

    created_at_ms: int
    """Unix milliseconds."""
    last_append_at_ms: int | None
    """Unix milliseconds, or None if the stream has no append of its own."""
    size_bytes: int
    """The retained data, including what a fork inherits."""
    forked_from: str | None = None
    """The path of the source, if the stream is a fork. See ``Listing.hide_fork_sources``."""
    fork_offset: Offset | None = None
    """The offset at which the inherited data ends, if the stream is a fork."""
    fork_count: int = 0
    """The number of direct forks, including deleted ones that still have forks of their own."""
    shard: int | None = None
    """The shard that stores the stream, or None if the deployment has only one."""


class Listing(EncodedStruct, frozen=True):
    """One page of a stream listing."""

    streams: list[ListedStream]
    next: str | None
    """The value of ``after`` for the next page, or None if this is the last one. The next page may have no streams."""

    def hide_fork_sources(self, may_list: Callable[[str], bool]) -> Listing:
        """Return the page without the source paths that the caller may not list. They may belong to another tenant."""
        streams = [
            stream if stream.forked_from is None or may_list(stream.forked_from) else replace(stream, forked_from=None)
            for stream in self.streams
        ]
        return Listing(streams, self.next)


class ListingChanges(EncodedStruct, frozen=True):
    """The paths that one shard has created, deleted, closed or given new metadata or a marker, up to a log index."""

    index: int
    paths: list[str] | None
    """The paths, possibly with earlier changes. None if the caller must read the listing instead."""


@dataclass(frozen=True, eq=False)
class PrefixShard:
    """The streams that one shard has under a prefix.

    Attributes:
        list_streams: Takes ``after`` and ``limit``, as ``StreamService.list_streams`` does.
        wait_for_changes: Takes the index of its previous result, and waits until there are later changes or some
            seconds have passed. Given None, it returns the current index at once. It omits internal streams.
        owns: Returns whether a path belongs to this shard.
    """

    list_streams: Callable[[str, int], Awaitable[Listing]]
    wait_for_changes: Callable[[int | None], Awaitable[ListingChanges]]
    owns: Callable[[str], bool] = lambda _path: True


class Watch(Protocol):
    """A context manager that delivers change notifications for one stream.

    Enter it before reading, so that no change is missed between the read and the wait. To follow a stream's data, use
    ``api.live_cursor`` instead.
    """

    has_changed: bool
    """Whether the stream has changed since the last ``wait``. If so, the next ``wait`` returns immediately."""

    async def wait(self, timeout_s: float) -> bool:
        """Wait for a change since the last ``wait``. Return False if ``timeout_s`` seconds pass without one."""
        ...

    def wake(self) -> None:
        """Signal a change, which ends the current or next wait."""
        ...

    def set_callback(self, callback: Callable[[Page | None], None]) -> None:
        """Pass notifications to ``callback`` instead of signaling a change. Call it inside the context.

        The callback receives the page that was appended, or None if the change is unknown. The page may belong to a
        newer stream at the same path, and may start at any offset. The callback must be fast and must not raise. It
        may be called once more after the context has exited.
        """
        ...

    def __enter__(self) -> Self: ...

    def __exit__(self, *exc: object) -> None: ...


class ReadSource(Protocol):
    """A source of catch-up and live reads."""

    async def read(
        self,
        path: str,
        at: ReadStart,
        max_bytes: int | None = None,
        *,
        limit: int | None = None,
        linearizable: bool = True,
    ) -> Page | ReadRejected:
        """Read up to one page of complete appends, starting at ``at`` (PROTOCOL 5.6).

        Args:
            path: The stream's path.
            at: The position to start from. To continue a read, pass the ``next`` offset of its last page.
            max_bytes: A page size below the default. A page always holds at least one append, however large.
            limit: The page ends with the append that brings it to this many messages, counted as for ``Tail``.
            linearizable: If true, the read reflects every result that any client received before the call, and renews
                the stream's TTL. If false, it uses the local state, which may be stale but never moves backwards. That
                is enough after a change notification, or for a subsequent page.

        Raises:
            BadRequest: ``Tail.before`` is not an append boundary of the stream.
        """
        ...

    def watch(self, path: str) -> Watch:
        """Return a watch on the stream at ``path``."""
        ...


async def resolve_fork_content_type(streams: StreamService, path: str, source: str) -> str:
    """Return the content type to assume for the body of a fork request that specifies none.

    It is the type of the source or, failing that, of the stream that already exists at ``path``. If neither exists, it
    is the default type. If a source of another type is then created concurrently, the fork is rejected.
    """
    for candidate in (source, path):
        info = await streams.head(candidate)
        if isinstance(info, StreamInfo):
            return info.content_type
    return DEFAULT_CONTENT_TYPE


async def confirm_existing(streams: StreamService, command: Create) -> Created | ConfigMismatch | None:
    """Return the outcome that a create command has on an existing stream, or None if only submitting it can tell.

    The command is not submitted, so it cannot create a stream even if a delete is in flight. The TTL is not renewed.
    The result is None if there is no stream, and if the command has user metadata: comparing that would let a caller
    test guesses about metadata that it may not read.
    """
    if command.user_metadata is not None:
        return None
    info = await streams.head(command.path)
    if not isinstance(info, StreamInfo):
        return None
    assert info.config is not None
    if (mismatch := info.config.find_mismatch(command)) is not None:
        return mismatch
    return Created(
        existed=True,
        content_type=info.content_type,
        next_offset=info.next_offset,
        closed=info.closed,
        ttl_s=info.ttl_s,
        expires_at_ms=info.expires_at_ms,
    )


async def check_json_append(
    streams: StreamService, path: str
) -> NotFound | SoftDeleted | StreamClosed | TypeMismatch | None:
    """Return the rejection that takes precedence over the invalid JSON body of an append, if any (PROTOCOL 5.2)."""
    info = await streams.head(path)
    if not isinstance(info, StreamInfo):
        return info
    if info.closed:
        return StreamClosed(info.next_offset)
    return None if info.is_json else TypeMismatch(info.content_type)


class StreamService(ReadSource, Protocol):
    """Operations on streams, addressed by path. Every method may raise ``ClusterError``."""

    def last_stream_id(self, path: str) -> int:
        """Return the highest stream ID known here for the shard of ``path``. Its later streams have higher IDs."""
        ...

    async def read_last_stream_id(self, path: str) -> int:
        """Return the highest stream ID of the shard of ``path``, with a linearizable read."""
        ...

    def submit(self, command: WriteCommand) -> WriteFuture:
        """Submit a write, and return the future of its outcome.

        An error is either raised immediately or delivered through the future. One caller's writes to a stream are
        applied in call order, so the caller can pipeline them without waiting for results. Only an urgent command,
        such as a lease heartbeat, may overtake earlier writes. A destructive write never affects a stream that is
        created after its future has a result (see ``incarnation``).

        Raises:
            BadRequest: The command is too large, violates its prefix policy, or is not a ``WriteCommand``.
        """
        ...

    async def head(self, path: str) -> StreamInfo | NotFound | SoftDeleted:
        """Return a stream's metadata without renewing its TTL (PROTOCOL 5.5)."""
        ...

    async def list_streams(
        self, prefix: str, after: str, limit: int, forks_of: str = "", *, descending: bool = False
    ) -> Listing:
        """Return up to ``limit`` streams whose paths start with ``prefix`` and follow ``after`` in the listing.

        Paths are in UTF-8 byte order, which ``descending`` reverses. Deleted streams are omitted. So are internal
        streams, unless ``prefix`` starts with ``RESERVED_PREFIX``. The page ends early if it would exceed
        ``MAX_LISTING_BYTES``.

        If ``forks_of`` is set, only the direct and indirect forks of that path are listed, even if the streams between
        them are deleted. A page may then end early, or be empty, although more follow.
        """
        ...

    def prefix_shards(self, prefix: str) -> Sequence[PrefixShard]:
        """Return the shards that may have streams under ``prefix``. ``api.prefix_watch`` follows them."""
        ...

    def read_nowait(
        self, path: str, at: Offset | OffsetSentinel, max_bytes: int | None = None
    ) -> Page | ReadRejected | None:
        """Return the result of a linearizable ``read`` if it is available without waiting, otherwise None."""
        ...
