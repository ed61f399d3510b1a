"""Validation of the requests that gateways send on links.

A link carries the server's own commands, which have fields that only a node may set, and numbers that the state machine
assumes to be in range. The guard admits only what a client's request can produce, within this node's limits. It does
not parse bodies again: the gateway has done that, and its token may replace any stream anyway.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from durable_streams_cluster.api import validation
from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.api.interface import (
    Listing,
    OffsetSentinel,
    Page,
    PrefixShard,
    ReadRejected,
    ReadStart,
    StreamInfo,
    Tail,
    Watch,
)
from durable_streams_cluster.api.validation import MAX_READ_COUNT, BadRequest, validate_integer
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.grpc_api import codec
from durable_streams_cluster.grpc_api.write import count_append
from durable_streams_cluster.routing.shard_service import ShardService
from durable_streams_cluster.storage.codecs import Session
from durable_streams_cluster.streams.commands import (
    Append,
    CloseSession,
    Create,
    Delete,
    RenewLease,
    ReplaceMetadata,
    SetLifetime,
    Trim,
    WriteCommand,
)
from durable_streams_cluster.streams.metadata import DEFAULT_CONTENT_TYPE
from durable_streams_cluster.streams.offsets import MAX_OFFSET_PART, Offset
from durable_streams_cluster.streams.outcomes import NotFound, SoftDeleted
from durable_streams_cluster.telemetry.metrics import LatencySampler, Metrics

MAX_OWNER_CHARS = 2000
"""Maximum length of an owner: a token's issuer and subject, or the name of an entry in the auth file."""

_NODE_ONLY = "has a field that only a node may set"


