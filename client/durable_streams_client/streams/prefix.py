"""Following of all streams under a prefix, across node failures."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from random import SystemRandom

from durable_streams_client import errors
from durable_streams_client._internal.retry import Backoff
from durable_streams_client.streams.fetcher import PageFetcher
from durable_streams_client.streams.iterators import ShieldedIterator
from durable_streams_client.streams.positions import StreamPosition
from durable_streams_client.streams.read_limit import ReadLimitMonitor
from durable_streams_client.streams.stream import Stream
from durable_streams_client.transport.base import ReadDelayed
from durable_streams_client.transport.retry_warning import RetryWarning
from durable_streams_client.transport.session import Session
from durable_streams_client.types import (
    NOW,
    START,
    ZERO_OFFSET,
    KnownStream,
    Offset,
    PrefixEvent,
    PrefixListed,
    ReadBounds,
    StreamClosed,
    StreamCreated,
    StreamData,
    StreamDeleted,
    StreamFailed,
)

MAX_QUEUED_EVENTS = 16
PAGE_BYTES = 64 * 1024
"""The page size and the flow-control window of each read. It is small because a prefix has up to 10,000 reads."""


def is_transient(error: Exception) -> bool:
    """Return whether a request that changes nothing may succeed if it is repeated."""
    return isinstance(error, errors.DurableStreamError) and (error.retryable or error.maybe_applied)


async def repeat_until_fatal(
    attempt: Callable[[], Awaitable[None]], backoff: Backoff, warning: RetryWarning
) -> Exception:
    """Repeat an attempt whenever it returns or has a transient error. Return the first other error."""
    while True:
        retry_after_s = 0.0
        try:
            await attempt()
        except Exception as error:
            if not is_transient(error):
                return error
            warning.record_failure(error)
            retry_after_s = getattr(error, "retry_after_s", 0.0)
        await asyncio.sleep(backoff.next_delay_s(retry_after_s))


class PrefixFollower:
    """The watch on one prefix, and the reads of its streams if the watch does not include their data."""

    def __init__(
        self, session: Session, prefix: str, offset: Offset, positions: dict[str, StreamPosition] | None = None
    ) -> None:
        """Create the follower. With ``positions``, every stream starts at its position or at the zero offset."""
        self._session = session
        self._prefix = prefix
        self._offset = offset if positions is None else ZERO_OFFSET
        self._positions = positions or {}
        """The saved positions of the streams that the watch has not reported yet."""
        self._is_listed = False
        self._known: dict[str, KnownStream] = {}
        """The state after the last queued event, from which the watch resumes."""
        self._reads: dict[str, asyncio.Task[None]] = {}
        self._queue: asyncio.Queue[PrefixEvent | Exception] = asyncio.Queue(MAX_QUEUED_EVENTS)
        self._backoff = Backoff(SystemRandom().random)
        self._retry_warning = RetryWarning(session.retry_log, prefix)
        self._limit_monitor = ReadLimitMonitor(prefix)

    def events(self) -> AsyncGenerator[PrefixEvent]:
        """Iterate over the events. Closing the iterator cancels all requests."""
        return ShieldedIterator(self._iterate_batches())

    async def _iterate_batches(self) -> AsyncGenerator[list[PrefixEvent]]:
        batch: list[PrefixEvent] = []
        watch = asyncio.create_task(self._watch_loop())
        monitor = asyncio.create_task(self._fail_at_limit())
        try:
            while True:
                match event := await self._queue.get():
                    case Exception():
                        yield batch
                        raise event
                    case StreamFailed(_, errors.AuthenticationError() | errors.ClientClosedError() as error):
                        yield batch
                        raise error
                    case StreamData(path, page):
                        if page.bodies:
                            batch.append(event)
                        if page.closed:
                            batch.append(StreamClosed(path))
                    case _:
                        batch.append(event)
                if self._queue.empty():
                    yield batch
                    batch = []
        finally:
            tasks = [watch, monitor, *self._reads.values()]
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _watch_loop(self) -> None:
        async def watch() -> None:
            try:
                await self._session.transport.watch_prefix(self._prefix, self._offset, self._known, self._handle)
            except errors.DurableStreamError as error:
                self._limit_monitor.record_retry(None, error)
                raise

        await self._queue.put(await repeat_until_fatal(watch, self._backoff, self._retry_warning))

    async def _fail_at_limit(self) -> None:
        await self._queue.put(await self._limit_monitor.wait_for_failure(self._queue.empty))

    async def _handle(self, event: PrefixEvent | ReadDelayed) -> None:
        """Queue an event of the watch, after reconciling it with the saved positions."""
        if isinstance(event, ReadDelayed):
            self._limit_monitor.record_retry(event.path, event.error)
            return
        if isinstance(event, StreamCreated) and self._offset == ZERO_OFFSET:
            await self._resume_stream(event)
            return
        if isinstance(event, PrefixListed):
            for path in list(self._positions):
                await self._report_deleted_while_down(path)
        await self._enqueue(event)

    async def _resume_stream(self, created: StreamCreated) -> None:
        path = created.path
        if path in self._positions and not self._positions[path].belongs_to(created.stream_id):
            await self._report_deleted_while_down(path)
        position = self._positions.get(path, StreamPosition(ZERO_OFFSET))
        await self._enqueue(replace(created, offset=position.offset))
        self._positions.pop(path, None)

    async def _report_deleted_while_down(self, path: str) -> None:
        await self._queue.put(StreamDeleted(path))
        del self._positions[path]

    async def _enqueue(self, event: PrefixEvent) -> None:
        """Queue an event, and then record it. If the wait is cancelled, the next watch reports the event again."""
        self._limit_monitor.record_event(event)
        if isinstance(event, StreamDeleted) and (read := self._reads.pop(event.path, None)):
            read.cancel()  # No data may follow the deletion.
        if isinstance(event, PrefixListed):
            self._backoff.reset()
            self._retry_warning.reset()
            if self._is_listed:
                return
        await self._queue.put(event)
        if self._offset == NOW:
            # A later watch cannot tell which unknown streams are new, so it must not skip the data of any.
            self._offset = START
        match event:
            case StreamCreated():
                self._known[event.path] = KnownStream(event.stream_id, event.offset)
                if not self._session.transport.watch_includes_data:
                    self._reads[event.path] = asyncio.create_task(self._read(event))
            case StreamData(path, page):
                self._known[path].offset = None if page.closed else page.next_offset
            case StreamFailed(path) | StreamClosed(path):
                self._known[path].offset = None
            case StreamDeleted(path):
                del self._known[path]
            case PrefixListed():
                self._is_listed = True

    async def _read(self, created: StreamCreated) -> None:
        """Queue the pages of one stream. If the stream is deleted or replaced, stop and let the watch report that."""

        async def resolve_start() -> Offset:
            return created.offset

        stream = Stream(self._session, created.path, None)
        bounds = ReadBounds(window_bytes=PAGE_BYTES)
        on_retry = partial(self._limit_monitor.record_retry, created.path)
        fetcher = PageFetcher(self._session, stream, resolve_start, PAGE_BYTES, bounds, None, on_retry)
        try:
            async with aclosing(fetcher) as pages:
                async for page in pages:
                    if page.stream_id != created.stream_id:
                        return
                    await self._enqueue(StreamData(created.path, page))
        except errors.DurableStreamError as error:
            if not await self._is_deleted(created, error):
                await self._enqueue(StreamFailed(created.path, error))

    async def _is_deleted(self, created: StreamCreated, error: errors.DurableStreamError) -> bool:
        """Return whether a read has failed because its stream no longer exists."""
        if isinstance(error, errors.RetentionGoneError):  # The offset of a replaced stream gets this error too.
            try:
                tail = await self._session.transport.read(created.path, NOW, 0, self._session.timeout())
            except errors.DurableStreamError as lookup_error:
                error = lookup_error
            else:
                return tail.stream_id != created.stream_id
        return isinstance(error, errors.StreamNotFoundError)
