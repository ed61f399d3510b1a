"""The blocking API, for applications without an event loop.

::

    from durable_streams_client.sync import Client

    with Client("n1:4438,n2:4438,n3:4438") as client:
        chat = client.stream("chat/1")
        chat.create(content_type="application/json")
        chat.append({"text": "hi"})

This module follows the asyncio API, but ``aclose`` is named ``close``, and it has no ``Worker.run``,
``Consumer.commit_offset`` or ``Stream.get_content_type``.

Each client runs an event loop in a background thread, and several threads may share a client.
"""

import asyncio
import atexit
import contextlib
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError, Future
from datetime import datetime
from functools import partial
from types import TracebackType
from typing import Any, Self, TypeVar

from durable_streams_client import client
from durable_streams_client.errors import ClientClosedError, DurableStreamError
from durable_streams_client.streams import consumer, producer, stream
from durable_streams_client.streams.consumer import OffsetStore
from durable_streams_client.streams.cursor import ConsumerProgress
from durable_streams_client.streams.producer import ProducerConfig
from durable_streams_client.streams.stream import DEFAULT_MAX_TOTAL_BYTES
from durable_streams_client.subscriptions import claim, subscription, worker
from durable_streams_client.subscriptions.worker import WorkItem
from durable_streams_client.transport.base import DEFAULT_TARGET
from durable_streams_client.transport.http.codec import RequestHeaders
from durable_streams_client.transport.session import ONE_CLIENT_PER_LOOP
from durable_streams_client.transport.tls import Tls
from durable_streams_client.types import (
    START,
    AppendResult,
    AsgiApp,
    CreateResult,
    HeadResult,
    ListedStream,
    Metadata,
    Offset,
    Page,
    SubscriptionInfo,
    Token,
    WriterLease,
)

__all__ = ["Claim", "Client", "Consumer", "DurableStreamError", "Producer", "Stream", "Subscription", "Worker"]

T = TypeVar("T")


