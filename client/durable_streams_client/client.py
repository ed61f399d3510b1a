"""The asyncio client, which owns the connections to a cluster and creates handles."""

import asyncio
import sys
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import Self

from durable_streams_client._internal import encoding
from durable_streams_client.jobs.queue import JobQueue
from durable_streams_client.streams.iterators import ShieldedIterator, shield_items
from durable_streams_client.streams.listing import LIST_PAGE_SIZE, NewestFollower, iterate_listing
from durable_streams_client.streams.positions import parse_positions
from durable_streams_client.streams.prefix import PrefixFollower
from durable_streams_client.streams.stream import Stream
from durable_streams_client.streams.unflushed import flush_session, warn_about_unflushed_records
from durable_streams_client.subscriptions.attempts import RetryPolicy
from durable_streams_client.subscriptions.subscription import Subscription
from durable_streams_client.subscriptions.worker import Worker
from durable_streams_client.transport.base import DEFAULT_TARGET, Transport
from durable_streams_client.transport.http.codec import RequestHeaders
from durable_streams_client.transport.session import Session
from durable_streams_client.transport.tls import Tls
from durable_streams_client.types import (
    NOW,
    START,
    AsgiApp,
    ListedStream,
    Offset,
    PrefixEvent,
    PrefixUsage,
    SubscriptionInfo,
    Token,
)


