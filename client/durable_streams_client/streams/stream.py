"""A handle to one stream."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import uuid4

from durable_streams_client._internal.encoding import encode, encode_final_message, encode_metadata
from durable_streams_client.errors import ResultTooLargeError, StreamNotFoundError
from durable_streams_client.streams.attempt import Attempt
from durable_streams_client.streams.consumer import Consumer, OffsetStore
from durable_streams_client.streams.iterators import shield_items
from durable_streams_client.streams.job import JobState, follow_job
from durable_streams_client.streams.job_log import LogCursor, LogPage, LogUpdate, follow_log, read_log
from durable_streams_client.streams.lease import StreamLease, renew_lease
from durable_streams_client.streams.producer import Producer, ProducerConfig
from durable_streams_client.transport.session import Session
from durable_streams_client.types import (
    START,
    AppendRequest,
    AppendResult,
    CreateRequest,
    CreateResult,
    Fork,
    HeadResult,
    LeaseTerms,
    Metadata,
    Offset,
    Page,
    ReadBounds,
    RenewLeaseRequest,
    ReplaceMetadataRequest,
    SetLifetimeRequest,
    TrimRequest,
    WriterLease,
)
from durable_streams_proto.messages import NOT_FOUND_FOR_READER, NOT_FOUND_FOR_WRITER

DEFAULT_MAX_TOTAL_BYTES = 64 * 1024 * 1024
MAX_READ_COUNT = 10_000
"""The server's maximum for ``tail``."""