class LoopThread:
    """An event loop in a background thread, which starts with the first call."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._running: tuple[asyncio.AbstractEventLoop, threading.Thread] | None = None
        self._thread: threading.Thread | None = None
        """The loop's thread. Unlike ``_running``, it stays set during ``close``, which runs callbacks on it."""
        self._closed = False
        self._tracked: set[Future[Any]] = set()

    def track(self, future: "Future[Any]") -> None:
        """Fail ``future`` if it is still pending when the loop closes. Must be called on the loop."""
        self._tracked.add(future)
        future.add_done_callback(self._tracked.discard)

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the loop and return its result. An interrupt of the caller cancels it."""
        future = self.submit(coroutine)
        try:
            return self.wait(future)
        except BaseException:
            future.cancel()
            raise

    def wait(self, future: "Future[T]") -> T:
        """Return the result of a submitted coroutine. An interrupt of the caller leaves it running."""
        try:
            return future.result()
        except CancelledError:
            raise ClientClosedError("this client was closed during the call") from None

    def call(self, function: Callable[[], T]) -> T:
        """Call a function on the loop's thread, directly if that is the current thread."""

        async def invoke() -> T:
            return function()

        return function() if threading.current_thread() is self._thread else self.run(invoke())

    def submit(self, coroutine: Coroutine[Any, Any, T]) -> "Future[T]":
        """Schedule a coroutine on the loop. The loop's own thread must not do this: waiting would deadlock it."""
        if threading.current_thread() is self._thread:
            coroutine.close()
            raise RuntimeError("an acknowledgement callback must not call blocking methods; use another thread")
        if self._pid != os.getpid():
            coroutine.close()
            raise ClientClosedError(f"this client was created in another process; {ONE_CLIENT_PER_LOOP}")
        with self._lock:
            if self._closed:
                coroutine.close()
                raise ClientClosedError("this client was closed")
            if self._running is None:
                loop = asyncio.new_event_loop()
                # A daemon thread, so that a program that forgets to close its client still exits.
                thread = threading.Thread(target=loop.run_forever, name="durable-streams", daemon=True)
                self._running, self._thread = (loop, thread), thread
                thread.start()
                atexit.register(self.close)
            return asyncio.run_coroutine_threadsafe(coroutine, self._running[0])

    def close(self) -> None:
        """Cancel all tasks, stop the thread and fail the tracked futures."""
        if self._pid != os.getpid():
            return  # The thread belongs to the parent process.
        with self._lock:
            self._closed = True
            running, self._running = self._running, None
        if running is None:
            return
        loop, thread = running
        atexit.unregister(self.close)
        with contextlib.suppress(CancelledError):
            asyncio.run_coroutine_threadsafe(_cancel_all_tasks(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
        for future in tuple(self._tracked):
            future.set_exception(
                ClientClosedError("this client was closed; the request may or may not have taken effect")
            )


async def _cancel_all_tasks() -> None:
    others = asyncio.all_tasks() - {asyncio.current_task()}
    for task in others:
        task.cancel()
    if others:
        await asyncio.wait(others)
    await asyncio.get_running_loop().shutdown_asyncgens()


class Client:
    """A blocking, thread-safe client for one cluster, over gRPC or HTTP.

    A client belongs to the process that created it. One client per process is enough.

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
                Alternatively one HTTP URL, such as ``https://example.com``, which requires the ``[http]`` extra. Stream
                paths are relative to the URL's path, which defaults to ``/v1/stream``. ``EmbeddedNode.client`` passes
                an ASGI application, which is called in this process.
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
        self.inner = client.Client(target, token=token, headers=headers, tls=tls, timeout_s=timeout_s)
        self.loop = LoopThread()

    def stream(self, path: str, *, content_type: str | None = None) -> "Stream":
        """Create a handle to a stream. This sends no request, and the stream need not exist.

        Args:
            path: The stream's path, such as ``chat/1``.
            content_type: The stream's content type. If None, it is fetched before the first append.

        Returns:
            The handle.
        """
        return Stream(self.loop, self.inner.stream(path, content_type=content_type))

    def subscription(self, name: str) -> "Subscription":
        """Create a handle to a subscription. This sends no request, and the subscription need not exist.

        Args:
            name: The subscription's name.

        Returns:
            The handle.
        """
        return Subscription(self.loop, self.inner.subscription(name))

    def subscriptions(self, *, timeout_s: float | None = None) -> Sequence[SubscriptionInfo]:
        """List the subscriptions that the caller may read. Other Durable Streams servers do not support this.

        Args:
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Returns:
            The subscriptions, sorted by name, without their linked streams.

        Raises:
            SubscriptionError: The server cannot list subscriptions.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
        """
        return self.loop.run(self.inner.subscriptions(timeout_s=timeout_s))

    def worker(
        self,
        wake_stream: str = "",
        *,
        subscription: str = "",
        name: str = "",
        max_bytes: int = 0,
        idle_s: float | None = None,
    ) -> "Worker":
        """Create a worker that processes the pending data of one or more subscriptions.

        Args:
            wake_stream: Serve all subscriptions that use this wake stream. Each is leased to one worker at a time.
            subscription: Serve only this subscription. ``wake_stream`` may then be omitted.
            name: The display name of the lease holder. Defaults to a unique name.
            max_bytes: The maximum size of a work item, unless a single append is larger. 0 selects the server's limit,
                about 1 MiB. Ignored over HTTP.
            idle_s: Stop after this many seconds without work. None waits indefinitely.

        Returns:
            The worker. Enter it as a context manager, then iterate over it.

        Raises:
            ValueError: Both ``wake_stream`` and ``subscription`` are empty.
        """
        return Worker(
            self.loop,
            self.inner.worker(wake_stream, subscription=subscription, name=name, max_bytes=max_bytes, idle_s=idle_s),
        )

    def list(self, prefix: str = "", *, after: str = "", timeout_s: float | None = None) -> Iterator[ListedStream]:
        """List streams in path order, fetching them in pages as the caller iterates.

        Args:
            prefix: List only paths that start with this string.
            after: List only paths that sort after this one.
            timeout_s: How long to retry each page, in seconds. Defaults to the client's timeout.

        Yields:
            The path and metadata of each stream.

        Raises:
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
        """
        streams = self.inner.list(prefix, after=after, timeout_s=timeout_s)
        while (entry := self.loop.run(_next_or_none(streams))) is not None:
            yield entry

    def close(self) -> None:
        """Close all connections. Calls in flight fail with ``ClientClosedError`` or ``OutcomeUnknownError``."""
        try:
            self.loop.run(self.inner.aclose())
        except ClientClosedError:
            return
        self.loop.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


class Stream:
    """A lightweight, blocking handle to the stream at one path. Created by ``Client.stream``."""

    def __init__(self, loop: LoopThread, inner: stream.Stream) -> None:
        self.loop, self.inner = loop, inner

    @property
    def path(self) -> str:
        """The stream's path."""
        return self.inner.path

    @property
    def content_type(self) -> str | None:
        """The stream's content type, or None if it has not been specified or fetched yet."""
        return self.inner.content_type

    def create(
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
            TypeError, ValueError: ``body`` does not suit the content type, or ``metadata`` is invalid.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
            OutcomeUnknownError: The request may or may not have taken effect.
        """
        return self.loop.run(
            self.inner.create(
                content_type=content_type,
                ttl_s=ttl_s,
                expires_at_ms=expires_at_ms,
                body=body,
                closed=closed,
                metadata=metadata,
                lease=lease,
                timeout_s=timeout_s,
            )
        )

    def fork(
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
    ) -> "Stream":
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
        return Stream(
            self.loop,
            self.loop.run(
                self.inner.fork(
                    path,
                    offset=offset,
                    sub_offset=sub_offset,
                    ttl_s=ttl_s,
                    expires_at_ms=expires_at_ms,
                    metadata=metadata,
                    lease=lease,
                    timeout_s=timeout_s,
                )
            ),
        )

    def append(
        self,
        data: Any,
        *,
        stream_seq: str | bytes | None = None,
        if_match: Offset | None = None,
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
            TypeError, ValueError: ``data`` does not suit the stream's content type.
            OverloadedError, UnavailableError: Nothing was stored; safe to retry.
            OutcomeUnknownError: The append may or may not have been committed.
        """
        return self.loop.run(
            self.inner.append(data, stream_seq=stream_seq, if_match=if_match, close=close, timeout_s=timeout_s)
        )

    def close(self, *, timeout_s: float | None = None) -> AppendResult:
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
        return self.loop.run(self.inner.close(timeout_s=timeout_s))

    def delete(self, *, timeout_s: float | None = None) -> bool:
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
        return self.loop.run(self.inner.delete(timeout_s=timeout_s))

    def replace_metadata(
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
        return self.loop.run(self.inner.replace_metadata(metadata, if_match=if_match, timeout_s=timeout_s))

    def renew_lease(self, *, timeout_s: float | None = None) -> float:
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
        return self.loop.run(self.inner.renew_lease(timeout_s=timeout_s))

    def head(self, *, timeout_s: float | None = None) -> HeadResult:
        """Fetch the stream's metadata (PROTOCOL 5.5).

        Args:
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Returns:
            The content type, offsets, closed flag, expiry and user metadata.

        Raises:
            StreamNotFoundError: The stream does not exist.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
        """
        return self.loop.run(self.inner.head(timeout_s=timeout_s))

    def read(
        self,
        offset: Offset = START,
        *,
        tail: int | None = None,
        since: datetime | None = None,
        before: Offset | None = None,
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
        return self.loop.run(
            self.inner.read(
                offset, tail=tail, since=since, before=before, limit=limit, max_bytes=max_bytes, timeout_s=timeout_s
            )
        )

    def read_all(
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
        return self.loop.run(
            self.inner.read_all(offset, tail=tail, since=since, max_total_bytes=max_total_bytes, timeout_s=timeout_s)
        )

    def read_backward(
        self, count: int = 100, *, before: Offset | None = None, timeout_s: float | None = None
    ) -> Iterator[Page]:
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
        pages = self.inner.read_backward(count, before=before, timeout_s=timeout_s)
        while (page := self.loop.run(_next_or_none(pages))) is not None:
            yield page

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
    ) -> "Consumer":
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
        return Consumer(
            self.loop,
            self.inner.consume(
                offset,
                tail=tail,
                since=since,
                limit=limit,
                max_bytes=max_bytes,
                store=store,
                name=name,
                retry_timeout_s=retry_timeout_s,
            ),
        )

    def producer(
        self,
        id: str | None = None,  # noqa: A002
        *,
        epoch: int = 0,
        auto_claim: bool = False,
        config: ProducerConfig | None = None,
        lease: WriterLease | None = None,
        renew_stream_lease: bool | None = None,
    ) -> "Producer":
        """Create an idempotent producer, which appends records exactly once and in order (PROTOCOL 5.2.1).

        Args:
            id: The producer ID, which the stream remembers. Defaults to a random ID.
            epoch: The producer epoch. Each run that reuses an ID needs a higher epoch, which fences earlier runs.
            auto_claim: Move to the next unused epoch if the first batch finds that ``epoch`` is taken.
            config: The batching and buffering settings. Defaults to ``ProducerConfig()``.
            lease: A producer lease, which the producer acquires and renews in the background. If it expires, the
                cluster appends its final message and fences the producer, even one with ``auto_claim``.
            renew_stream_lease: Send heartbeats for the stream lease. By default, a producer without ``lease`` does so
                if this handle has created the stream with a lease.

        Returns:
            The producer. Use it as a context manager, so that it is flushed.

        Raises:
            ValueError: ``epoch`` is not in the range 0 to 2**53 - 1, or ``lease`` is combined with
                ``renew_stream_lease``.
        """
        create = partial(
            self.inner.producer,
            id,
            epoch=epoch,
            auto_claim=auto_claim,
            config=config,
            lease=lease,
            renew_stream_lease=renew_stream_lease,
        )
        return Producer(self.loop, self.loop.call(create))  # A lease starts a task on the loop.


class Consumer(ConsumerProgress):
    """A blocking iterator over the pages of one stream, in order and without gaps. Created by ``Stream.consume``.

    Each page contains at least one append, and only complete appends. Iteration ends after the last page of a closed
    stream. After a ``break`` or an interrupt, iterating again continues with the next item.

    The consumer retries transient failures on other nodes. Iteration raises ``StreamNotFoundError`` if the stream is
    missing or was replaced, ``RetentionGoneError`` if the offset is no longer retained, and ``UnavailableError`` after
    ``retry_timeout_s`` seconds of failures.
    """

    def __init__(self, loop: LoopThread, inner: consumer.Consumer) -> None:
        # Pages are fetched on the loop, but delivered on the caller's thread. The position therefore does not move if
        # the caller is interrupted while it waits.
        super().__init__(inner._cursor)
        self._loop, self._inner, self._fetcher = loop, inner, inner._fetcher
        self._fetch: Future[Page | None] | None = None
        """The fetch of the next page. It survives an interrupt, so that the next iteration receives its page."""

    def __iter__(self) -> Iterator[Page]:
        while self._fill_cursor():
            yield from self._cursor.take_page()

    def _fill_cursor(self) -> bool:
        """Fetch a page unless one awaits delivery. Return False at the end of the iteration."""
        if not self._cursor.has_page and (page := self._next_page()) is not None:
            self._cursor.add(page)
        return self._cursor.has_page

    def _next_page(self) -> Page | None:
        was_interrupted = self._fetch is not None
        if self._fetch is None:
            self._fetcher.resume()
            self._fetch = self._loop.submit(_next_or_none(self._fetcher))
        fetch = self._fetch
        try:
            page = self._loop.wait(fetch)
        except BaseException:
            if fetch.cancelled() or (fetch.done() and fetch.exception() is not None):
                self._fetch = None
            raise
        self._fetch = None
        # An interrupted fetch returns None if `close` ended it. Start a new one in that case.
        return self._next_page() if page is None and was_interrupted else page

    def iter_bytes(self) -> Iterator[bytes]:
        """Iterate over the raw data.

        Yields:
            The data of each page. For a JSON stream, this is an array of the page's messages.
        """
        for page in self:
            yield page.data

    def iter_text(self, encoding: str = "utf-8") -> Iterator[str]:
        """Iterate over the data as text. Characters that span two appends are decoded correctly.

        Args:
            encoding: The text encoding.

        Yields:
            The text of each page.

        Raises:
            UnicodeDecodeError: The data is invalid in this encoding, or the stream is closed within a character.
        """
        while self._fill_cursor():
            yield from self._cursor.take_text(encoding)

    def iter_json(self) -> Iterator[Any]:
        """Iterate over the messages of a JSON stream.

        ``offset`` passes a page when its last message is yielded. After a ``commit`` in the middle of a page, a restart
        therefore repeats that page from its first message.

        Yields:
            Each decoded message.

        Raises:
            ValueError: The stream is not a JSON stream.
        """
        while self._fill_cursor():
            yield from self._cursor.take_messages()

    def commit(self) -> None:
        """Save ``offset`` in the offset store. A commit never covers data that was not yielded yet.

        Raises:
            ValueError: The consumer has no offset store.
        """
        self._loop.run(self._inner.commit_offset(self.offset))

    def close(self) -> None:
        """Cancel the underlying request and end any iteration in progress. Iterating again reconnects."""
        self._loop.run(self._inner.aclose())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()


class Producer:
    """A blocking, idempotent, batching writer for one stream. Created by ``Stream.producer``.

    Leaving a ``with`` block normally flushes all records. Leaving it with an exception drops the records not yet sent.

    Records of a non-JSON stream are concatenated, so include a delimiter such as a newline. After a permanent failure,
    every unacknowledged record and every later call fails.

    A producer with a writer lease renews it in the background until the producer is closed, aborted or fails. Always
    end it in one of these ways, or the lease lasts as long as the client.

    Callbacks on the futures from ``append`` run on the client's background thread and must not call blocking methods.
    """

    def __init__(self, loop: LoopThread, inner: producer.Producer) -> None:
        self._loop, self._inner = loop, inner

    @property
    def id(self) -> str:
        """The producer ID, under which the stream deduplicates batches."""
        return self._inner.id

    @property
    def epoch(self) -> int:
        """The current epoch. With ``auto_claim``, it may increase until the first batch is committed."""
        return self._inner.epoch

    def append(self, record: Any) -> "Future[AppendResult]":
        """Add a record to the current batch. Waits for buffer space, but not for the commit.

        Args:
            record: For a JSON stream, a JSON-serializable value or the ``bytes`` of one JSON value, stored as one
                message. For other streams, ``bytes``, or a ``str``, which is encoded as UTF-8.

        Returns:
            A future for the result of the record's batch. It may be ignored, because ``flush`` raises any failure.

        Raises:
            TypeError, ValueError: The record is empty or does not suit the stream's content type.
            ClientClosedError: The producer is closed.
            DurableStreamError: An earlier batch failed (see ``flush``), or the content type could not be fetched.
        """
        return self._loop.run(self._append(self._inner.append, record))

    def append_batch(self, data: Any) -> "Future[AppendResult]":
        """Send ``data`` as a batch of its own, which is stored atomically. Waits for buffer space, not for the commit.

        Args:
            data: The data, as for ``Stream.append``. For a JSON stream, the ``bytes`` of an array become one message
                per element. ``batch_bytes`` does not apply.

        Returns:
            A future for the result of the batch. It may be ignored, because ``flush`` raises any failure.

        Raises:
            TypeError, ValueError: The data is empty or does not suit the stream's content type.
            ClientClosedError: The producer is closed.
            DurableStreamError: An earlier batch failed (see ``flush``), or the content type could not be fetched.
        """
        return self._loop.run(self._append(self._inner.append_batch, data))

    async def _append(
        self, append: Callable[[Any], Awaitable[producer.Acknowledgement]], data: Any
    ) -> "Future[AppendResult]":
        acknowledged: Future[AppendResult] = Future()
        acknowledged.set_running_or_notify_cancel()  # Make the future uncancellable.

        def on_done(ack: "asyncio.Future[AppendResult]") -> None:
            if (error := ack.exception()) is not None:
                acknowledged.set_exception(error)
            else:
                acknowledged.set_result(ack.result())

        (await append(data)).add_done_callback(on_done)
        self._loop.track(acknowledged)
        return acknowledged

    def flush(self) -> None:
        """Wait until all records appended so far are committed.

        Raises:
            ProducerFencedError: Another instance with this ID has a higher epoch, or has already used this epoch.
            LeaseExpiredError: The writer lease has expired.
            OutcomeUnknownError: Some records may or may not have been committed.
            UnavailableError: A batch could not be delivered within ``delivery_timeout_s`` seconds.
            DurableStreamError: A batch was rejected, for example because the stream is closed or deleted.
        """
        self._loop.run(self._inner.flush())

    def close_stream(self, *last_records: Any) -> AppendResult:
        """Flush, then permanently close the stream and this producer (PROTOCOL 5.3).

        Unlike ``Stream.close``, this is sent as a producer batch, so a fenced producer cannot close the stream.

        Args:
            last_records: Records to append atomically with the close, so that the final message of a writer lease
                cannot follow them.

        Returns:
            The result; ``next_offset`` is the stream's final offset.

        Raises:
            StreamClosedError: Another writer has already closed the stream.
            ProducerFencedError: Another instance with this ID has taken over.
            DurableStreamError: Any other failure, as for ``flush``.
        """
        return self._loop.run(self._inner.close_stream(*last_records))

    def acquire_lease(self) -> None:
        """Wait until the producer holds its writer lease. Entering the producer's context also does this.

        The acquisition starts when the producer is created, and no batch is sent before it succeeds. Without a producer
        lease, this returns at once.

        Raises:
            TooManyLeasesError: The stream has reached its limit of producer leases.
            LeaseExpiredError, LeaseNotHeldError, ProducerFencedError: This ID and epoch have been used before.
            DurableStreamError: Any other failure, as for ``flush``.
        """
        self._loop.run(self._inner.acquire_lease())

    def set_final_message(self, message: Any, *, timeout_s: float | None = None) -> None:
        """Replace the final message of the writer lease, and wait until that is committed. This does not flush.

        Args:
            message: The new message, as in ``WriterLease``. None removes it.
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Raises:
            TypeError, ValueError: The producer has no lease, or ``message`` does not suit the stream's content type.
            LeaseExpiredError: The lease has expired.
            DurableStreamError: The producer has stopped, or the request failed.
        """
        self._loop.run(self._inner.set_final_message(message, timeout_s=timeout_s))

    def release_lease(self, *last_records: Any) -> AppendResult:
        """Flush, then release the producer lease and close this producer. The stream stays open.

        Args:
            last_records: Records to append atomically with the release, so that the final message cannot follow them.

        Returns:
            The result; ``next_offset`` is the offset just after the producer's last record, or a later one.

        Raises:
            ValueError: The producer has no producer lease.
            LeaseExpiredError: The lease has expired, so ``last_records`` were not stored.
            DurableStreamError: Any other failure, as for ``flush``.
        """
        return self._loop.run(self._inner.release_lease(*last_records))

    def wait_stopped(self) -> DurableStreamError:
        """Wait until the producer fails or is closed.

        With a writer lease, even an idle producer learns within a third of the duration that the lease has expired, or
        that the stream was closed or deleted.

        Returns:
            The reason, such as ``LeaseExpiredError`` or ``StreamClosedError``. It is a ``ClientClosedError`` if the
            caller has closed or aborted the producer.
        """
        return self._loop.run(self._inner.wait_stopped())

    def abort(self) -> None:
        """Stop the producer and drop the records not yet sent. Its writer lease is left to expire."""
        self._loop.call(self._inner.abort)

    def close(self) -> None:
        """Flush and reject further records. The stream stays open.

        A producer lease is released. A stream lease is no longer renewed.

        Raises:
            DurableStreamError: A batch failed, as for ``flush``.
        """
        self._loop.run(self._inner.aclose())

    def __enter__(self) -> Self:
        self._loop.run(self._inner.__aenter__())
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._loop.run(self._inner.__aexit__(exc_type, exc, traceback))


class Subscription:
    """A blocking handle to a subscription: a durable cursor over many streams that wakes a worker on new data."""

    def __init__(self, loop: LoopThread, inner: subscription.Subscription) -> None:
        self._loop, self._inner = loop, inner

    @property
    def id(self) -> str:
        """The subscription's name."""
        return self._inner.id

    def create(
        self,
        pattern: str | None = None,
        *,
        streams: Sequence[str] = (),
        webhook: str | None = None,
        wake_stream: str | None = None,
        lease_s: float = 30.0,
        description: str | None = None,
        timeout_s: float | None = None,
    ) -> SubscriptionInfo:
        """Create the subscription, or confirm that an identical one exists (PROTOCOL 6.2).

        Data that the streams already hold counts as acknowledged. If the owner or an admin repeats the call for a
        suspended subscription, it resumes from its cursors.

        Args:
            pattern: A glob over stream paths: ``*`` matches one segment and ``**`` any number of segments.
            streams: Paths to link explicitly. The streams need not exist yet.
            webhook: The URL to notify of new data. If None, workers claim the work; see ``worker``.
            wake_stream: The stream that notifies those workers, created if necessary. Several subscriptions may share
                one. Defaults to ``wakes/NAME``.
            lease_s: How long a lease lasts without a heartbeat, from 1 to 600 seconds.
            description: Free text.
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Returns:
            The subscription's configuration and current state.

        Raises:
            SubscriptionExistsError: A subscription with this name has a different configuration.
            BadRequestError: An argument is invalid, or the server's ``webhooks.allow`` does not permit the URL.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
        """
        return self._loop.run(
            self._inner.create(
                pattern,
                streams=streams,
                webhook=webhook,
                wake_stream=wake_stream,
                lease_s=lease_s,
                description=description,
                timeout_s=timeout_s,
            )
        )

    def read(self, *, timeout_s: float | None = None) -> SubscriptionInfo:
        """Fetch the subscription (PROTOCOL 6.3).

        Args:
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Returns:
            The configuration, the current state and the linked streams.

        Raises:
            SubscriptionNotFoundError: The subscription does not exist.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
        """
        return self._loop.run(self._inner.read(timeout_s=timeout_s))

    def delete(self, *, timeout_s: float | None = None) -> None:
        """Delete the subscription if it exists. Its wake stream is kept.

        Args:
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Raises:
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
        """
        self._loop.run(self._inner.delete(timeout_s=timeout_s))

    def link(self, *paths: str, timeout_s: float | None = None) -> None:
        """Link streams explicitly, starting at their tails (PROTOCOL 6.4).

        Args:
            paths: The paths of the streams, which need not exist yet.
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Raises:
            SubscriptionNotFoundError: The subscription does not exist.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
        """
        self._loop.run(self._inner.link(*paths, timeout_s=timeout_s))

    def unlink(self, *paths: str, timeout_s: float | None = None) -> None:
        """Remove explicit links. A stream that matches the pattern stays linked.

        Args:
            paths: The paths of the streams.
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Raises:
            SubscriptionNotFoundError: The subscription does not exist.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
        """
        self._loop.run(self._inner.unlink(*paths, timeout_s=timeout_s))

    def claim(self, worker: str, *, idempotency_key: str = "", timeout_s: float | None = None) -> "Claim":
        """Acquire the lease on the pending work (PROTOCOL 7.2). Most callers should use ``Worker`` instead.

        Args:
            worker: The worker's display name.
            idempotency_key: A random value. If a call times out after acquiring the lease, another call with the same
                key receives that lease and not ``ClaimedError``. Only gRPC supports it.
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Returns:
            The claim. The caller must renew it with ``Claim.ack`` before the lease expires.

        Raises:
            NoWorkError: No stream has unacknowledged data.
            ClaimedError: Another worker holds the lease.
            SubscriptionSuspendedError: The subscription's credential was revoked.
            SubscriptionNotFoundError: The subscription does not exist.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
            OutcomeUnknownError: The request may or may not have taken effect.
        """
        return Claim(
            self._loop, self._loop.run(self._inner.claim(worker, idempotency_key=idempotency_key, timeout_s=timeout_s))
        )

    def worker(self, name: str = "", *, max_bytes: int = 0, idle_s: float | None = None) -> "Worker":
        """Create a worker that processes this subscription's pending data.

        Args:
            name: The display name of the lease holder. Defaults to a unique name.
            max_bytes: The maximum size of a work item, unless a single append is larger. 0 selects the server's limit,
                about 1 MiB. Ignored over HTTP.
            idle_s: Stop after this many seconds without work. None waits indefinitely.

        Returns:
            The worker. Enter it as a context manager, then iterate over it.
        """
        return Worker(self._loop, self._inner.worker(name, max_bytes=max_bytes, idle_s=idle_s))


class Claim:
    """An exclusive lease on pending work. It lasts as long as the worker keeps calling ``ack``.

    Attributes:
        generation: Greater than that of every earlier claim, so it can fence writes to other systems.
        streams: The streams with unacknowledged data.
        lease_s: The number of seconds after the last ``ack`` at which another worker may claim the work.
    """

    def __init__(self, loop: LoopThread, inner: claim.Claim) -> None:
        self._loop, self._inner = loop, inner
        self.generation, self.streams, self.lease_s = inner.generation, inner.streams, inner.lease_s

    def ack(self, offsets: Mapping[str, Offset], *, done: bool = False, timeout_s: float | None = None) -> bool:
        """Acknowledge processed data, and renew or end the lease.

        Args:
            offsets: For each stream path, the offset before which all data is processed. Empty for a heartbeat.
            done: End the lease. Unacknowledged data goes to the next worker.
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Returns:
            Whether the lease ended with work still pending.

        Raises:
            WorkLostError: The lease had already ended. Nothing was acknowledged.
            SubscriptionNotFoundError: The subscription does not exist.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
            OutcomeUnknownError: The request may or may not have taken effect.
        """
        return self._loop.run(self._inner.ack(offsets, done=done, timeout_s=timeout_s))

    def release(self, *, timeout_s: float | None = None) -> None:
        """End the lease without acknowledging anything, so that another worker is woken.

        Args:
            timeout_s: How long to retry, in seconds. Defaults to the client's timeout.

        Raises:
            WorkLostError: The lease had already ended.
            SubscriptionNotFoundError: The subscription does not exist.
            UnavailableError: The cluster was unreachable or had no leader until the timeout expired.
        """
        self._loop.run(self._inner.release(timeout_s=timeout_s))


class Worker:
    """A blocking iterator of ``WorkItem``. Requesting the next item marks the previous one as processed.

    Iterate inside a ``with`` block. An exception or ``break`` releases the current item and all later ones to another
    worker. If a worker crashes, its work is released when its lease expires. Delivery is therefore at least once.
    """

    def __init__(self, loop: LoopThread, inner: worker.Worker) -> None:
        self._loop, self._inner = loop, inner

    def __iter__(self) -> Iterator[WorkItem]:
        items = aiter(self._inner)
        while (work := self._loop.run(_next_or_none(items))) is not None:
            yield work

    def close(self) -> None:
        """Acknowledge the processed work and release the rest.

        Raises:
            DurableStreamError: The acknowledgement failed. The work is redelivered when the lease expires.
        """
        self._loop.run(self._inner.aclose())

    def __enter__(self) -> Self:
        self._loop.run(self._inner.__aenter__())
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._loop.run(self._inner.__aexit__(exc_type, exc, traceback))


async def _next_or_none(iterator: Any) -> Any:
    """Return the next item of an async iterator, or None at its end."""
    return await anext(iterator, None)