class LinkGuard:
    """The ``ShardService`` of a gateway's link. Every method raises BadRequest for an invalid request."""

    def __init__(
        self, streams: ShardService, validate_path: Callable[[str], str], limits: Limits, metrics: Metrics
    ) -> None:
        self._streams = streams
        self._validate_path = validate_path
        self._limits = limits
        self._metrics = metrics
        self._valid_content_type = DEFAULT_CONTENT_TYPE
        """The content type that was validated last. Consecutive appends usually have the same one."""
        self._sampler = LatencySampler(metrics.grpc_call_seconds["Link"], metrics.monotonic_ns)
        self._checks: Mapping[type, Callable[[Any], None]] = {
            Create: self._check_create,
            RenewLease: self._check_renew_lease,
            Delete: lambda _: None,
            Trim: lambda trim: _check_offset(Offset(trim.generation, trim.before), "offset"),
            ReplaceMetadata: _check_replace_metadata,
            SetLifetime: _check_set_lifetime,
        }
        """The check of each command other than ``Append`` that a gateway may send, by its exact type."""

    def last_stream_id(self, path: str) -> int:
        """Return the highest stream ID known here for the shard of ``path``."""
        return self._streams.last_stream_id(path)

    async def read_last_stream_id(self, path: str) -> int:
        """Return the highest stream ID of the shard of ``path``, with a linearizable read."""
        return await self._streams.read_last_stream_id(self._validate_path(path))

    def submit(self, command: WriteCommand) -> WriteFuture:
        """Validate and submit a write. Count it if it is an append that stores data."""
        if type(command) is not Append:
            self._check_other(command)
            return self._streams.submit(command)
        limits = self._limits
        body = command.body
        if command.exempt_bytes or command.quota is not None or command.reject_unless_noop or command.is_wake_event:
            raise BadRequest("command", _NODE_ONLY)
        self._validate_path(command.path)
        if command.content_type != self._valid_content_type or len(body) > limits.max_append_bytes:
            self._check_content(body, command.content_type)
        if not (body or command.close or command.release_lease):
            raise BadRequest("body", "must not be empty unless close is set")
        if (producer := command.producer) is not None:
            self._check_producer(producer.id, producer.epoch)
            validate_integer(producer.seq, "producer.seq")
        elif command.release_lease:
            raise BadRequest("release_lease", "requires producer")
        if command.expected_stream_id is not None:
            validation.validate_stream_id(command.expected_stream_id, "expected_stream_id")
        if command.stream_seq is not None:
            validation.validate_stream_seq(command.stream_seq, "stream_seq", limits)
        if command.if_match is not None:
            _check_offset(command.if_match, "if_match")
        future = self._streams.submit(command)
        future.add_done_callback(partial(count_append, self._metrics, len(body)))
        if self._sampler.skip:
            self._sampler.skip -= 1
        else:
            future.add_done_callback(self._sampler.start())
        return future

    async def close_session(self, command: CloseSession) -> Session | None:
        """Close the gateway's session."""
        return await self._streams.close_session(command)

    def _check_other(self, command: WriteCommand) -> None:
        properties = validation.validate_write_command(command)
        check = self._checks.get(type(command))
        if check is None:
            raise BadRequest("command", f"is {type(command).__name__}, which only a node may send")
        node_values = (getattr(command, field) for field in properties.node_only_fields)
        if any(value is not None and value is not False for value in node_values):
            raise BadRequest("command", _NODE_ONLY)
        self._validate_path(command.path)
        check(command)

    def _check_create(self, command: Create) -> None:
        validation.check_body_size(len(command.body), self._limits)
        self._check_content(b"", command.content_type)
        _check_lifetime(command)
        if len(command.owner or "") > MAX_OWNER_CHARS:
            raise BadRequest("owner", f"is longer than {MAX_OWNER_CHARS} characters")
        validate_integer(command.intent_id or 0, "intent_id")
        if (fork := command.fork) is not None:
            validation.validate_path(fork.source, "fork.source", self._limits.max_path_bytes)
            validate_integer(fork.sub_offset, "fork.sub_offset")
            if fork.offset is not None:
                _check_offset(fork.offset, "fork.offset")
        if command.user_metadata is not None:
            _check_metadata(command.user_metadata)
        if command.lease is not None:
            validation.validate_lease_duration(command.lease.duration_ms, "lease.duration_ms")
            validation.encode_final_message(command.lease.final_message, None, "lease.final_message")

    def _check_renew_lease(self, command: RenewLease) -> None:
        if command.expected_stream_id is not None:
            validation.validate_stream_id(command.expected_stream_id, "expected_stream_id")
        if command.holder is not None:
            self._check_producer(command.holder.producer_id, command.holder.epoch)
        if command.duration_ms is not None:
            validation.validate_lease_duration(command.duration_ms, "duration_ms")
        final_message = validation.encode_final_message(command.final_message or b"", None, "final_message")
        if final_message or command.content_type is not None:
            validation.validate_content_type(command.content_type or "", "content_type", self._limits)

    async def head(self, path: str) -> StreamInfo | NotFound | SoftDeleted:
        """Return a stream's metadata."""
        return await self._streams.head(self._validate_path(path))

    async def list_streams(
        self, prefix: str, after: str, limit: int, forks_of: str = "", *, descending: bool = False
    ) -> Listing:
        """Return one page of the listing."""
        return await self._streams.list_streams(
            prefix, after, codec.validate_list_request(prefix, after, limit), forks_of, descending=descending
        )

    def prefix_shards(self, prefix: str) -> Sequence[PrefixShard]:
        """Return the link's shard."""
        return self._streams.prefix_shards(validation.validate_prefix(prefix, "prefix", self._limits.max_path_bytes))

    async def read(
        self,
        path: str,
        at: ReadStart,
        max_bytes: int | None = None,
        *,
        limit: int | None = None,
        linearizable: bool = True,
    ) -> Page | ReadRejected:
        """Read up to one page."""
        if isinstance(at, Offset):
            _check_offset(at, "offset")
        elif isinstance(at, Tail):
            validate_integer(at.count, "tail", MAX_READ_COUNT)
            if at.max_bytes is not None:
                validation.validate_tail_bytes(at.max_bytes)
            if at.before is not None:
                _check_offset(at.before, "before")
        validate_integer(max_bytes or 0, "max_bytes")
        if limit is not None:
            validation.validate_read_limit(limit)
        return await self._streams.read(
            self._validate_path(path), at, max_bytes, limit=limit, linearizable=linearizable
        )

    def read_nowait(
        self, path: str, at: Offset | OffsetSentinel, max_bytes: int | None = None
    ) -> Page | ReadRejected | None:
        """Return None, so that every read is validated."""
        return None

    def watch(self, path: str) -> Watch:
        """Return a watch on the stream at ``path``."""
        return self._streams.watch(self._validate_path(path))

    def _check_content(self, body: bytes, content_type: str | None) -> None:
        if body:
            validation.check_body_size(len(body), self._limits)
        if body or content_type is not None:
            self._valid_content_type = validation.validate_content_type(
                content_type or "", "content_type", self._limits
            )

    def _check_producer(self, producer_id: str, epoch: int) -> None:
        codec.validate_producer_id(producer_id, "producer.id", self._limits)
        validate_integer(epoch, "producer.epoch")


def _check_offset(offset: Offset, field: str) -> None:
    validate_integer(offset.generation, field, MAX_OFFSET_PART)
    validate_integer(offset.position, field, MAX_OFFSET_PART)


def _check_replace_metadata(command: ReplaceMetadata) -> None:
    _check_metadata(command.user_metadata)
    validation.parse_metadata_precondition(command.if_match, "if_match")


def _check_set_lifetime(command: SetLifetime) -> None:
    validation.check_lifetime_is_changeable(command.path)
    _check_lifetime(command)
    if command.user_metadata is not None:
        _check_metadata(command.user_metadata)
    validation.parse_metadata_precondition(command.if_match, "if_match")
    if command.expected_stream_id is not None:
        validation.validate_stream_id(command.expected_stream_id, "expected_stream_id")


def _check_lifetime(command: Create | SetLifetime) -> None:
    validation.validate_ttl(command.ttl_s or 0, "ttl_s")
    validation.validate_expires_at(command.expires_at_ms or 0, "expires_at_ms")
    validation.check_single_expiry(command.ttl_s, command.expires_at_ms, "ttl_s", "expires_at_ms")


def _check_metadata(stored: str) -> None:
    """Reject metadata that is not in stored form, because responses copy it into an HTTP header."""
    if validation.encode_metadata(stored.encode(), "metadata") != stored:
        raise BadRequest("metadata", "must be compact ASCII text")