class Stream:
    """A lightweight handle to the stream at one path. Created by ``Client.stream``."""

    def __init__(self, session: Session, path: str, content_type: str | None = None) -> None:
        self._original_session = session
        self.path: str = path
        """The stream's path."""
        self.content_type: str | None = content_type
        """The stream's content type, or None if it has not been specified or fetched yet."""
        self._lease: StreamLease | None = None
        """The stream lease, if this handle has created the stream with one."""

    @property
    def _session(self) -> Session:
        return self._original_session.for_this_process()

    def __repr__(self) -> str:
        return f"Stream({self.path!r})"

    async def create(
        self,
        *,
        content_type: str | None = None,
        ttl_s: int | None = None,
        expires_at_ms: int | None = None,
        body: Any = b"",
        closed: bool = False,
        metadata: Metadata | None = None,
        lease: WriterLease | None = None,
        timeout_s: float | None = None,
    ) -> CreateResult:
        """Create the stream, or confirm that it exists with the same configuration (PROTOCOL 5.1).

        Args:
            content_type: The content type. ``application/json`` creates a stream of JSON messages. Defaults to the
                handle's content type, or else ``application/octet-stream``.
            ttl_s: Expire the stream this many seconds after its last append or read.
            expires_at_ms: Expire the stream at this Unix time, in milliseconds.
            body: The initial data, encoded as for ``append``. ``b""`` creates an empty stream.
            closed: Create the stream already closed.
            metadata: The user metadata, a JSON object of up to 4 KiB. If the stream exists, this must be None or equal
                its initial or current metadata.
            lease: A stream lease. Unless appends or heartbeats renew it, the cluster appends its final message and
                closes the stream. The producers of this handle send heartbeats. It cannot be combined with ``closed``.
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Returns:
            The stream's metadata. If ``existed`` is set, this request did not write ``body``.

        Raises:
            StreamExistsError: The stream exists with a different configuration.
            InvalidJsonError, TooLargeError: ``body`` is invalid JSON text or exceeds ``max-append-bytes``.
            QuotaExceededError: The stream's owner would exceed a quota.
            TypeError, ValueError: ``body`` does not suit the content type, or ``metadata`` is invalid.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
            OutcomeUnknownError: The request may or may not have taken effect.
        """
        effective_type = content_type or self.content_type
        initial_data = encode(body, effective_type or "application/octet-stream") if body != b"" else b""
        metadata_json = encode_metadata(metadata) if metadata is not None else None
        request = CreateRequest(
            self.path, effective_type, ttl_s, expires_at_ms, closed, initial_data, metadata_json=metadata_json
        )
        return await self._create(request, lease, timeout_s)

    async def fork(
        self,
        path: str,
        *,
        offset: Offset | None = None,
        sub_offset: int = 0,
        ttl_s: int | None = None,
        expires_at_ms: int | None = None,
        metadata: Metadata | None = None,
        lease: WriterLease | None = None,
        timeout_s: float | None = None,
    ) -> Stream:
        """Create a new stream that starts with this stream's data (PROTOCOL 4.2).

        Args:
            path: The path of the new stream.
            offset: The offset at which the fork diverges. Defaults to the tail.
            sub_offset: The number of additional messages (JSON streams) or bytes to inherit after ``offset``.
            ttl_s: Expire the fork this many seconds after its last append or read.
            expires_at_ms: Expire the fork at this Unix time, in milliseconds.
            metadata: The fork's user metadata, as for ``create``. It is not inherited from this stream.
            lease: The fork's stream lease, as for ``create``. It is not inherited from this stream.
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Returns:
            A handle to the fork.

        Raises:
            ForkSourceError: This stream does not exist or was deleted.
            StreamExistsError: A different stream exists at ``path``.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
            OutcomeUnknownError: The request may or may not have taken effect.
        """
        fork = Stream(self._session, path)
        metadata_json = encode_metadata(metadata) if metadata is not None else None
        has_final_message = lease is not None and lease.final_message is not None
        content_type = await self.get_content_type(timeout_s) if has_final_message else None
        request = CreateRequest(
            path,
            content_type,
            ttl_s,
            expires_at_ms,
            fork=Fork(self.path, offset, sub_offset),
            metadata_json=metadata_json,
        )
        await fork._create(request, lease, timeout_s)
        return fork

    async def append(
        self,
        data: Any,
        *,
        stream_seq: str | bytes | None = None,
        if_match: Offset | None = None,
        expected_stream_id: str | None = None,
        close: bool = False,
        timeout_s: float | None = None,
    ) -> AppendResult:
        """Append data to the stream and wait until a quorum has committed it (PROTOCOL 5.2).

        Attempts that certainly had no effect are retried until the timeout. Data is never resent after an ambiguous
        failure; use ``producer`` for idempotent retries.

        Args:
            data: For a JSON stream, a JSON-serializable value, stored as one message (even if it is a list), or
                ``bytes`` of JSON text, where a top-level array becomes one message per element. For other streams,
                ``bytes``, or a ``str``, which is encoded as UTF-8.
            stream_seq: The writer sequence (``Stream-Seq``). Must be bytewise greater than the last accepted one.
            if_match: Append only if this is the stream's current tail offset.
            expected_stream_id: The ``stream_id`` that ``head`` has returned. If the stream has been deleted and created
                again, the append fails with ``StreamNotFoundError``.
            close: Close the stream atomically with this append.
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Returns:
            The result; ``next_offset`` is the offset just after the appended data.

        Raises:
            StreamNotFoundError: The stream does not exist.
            StreamClosedError: The stream is closed.
            LeaseExpiredError: The expiry of its stream lease has closed the stream.
            ContentTypeMismatchError: The handle's content type is not the stream's.
            SeqConflictError: ``stream_seq`` did not increase.
            OffsetMismatchError: ``if_match`` is not the tail offset.
            InvalidJsonError: ``data`` is invalid JSON text or an empty array.
            TooLargeError: ``data`` exceeds the server's ``max-append-bytes``.
            StreamFullError: The stream would exceed its size limit.
            QuotaExceededError: The stream's owner would exceed its quota.
            TypeError, ValueError: ``data`` does not suit the stream's content type.
            OverloadedError, UnavailableError: Nothing was stored; safe to retry.
            OutcomeUnknownError: The append may or may not have been committed.
        """
        content_type = await self.get_content_type(timeout_s)
        seq = stream_seq.encode() if isinstance(stream_seq, str) else stream_seq
        request = AppendRequest(
            self.path,
            encode(data, content_type),
            content_type,
            close=close,
            stream_seq=seq,
            if_match=if_match,
            expected_stream_id=expected_stream_id,
        )
        return await self._session.transport.begin_append(request, self._session.timeout(timeout_s))

    async def close(self, *, timeout_s: float | None = None) -> AppendResult:
        """Close the stream permanently, so that it rejects further appends (PROTOCOL 5.3).

        Args:
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Returns:
            The result; ``next_offset`` is the stream's final offset.

        Raises:
            StreamNotFoundError: The stream does not exist.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
            OutcomeUnknownError: The request may or may not have taken effect.
        """
        request = AppendRequest(self.path, close=True)
        return await self._session.transport.begin_append(request, self._session.timeout(timeout_s))

    async def delete(self, *, timeout_s: float | None = None) -> bool:
        """Delete the stream (PROTOCOL 5.4).

        Args:
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Returns:
            Whether the server retains the data because forks still reference it. Always False over HTTP.

        Raises:
            StreamNotFoundError: The stream does not exist.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
            OutcomeUnknownError: The request may or may not have taken effect.
        """
        return await self._session.transport.delete(self.path, self._session.timeout(timeout_s))

    async def trim(self, *, before: Offset, timeout_s: float | None = None) -> Offset:
        """Permanently discard the data before an offset, even if the stream is closed.

        The remaining data keeps its offsets, and forks keep what they inherit. A read from an earlier offset then
        raises ``RetentionGoneError``. The call is idempotent, and needs the ``delete`` scope.

        Args:
            before: The first offset to keep, such as the ``next_offset`` of a page or an append.
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Returns:
            The earliest retained offset. It is after ``before`` if the stream had already been trimmed further.

        Raises:
            BadRequestError: ``before`` is inside an append, is past the tail or belongs to another stream, or the
                stream has the ``compact-state`` policy.
            StreamNotFoundError: The stream does not exist.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
            OutcomeUnknownError: The request may or may not have taken effect. Repeat it.
        """
        return await self._session.transport.trim(TrimRequest(self.path, before), self._session.timeout(timeout_s))

    async def replace_metadata(
        self, metadata: Metadata, *, if_match: str | None = None, timeout_s: float | None = None
    ) -> str:
        """Replace the stream's user metadata as a whole, even if the stream is closed.

        The request is never resent after an ambiguous failure, so it takes effect at most once.

        Args:
            metadata: The new metadata, as for ``create``. ``{}`` clears it.
            if_match: Replace only if this is the current ``metadata_version``, as returned by ``head`` or a listing.
                None overwrites any version.
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Returns:
            The new version.

        Raises:
            MetadataVersionMismatchError: The metadata has been replaced, or the stream recreated, since ``if_match``.
            StreamNotFoundError: The stream does not exist.
            TypeError, ValueError: ``metadata`` has no JSON form, or is too large.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
            OutcomeUnknownError: The request may or may not have taken effect. Call ``head`` to find out.
        """
        request = ReplaceMetadataRequest(self.path, encode_metadata(metadata), if_match)
        return await self._session.transport.replace_metadata(request, self._session.timeout(timeout_s))

    async def set_lifetime(
        self,
        *,
        ttl_s: int | None = None,
        expires_at_ms: int | None = None,
        never: bool = False,
        metadata: Metadata | None = None,
        if_match: str | None = None,
        expected_stream_id: str | None = None,
        timeout_s: float | None = None,
    ) -> str:
        """Replace the stream's lifetime with exactly one of ``ttl_s``, ``expires_at_ms`` and ``never``.

        The call needs the ``delete`` scope, and is never resent after an ambiguous failure.

        Args:
            ttl_s: The TTL, in seconds from this change.
            expires_at_ms: The expiry time, in Unix milliseconds.
            never: Remove the lifetime.
            metadata: Replace the user metadata atomically. This also needs ``append``.
            if_match: As for ``replace_metadata``.
            expected_stream_id: As for ``append``.
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Returns:
            The metadata version.

        Raises:
            MetadataVersionMismatchError: ``if_match`` is outdated.
            StreamNotFoundError: The stream does not exist.
            BadRequestError: The lifetime is invalid (such as 0, or over a minute ago), or the server is too old.
            UpgradeIncompleteError: The cluster is below feature level 2.
            UnavailableError: The cluster is unreachable.
            OutcomeUnknownError: Call ``head`` to find out.
        """
        if [ttl_s is not None, expires_at_ms is not None, bool(never)].count(True) != 1:
            raise ValueError("set_lifetime needs exactly one of ttl_s, expires_at_ms and never=True")
        metadata_json = encode_metadata(metadata) if metadata is not None else None
        request = SetLifetimeRequest(self.path, ttl_s, expires_at_ms, metadata_json, if_match, expected_stream_id)
        return await self._session.transport.set_lifetime(request, self._session.timeout(timeout_s))

    async def renew_lease(self, *, timeout_s: float | None = None) -> float:
        """Send one heartbeat for the stream lease. An append also renews it, and a producer does so in the background.

        Args:
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Returns:
            The duration of the lease, in seconds.

        Raises:
            LeaseExpiredError: The lease has expired.
            LeaseNotHeldError: The stream has no stream lease.
            StreamClosedError, StreamNotFoundError: The stream is closed or does not exist.
            UnavailableError, OutcomeUnknownError: No node confirmed the renewal until the timeout expired.
        """
        return await renew_lease(self._session, RenewLeaseRequest(self.path), self._session.timeout(timeout_s))

    async def head(self, *, timeout_s: float | None = None) -> HeadResult:
        """Fetch the stream's metadata (PROTOCOL 5.5).

        Args:
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Returns:
            The content type, offsets, closed flag, expiry and user metadata.

        Raises:
            StreamNotFoundError: The stream does not exist.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
        """
        metadata = await self._session.transport.head(self.path, self._session.timeout(timeout_s))
        self.content_type = metadata.content_type
        return metadata

    async def read(
        self,
        offset: Offset = START,
        *,
        tail: int | None = None,
        since: datetime | None = None,
        before: Offset | None = None,
        tail_bytes: int | None = None,
        limit: int | None = None,
        max_bytes: int = 0,
        timeout_s: float | None = None,
    ) -> Page:
        """Read one page without waiting for new data (PROTOCOL 5.6).

        A page holds about 1 MiB at most, so more data may follow it. Use ``read_all`` to read to the tail.

        Args:
            offset: The offset to read from: ``START``, ``NOW``, or an offset that the server returned. Any offset other
                than ``START`` overrides ``tail`` and ``since``.
            tail: Start this many messages before the end, from 0 to 10,000. In a stream that is not JSON, each append
                counts as one message. An append is never split, so the result may start earlier. The server counts back
                over 16 MiB at most; ``read_backward`` has no such limit.
            since: Start at the first append that was committed at or after this time, which must have a time zone.
                It cannot be combined with ``tail``.
            before: Count ``tail`` back from this offset, and end the page there. See also ``read_backward``.
            tail_bytes: Let ``tail`` reach back at most this many bytes, up to 16 MiB. If the newest append is larger,
                a JSON stream returns all of it, and any other stream its end. The page's ``offset`` is then valid only
                as ``before``, together with ``tail_bytes``.
            limit: End the page with the append that brings it to this many messages, from 1 to 10,000.
            max_bytes: The maximum page size, unless a single append is larger. 0 selects the server's limit, about 1
                MiB. Ignored over HTTP.
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Returns:
            A page of complete appends, which is empty at the tail. Continue from its ``next_offset``.

        Raises:
            StreamNotFoundError: The stream does not exist.
            RetentionGoneError: The data at ``offset`` is no longer retained.
            TypeError: ``offset`` or ``before`` is not a string.
            ValueError: ``since`` has no time zone.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
        """
        _check_offset(offset)
        if not isinstance(before, str | None):
            raise TypeError(f"before must be a str, such as a page's offset, not {before!r}")
        bounds = ReadBounds(tail, _to_unix_ms(since), before, limit, tail_bytes=tail_bytes)
        page = await self._session.transport.read(
            self.path, offset, max_bytes, self._session.timeout(timeout_s), bounds
        )
        self.content_type = page.content_type
        return page

    async def read_all(
        self,
        offset: Offset = START,
        *,
        tail: int | None = None,
        since: datetime | None = None,
        max_total_bytes: int = DEFAULT_MAX_TOTAL_BYTES,
        timeout_s: float | None = None,
    ) -> Page:
        """Read all data from a start position to the stream's tail, without waiting for new data.

        Args:
            offset: The offset to read from: ``START``, ``NOW``, or an offset that the server returned. Any offset other
                than ``START`` overrides ``tail`` and ``since``.
            tail: Start this many messages before the end, as for ``read``.
            since: Start at this time, as for ``read``.
            max_total_bytes: The maximum size of the result. To process more data than fits in memory, use ``consume``.
            timeout_s: How long to retry each request, in seconds. Defaults to the client's timeout.

        Returns:
            One page with all the data. It is up to date.

        Raises:
            ResultTooLargeError: The data exceeds ``max_total_bytes``.
            StreamNotFoundError: The stream does not exist.
            RetentionGoneError: The data at ``offset`` is no longer retained.
            TypeError: ``offset`` is not a string.
            ValueError: ``since`` has no time zone.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
        """
        pages: list[Page] = []
        total_bytes = 0
        while not pages or not (pages[-1].up_to_date or pages[-1].closed):
            pages.append(await self.read(offset, tail=tail, since=since, timeout_s=timeout_s))
            offset = pages[-1].next_offset
            total_bytes += sum(map(len, pages[-1].bodies))
            if total_bytes > max_total_bytes:
                raise ResultTooLargeError(
                    f"cannot read all of {self.path!r}: the data exceeds max_total_bytes ({max_total_bytes}); "
                    "raise the limit, or use consume() to process one page at a time"
                )
        return _join_pages(pages)

    def read_backward(
        self, count: int = 100, *, before: Offset | None = None, timeout_s: float | None = None
    ) -> AsyncIterator[Page]:
        """Read pages from the newest to the oldest, fetching each one as the caller iterates.

        Args:
            count: The number of messages per page, counted like ``tail`` in ``read``. A page has fewer if they exceed
                about 1 MiB.
            before: The offset at which the first page ends, such as another page's ``offset``. Defaults to the tail.
            timeout_s: How long to retry each request, in seconds. Defaults to the client's timeout.

        Yields:
            Each page that has data. The messages within a page are in stream order.

        Raises:
            StreamNotFoundError: The stream does not exist.
            RetentionGoneError: The data at ``before``, or at the start of the previous page, is no longer retained.
            ValueError: ``count`` is not from 1 to 10,000.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
        """
        if not 1 <= count <= MAX_READ_COUNT:
            raise ValueError(f"count must be from 1 to {MAX_READ_COUNT}, not {count}")
        return shield_items(self._read_backward(count, before, timeout_s))

    async def _read_backward(self, count: int, before: Offset | None, timeout_s: float | None) -> AsyncGenerator[Page]:
        if before is None:  # Without `before`, a page that exceeds the size limit would omit the newest messages.
            before = (await self.head(timeout_s=timeout_s)).offset
        while True:
            page = await self.read(tail=count, before=before, timeout_s=timeout_s)
            if page.bodies:
                yield page
            if page.at_start:
                return
            before = page.offset

    def consume(
        self,
        offset: Offset | None = None,
        *,
        tail: int | None = None,
        since: datetime | None = None,
        limit: int | None = None,
        max_bytes: int = 0,
        store: OffsetStore | None = None,
        name: str = "",
        retry_timeout_s: float | None = None,
    ) -> Consumer:
        """Create a consumer that reads the existing data and then waits for new appends.

        Args:
            offset: The start offset. Defaults to the offset committed in ``store``, or else ``START``. Any offset other
                than ``START``, including a committed one, overrides ``tail`` and ``since``.
            tail: Start this many messages before the end, as for ``read``.
            since: Start at this time, as for ``read``.
            limit: The number of messages at which each page ends, as for ``read``.
            max_bytes: The maximum page size, unless a single append is larger. 0 selects the server's limit, about 1
                MiB. Ignored over HTTP.
            store: The store in which ``Consumer.commit`` saves the offset.
            name: The consumer's key in ``store``. Defaults to the stream's path.
            retry_timeout_s: How long to retry after consecutive failures begin, in seconds. None retries indefinitely.

        Returns:
            The consumer, an iterator of pages. It sends no request until iteration starts.

        Raises:
            TypeError: ``offset`` is not a string.
            ValueError: ``since`` has no time zone.
        """
        if offset is not None:
            _check_offset(offset)
        bounds = ReadBounds(tail, _to_unix_ms(since), limit=limit)
        return Consumer(self._session, self, offset, max_bytes, bounds, store, name or self.path, retry_timeout_s)

    def producer(
        self,
        id: str | None = None,  # noqa: A002
        *,
        epoch: int = 0,
        auto_claim: bool = False,
        config: ProducerConfig | None = None,
        lease: WriterLease | None = None,
        renew_stream_lease: bool | None = None,
    ) -> Producer:
        """Create an idempotent producer, which appends records exactly once and in order (PROTOCOL 5.2.1).

        Args:
            id: The producer ID, which the stream remembers. Defaults to a random ID.
            epoch: The producer epoch. Each run that reuses an ID needs a higher epoch, which fences earlier runs.
            auto_claim: Move to the next unused epoch if the first batch finds that ``epoch`` is taken.
            config: The batching and buffering settings. Defaults to ``ProducerConfig()``.
            lease: A producer lease, which the producer acquires and renews in the background. If it expires, the
                cluster appends its final message and fences the producer, even one with ``auto_claim``. For a job
                that may be retried, use ``attempt``.
            renew_stream_lease: Send heartbeats for the stream lease. By default, a producer without ``lease`` does so
                if this handle has created the stream with a lease.

        Returns:
            The producer. Use it as a context manager, so that it is flushed.

        Raises:
            ValueError: ``epoch`` is not in the range 0 to 2**53 - 1, or ``lease`` is combined with
                ``renew_stream_lease``.
        """
        producer_id, is_new_id = (id, False) if id else (uuid4().hex, True)
        config = config or ProducerConfig()
        if lease is not None and renew_stream_lease:
            raise ValueError("a producer keeps one writer lease; pass either lease or renew_stream_lease")
        stream_lease = self._lease if renew_stream_lease is not False else None
        if renew_stream_lease and stream_lease is None:
            stream_lease = StreamLease()
        return Producer(
            self._session,
            self,
            producer_id,
            epoch,
            is_new_id=is_new_id,
            auto_claim=auto_claim,
            config=config,
            lease=lease or stream_lease,
        )

    def attempt(self, *, lease_s: float = 10.0, retry_on: tuple[type[Exception], ...] = (Exception,)) -> Attempt:
        """Create an attempt of the job whose output this JSON stream holds. Use it as a context manager.

        Entering the block fences any earlier attempt at once, and tells readers to discard the earlier output. It
        never creates the stream. To cancel the job, call ``close`` from any process. An attempt needs the ``read``
        and ``append`` scopes.

        Args:
            lease_s: The time in seconds, from 1 to 3,600, after which a dead or paused attempt is fenced.
            retry_on: The exceptions after which the job will be retried. If any other ``Exception`` leaves the block,
                the job fails and the stream is closed. Pass ``()`` for the last attempt. Then the job also fails if
                the worker dies, or is stopped by a ``BaseException`` such as ``SystemExit`` or a time limit.

        Returns:
            The attempt. It sends no request until the block is entered.

        Raises:
            ValueError: ``lease_s`` is out of range.
        """
        return Attempt(self._session, self, lease_s, retry_on)

    def follow_job(self, *, resume: JobState | None = None) -> AsyncIterator[JobState]:
        """Follow a job that is written with ``attempt``, until it ends.

        Args:
            resume: A state that an earlier call has yielded. Defaults to the start of the latest attempt.

        Yields:
            The state after each change. It holds all messages of the latest attempt, and none of earlier ones. For the
            attempt's log, use ``follow_log``.

        Raises:
            StreamNotFoundError: The stream does not exist or was deleted.
            ValueError: The stream is not a JSON stream.
        """
        return shield_items(follow_job(self._session, self, resume))

    def follow_log(self, *, lines: int | None = 200) -> AsyncIterator[LogUpdate]:
        """Read the end of the log that a job's latest attempt has written, and follow it until the job ends.

        Args:
            lines: The number of existing lines to start with. There are fewer if they exceed about 1 MiB. None starts
                at the beginning of the attempt.

        Yields:
            The job's status and the existing lines, and then an update after each change.

        Raises:
            StreamNotFoundError: The stream does not exist or was deleted.
            ValueError: The stream is not a JSON stream, or ``lines`` is negative.
        """
        return shield_items(follow_log(self._session, self, lines))

    async def read_log(self, before: LogCursor, *, lines: int = 200) -> LogPage:
        """Read earlier lines of the log that ``follow_log`` has started to show.

        Args:
            before: The ``earlier`` of an update or of another page.
            lines: The number of lines to read. There are fewer if they exceed about 1 MiB.

        Returns:
            The lines before the cursor. They belong to the same attempt.

        Raises:
            StreamNotFoundError: The stream does not exist or was deleted.
            RetentionGoneError: The stream has been trimmed past the cursor.
            ValueError: ``lines`` is negative.
        """
        return await read_log(self._session, self.path, before, lines)

    async def get_content_type(self, timeout_s: float | None = None) -> str:
        """Return the stream's content type, fetching it if the handle does not have it yet.

        Args:
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Returns:
            The content type, which the handle then caches.

        Raises:
            StreamNotFoundError: The stream does not exist.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
        """
        if self.content_type is not None:
            return self.content_type
        try:
            return (await self.head(timeout_s=timeout_s)).content_type
        except StreamNotFoundError as error:
            if str(error) == NOT_FOUND_FOR_READER:  # Writers call this before their first append.
                raise StreamNotFoundError(NOT_FOUND_FOR_WRITER) from None
            raise

    async def _create(self, request: CreateRequest, lease: WriterLease | None, timeout_s: float | None) -> CreateResult:
        if lease is not None:
            final_message = encode_final_message(
                lease.final_message, request.content_type or "application/octet-stream"
            )
            request = replace(request, lease=LeaseTerms(lease.duration_ms, final_message))
        sent_at_s = asyncio.get_running_loop().time()
        created = await self._session.transport.create(request, self._session.timeout(timeout_s))
        self.content_type = created.content_type
        if lease is not None:
            self._lease = StreamLease(lease.duration_s) if created.existed else StreamLease(lease.duration_s, sent_at_s)
        elif not created.existed:
            self._lease = None
        return created


def _check_offset(offset: object) -> None:
    """Reject a number. ``read(-1)`` could mean the start of the stream, all its data, or its last message."""
    if not isinstance(offset, str):
        raise TypeError(
            f"offset must be a str, not {offset!r}: pass START (the string '-1'), NOW or a page's next_offset; "
            "call read_all() for the whole stream, or read(tail=1) for its last message"
        )


def _to_unix_ms(since: datetime | None) -> int | None:
    """Round a start time down to Unix milliseconds, so that the read misses no append."""
    if since is None:
        return None
    if not isinstance(since, datetime) or since.utcoffset() is None:
        raise ValueError(f"since must be a datetime with a time zone, such as datetime.now(UTC), not {since!r}")
    return max(0, (since - datetime.fromtimestamp(0, UTC)) // timedelta(milliseconds=1))


def _join_pages(pages: list[Page]) -> Page:
    """Join consecutive pages."""
    return replace(
        pages[-1],
        bodies=tuple(body for page in pages for body in page.bodies),
        offset=pages[0].offset,
        at_start=pages[0].at_start,
        after_cr=pages[0].after_cr,
    )