class Client:
    """An asyncio client for one cluster, over gRPC or HTTP.

    ::

        async with Client("n1:4438,n2:4438,n3:4438") as client:
            chat = client.stream("chat/1")
            await chat.create(content_type="application/json")
            await chat.append({"text": "hi"})

    In each process, a client belongs to the first event loop that uses it. One client is enough: over gRPC it keeps one
    connection per node and batches concurrent writes. A forked child opens its own connections, but cannot use gRPC if
    its parent has done so.

    Writes still work after all tasks are cancelled, as they are when ``main`` returns or a signal handler calls
    ``sys.exit``. A producer resends its batches in flight, but fails with ``OutcomeUnknownError`` if its first batch
    was in flight, or if it was still acquiring its writer lease. A plain append is never resent. Heartbeats, the
    discovery of nodes and ``StreamDB`` do not restart, so finish soon, and close the client last.

    The SDK restarts a cancelled write at most ten times. The write then fails with ``OutcomeUnknownError`` if it may
    have been sent, and otherwise with ``UnavailableError``. A loop that cancels tasks until none is left therefore
    ends. To keep a producer's records, call ``flush`` before that loop. During an outage, a write in a ``finally``
    block delays the exit until its timeout.

    In addition to its documented errors, any request may raise ``AuthenticationError``, ``PermissionDeniedError``,
    ``BadRequestError``, ``OverloadedError`` or ``ClientClosedError``.
    """

    def __init__(
        self,
        target: str | Sequence[str] | AsgiApp = DEFAULT_TARGET,
        *,
        token: Token | None = None,
        headers: RequestHeaders | None = None,
        tls: Tls | None = None,
        timeout_s: float = 30.0,
    ) -> None:
        """Configure the client. Connections are opened on first use.

        Args:
            target: The ``HOST:PORT`` gRPC addresses of one or more nodes, as a list or a comma-separated string.
                Alternatively one or more HTTP URLs, such as ``https://example.com``, which require the ``[http]``
                extra. The client uses one URL until it fails, and then the next. Stream paths are relative to the URL's
                path, which defaults to ``/v1/stream``. ``EmbeddedNode.client`` passes an ASGI application, which is
                called in this process.
            token: A bearer token, or a function that returns one. The function is called before each request, so that
                it can refresh an expiring token. It must not block.
            headers: Extra headers for every HTTP request, or a function that returns them. An ``authorization`` header
                overrides ``token``. Exceptions from the function propagate to the caller.
            tls: The CA and client certificate. If None, gRPC is unencrypted and ``https://`` URLs use the system's CAs.
            timeout_s: How long each call retries by default, in seconds.

        Raises:
            ValueError: The target, the token or a header is invalid, or a URL is used without the ``[http]`` extra.
            OSError: A TLS file cannot be read.
        """
        if isinstance(token, str):
            encoding.validate_token(token)
        self._session = Session(partial(_create_transport, target, token, headers, tls), timeout_s)

    @property
    def session(self) -> Session:
        """The transport and default timeout that this client's handles share in this process."""
        return self._session.for_this_process()

    def stream(self, path: str, *, content_type: str | None = None) -> Stream:
        """Create a handle to a stream. This sends no request, and the stream need not exist.

        Args:
            path: The stream's path, such as ``chat/1``.
            content_type: The stream's content type. If None, it is fetched before the first append.

        Returns:
            The handle.
        """
        return Stream(self.session, path, content_type)

    def subscription(self, name: str) -> Subscription:
        """Create a handle to a subscription. This sends no request, and the subscription need not exist.

        Args:
            name: The subscription's name.

        Returns:
            The handle.
        """
        return Subscription(self.session, name)

    async def subscriptions(self, *, timeout_s: float | None = None) -> Sequence[SubscriptionInfo]:
        """List the subscriptions that the caller may read. Other Durable Streams servers do not support this.

        Args:
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Returns:
            The subscriptions, sorted by name, without their linked streams.

        Raises:
            SubscriptionError: The server cannot list subscriptions.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
        """
        return await self.session.transport.subscriptions.list_all(self.session.timeout(timeout_s))

    def job_queue(self, name: str, *, retention_s: float | None = None) -> JobQueue:
        """Create a handle to a job queue. This sends no request, and the queue is created on first use.

        Args:
            name: The queue's name, which is one path segment.
            retention_s: The number of seconds after its end at which a job expires, unless it is kept. Pass the same
                value in workers and backends. With None, its log remains, and so does the payload of a failed job.

        Returns:
            The handle.

        Raises:
            ValueError: An argument is invalid.
        """
        return JobQueue(self.session, name, retention_s)

    def worker(
        self,
        wake_stream: str = "",
        *,
        subscription: str = "",
        name: str = "",
        retry: RetryPolicy | None = None,
        idle_s: float | None = None,
        batch_size: int = 1,
    ) -> Worker:
        """Create a worker that processes the pending data of one or more subscriptions.

        Args:
            wake_stream: Serve all subscriptions that use this wake stream.
            subscription: Serve only this subscription. ``wake_stream`` may then be omitted.
            name: The display name of the lease holder. Defaults to a unique name.
            retry: How to retry a failing message. Defaults to ``RetryPolicy()``.
            idle_s: Stop after this many seconds without work. None waits indefinitely.
            batch_size: The maximum number of messages in a work item, up to 10,000. A crash repeats the whole batch.
                More than 1 needs feature level 3.

        Returns:
            The worker. Enter it as a context manager, then iterate over it.

        Raises:
            ValueError: Both ``wake_stream`` and ``subscription`` are empty.
        """
        if not (wake_stream or subscription):
            raise ValueError("a worker requires wake_stream or subscription")
        return Worker(
            self.session,
            wake_stream=wake_stream,
            subscription=subscription,
            name=name,
            retry=retry,
            idle_s=idle_s,
            batch_size=batch_size,
        )

    def list(
        self,
        prefix: str = "",
        *,
        after: str = "",
        descending: bool = False,
        limit: int | None = None,
        forks_of: str | None = None,
        timeout_s: float | None = None,
    ) -> AsyncIterator[ListedStream]:
        """List streams in path order, fetching them in pages as the caller iterates.

        Args:
            prefix: List only paths that start with this string.
            after: List only paths that follow this one in the chosen order.
            descending: Reverse the order, which puts the newest streams first if their IDs sort by time.
            limit: List at most this many streams. By default, list all.
            forks_of: List only the direct and indirect forks of this path, even if its stream is deleted.
            timeout_s: How long to retry each page, in seconds. Defaults to the client's timeout.

        Yields:
            The path and metadata of each stream.

        Raises:
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
            ValueError: ``forks_of`` is empty, or ``limit`` is negative.
        """
        if forks_of == "":
            raise ValueError("forks_of must be the path of a stream, or None to list all streams")
        if limit is not None and limit < 0:
            raise ValueError(f"limit must not be negative, but is {limit}; pass None to list all streams")
        pages = iterate_listing(
            self.session,
            prefix,
            after=after,
            forks_of=forks_of or "",
            descending=descending,
            limit=limit,
            timeout_s=timeout_s,
        )
        return ShieldedIterator(pages)

    async def measure_prefix(
        self, prefix: str = "", *, on_progress: Callable[[int], None] | None = None, timeout_s: float | None = None
    ) -> PrefixUsage:
        """Count the streams and bytes under a prefix. This is the dry run of ``delete_prefix``.

        The call needs the ``list`` scope for the prefix, and sends one request for each 1,000 streams.

        Args:
            prefix: A path followed by ``/``, or an empty string for all streams.
            on_progress: Called after each page with the number of streams so far.
            timeout_s: How long to retry each page, in seconds. Defaults to the client's timeout.

        Returns:
            The totals, and their breakdown by the next path segment.

        Raises:
            UnavailableError: A shard was unreachable or had no leader until the timeout expired.
        """
        return await self._scan_prefix(prefix, on_progress, timeout_s, delete=False)

    async def delete_prefix(
        self,
        prefix: str,
        *,
        all_streams: bool = False,
        on_progress: Callable[[int], None] | None = None,
        timeout_s: float | None = None,
    ) -> PrefixUsage:
        """Delete all streams under a prefix. The call needs the ``list`` and ``delete`` scopes for the whole prefix.

        When it returns, every stream that existed before the call is deleted. A stream that is created during the call
        may remain. After any error, some streams may be deleted; repeat the call to delete the rest.

        Args:
            prefix: A path followed by ``/``. ``tenants/NAME/`` includes the tenant's Yjs documents. If there are any,
                the call also needs both scopes for ``yjs/tenants/NAME/``.
            all_streams: Confirms that the prefix is empty, which deletes every stream.
            on_progress: Called after each page with the number of streams so far.
            timeout_s: How long to retry each page, in seconds. Defaults to the client's timeout.

        Returns:
            The totals of the deleted streams.

        Raises:
            ValueError: The prefix is empty without ``all_streams``, or both are given.
            UnavailableError: A shard was unreachable or had no leader until the timeout expired.
            OutcomeUnknownError: A request failed while it was deleting streams.
        """
        if all_streams == bool(prefix):
            raise ValueError("pass either a non-empty prefix, or an empty one and all_streams=True")
        return await self._scan_prefix(prefix, on_progress, timeout_s, delete=True)

    async def _scan_prefix(
        self, prefix: str, on_progress: Callable[[int], None] | None, timeout_s: float | None, *, delete: bool
    ) -> PrefixUsage:
        groups: dict[str, PrefixUsage] = {}
        total = PrefixUsage(prefix, 0, 0, 0)
        after = ""
        timeout_s = self.session.timeout(timeout_s)
        while True:
            page, after = await self.session.transport.scan_prefix(prefix, after, timeout_s, delete=delete)
            for group in page:
                total = _add_usage(total, group)
                groups[group.prefix] = _add_usage(groups[group.prefix], group) if group.prefix in groups else group
            if on_progress is not None:
                on_progress(total.streams)
            if not after:
                return replace(total, groups=tuple(groups[name] for name in sorted(groups)))

    def follow_prefix(
        self, prefix: str, offset: Offset = START, *, positions: Mapping[str, str] | None = None
    ) -> AsyncGenerator[PrefixEvent]:
        """Follow every stream under a prefix, including those that are created later.

        Each stream's data arrives in order and exactly once. There is no order between streams. The iteration retries
        transient failures indefinitely, and ends only with an error or when the caller closes the generator. It needs
        the ``list`` scope for the prefix, and the ``read`` scope for each stream. Other Durable Streams servers do not
        support this.

        The streams ``PATH.dead-letters/ID``, in which subscriptions store failed messages, are reported like any other.
        To ignore them, skip the paths that contain ``.dead-letters/``.

        Args:
            prefix: Follow the paths that start with this string.
            offset: Where to start in the existing streams: ``START`` or ``NOW``. A stream that is created later
                starts at its first message. So does an existing one that had not been reported when the connection
                was lost.
            positions: The last ``StreamData.position`` of each path from an earlier run. Pass an empty mapping on the
                first run. Each stream continues exactly there, or at its very first message if it has no position. A
                stream that was deleted meanwhile gets ``StreamDeleted``, and then ``StreamCreated`` if its path was
                reused. One that no longer has the next message gets ``StreamFailed`` with ``RetentionGoneError``; the
                position ``START`` accepts that loss. A plain offset also works, but then a recreated stream looks
                like a trimmed one.

        Yields:
            The creations, data, closes, deletions and read errors of the streams, and one ``PrefixListed``.

        Raises:
            TooLargeError: The prefix matches more than 10,000 streams. ``follow_newest`` has no such limit.
            OverloadedError: The principal's ``live-reads`` limit has kept a stream from being read for 55 seconds. The
                prefix and each of its open streams count against that limit. The error is not ``retryable``.
            ValueError: ``offset`` is neither ``START`` nor ``NOW``, ``NOW`` is combined with ``positions``, a position
                is malformed, or its path is not under the prefix.
        """
        if offset not in (START, NOW):
            raise ValueError(f"a prefix can be followed only from offset {START} or {NOW}, not from {offset!r:.200}")
        if positions is None:
            return PrefixFollower(self.session, prefix, offset).events()
        if offset == NOW:
            raise ValueError("positions cannot be combined with offset NOW, which would skip the data of new streams")
        return PrefixFollower(self.session, prefix, offset, parse_positions(prefix, positions)).events()

    def follow_newest(self, prefix: str, *, limit: int = 50) -> AsyncGenerator[Sequence[ListedStream]]:
        """Follow the first page of a descending listing, which has the newest streams if their IDs sort by time.

        The cost does not depend on the number of older streams. A page is never older than the previous one, and a
        slow caller skips intermediate states. The iteration retries transient failures indefinitely, and yields nothing
        while a shard is unavailable. It needs only the ``list`` scope for the prefix.

        Args:
            prefix: Follow the paths that start with this string.
            limit: The size of the page, from 1 to 1,000.

        Yields:
            The whole page, at the start and after one of its streams is created, deleted or closed, or gets new
            metadata or a new job status. Other appends cause no update, so sizes, offsets and append times may be out
            of date.

        Raises:
            ValueError: ``limit`` is out of range.
        """
        if not 1 <= limit <= LIST_PAGE_SIZE:
            raise ValueError(f"limit must be from 1 to {LIST_PAGE_SIZE}, not {limit}")
        return shield_items(NewestFollower(self.session, prefix, limit).pages())

    async def revoke_tokens(self, subject: str, *, timeout_s: float | None = None) -> None:
        """Revoke every token that was minted or issued for a subject before this call, by any issuer.

        Within five seconds, all nodes and gateways reject these tokens and end their live reads. The call takes about
        a second, so that a token that is issued after it works at once, even if its ``iat`` claim has whole seconds.

        Args:
            subject: The ``sub`` claim, which is the ``subject`` of ``tokens.mint``.
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Raises:
            BadRequestError: The subject is empty, or this machine's clock is off by more than five minutes. Also
                raised if the subject names a credential that cannot be revoked, such as a static token.
            PermissionDeniedError: The client's token has neither the ``revoke`` nor the ``admin`` scope.
            OverloadedError: The revocation list is full.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
            OutcomeUnknownError: The tokens may or may not be revoked. Repeat the call.
        """
        now_s = datetime.now(UTC).timestamp()
        await self.session.transport.revoke_tokens(subject, now_s, self.session.timeout(timeout_s))

    async def aclose(self) -> None:
        """Flush the producers for at most ten seconds in total, and close all connections.

        The flush closes no stream and releases no lease. It skips aborted producers, and those whose failure the caller
        has seen. Other calls in flight fail with ``ClientClosedError`` or ``OutcomeUnknownError``.

        There is no flush while Ctrl-C or a cancellation is being handled, or if an exception leaves the client's
        ``with`` block. The client then logs the number of unacknowledged records.

        Raises:
            OutcomeUnknownError: The flush has timed out. The client is closed anyway.
            DurableStreamError: A producer has failed, as for ``Producer.flush``. The client is closed anyway.
        """
        await self._close(flushes=not is_interrupt(sys.exception()))

    async def _close(self, *, flushes: bool) -> None:
        session = self.session
        try:
            if flushes:
                await flush_session(session)
        finally:
            await session.aclose()
            warn_about_unflushed_records(session)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _type: object, exc: BaseException | None, _traceback: object) -> None:
        await self._close(flushes=is_normal_exit(exc))


def is_interrupt(exc: BaseException | None) -> bool:
    """Return whether an exception stands for Ctrl-C, which ``asyncio.run`` delivers as a cancellation."""
    return isinstance(exc, KeyboardInterrupt | asyncio.CancelledError)


def is_normal_exit(exc: BaseException | None) -> bool:
    """Return whether a block that ends with this exception has succeeded. ``sys.exit(0)`` counts as a success."""
    return exc is None or (isinstance(exc, SystemExit) and not exc.code and not is_interrupt(exc.__context__))


def _add_usage(total: PrefixUsage, part: PrefixUsage) -> PrefixUsage:
    forked_streams = total.forked_streams + part.forked_streams
    return PrefixUsage(total.prefix, total.streams + part.streams, total.size_bytes + part.size_bytes, forked_streams)


def _create_transport(
    target: str | Sequence[str] | AsgiApp,
    token: Token | None,
    headers: RequestHeaders | None,
    tls: Tls | None,
) -> Transport:
    # Each transport is imported on demand: aiohttp is optional, and both it and grpc are slow to import.
    if callable(target):
        from durable_streams_client.transport.http.asgi import ASGI_URL, AsgiClient
        from durable_streams_client.transport.http.transport import HttpTransport

        return HttpTransport(ASGI_URL, token, headers, client=AsgiClient(target))
    targets = [target] if isinstance(target, str) else target
    addresses = [address.strip() for item in targets for address in item.split(",") if address.strip()]
    if not addresses:
        raise ValueError("the target is empty: pass the HOST:PORT of a node's --grpc listener, or a URL")
    urls = [address for address in addresses if address.startswith(("http://", "https://"))]
    if not urls:
        if headers is not None:
            raise ValueError("headers require an HTTP target; over gRPC, use token and tls")
        from durable_streams_client.transport.grpc.transport import GrpcTransport

        return GrpcTransport(addresses, token, tls)
    if urls != addresses:
        raise ValueError("a URL cannot be combined with gRPC addresses")
    return create_http_transport(urls, token, headers, tls)


def create_http_transport(
    url: str | Sequence[str],
    token: Token | None,
    headers: RequestHeaders | None,
    tls: Tls | None,
    *,
    unescaped: str = "",
    follow_redirects: bool = False,
) -> Transport:
    """Create an ``HttpTransport``, or raise ``ValueError`` if the ``[http]`` extra is not installed."""
    try:
        from durable_streams_client.transport.http.transport import HttpTransport
    except ModuleNotFoundError as error:
        if str(error.name).partition(".")[0] not in ("aiohttp", "certifi", "yarl"):
            raise
        raise ValueError(f"a URL needs aiohttp: pip install 'durable-streams-cluster[http]' ({error})") from error
    return HttpTransport(url, token, headers, tls, unescaped=unescaped, follow_redirects=follow_redirects)
