"""The worker loop: claims the work of subscriptions, keeps its lease alive and acknowledges progress."""

import asyncio
import contextlib
import logging
import os
import socket
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, replace
from random import SystemRandom
from types import TracebackType
from typing import Any, Self
from uuid import uuid4

from durable_streams_client._internal.retry import Backoff
from durable_streams_client.errors import (
    ClaimedError,
    DurableStreamError,
    NoWorkError,
    OutcomeUnknownError,
    RetentionGoneError,
    StreamClosedError,
    StreamNotFoundError,
    SubscriptionError,
    SubscriptionNotFoundError,
    SubscriptionSuspendedError,
    UnavailableError,
    WorkLostError,
)
from durable_streams_client.streams.consumer import Consumer
from durable_streams_client.streams.stream import Stream
from durable_streams_client.subscriptions.claim import Claim
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.session import Session
from durable_streams_client.types import NOW, Offset, Page

ACK_INTERVAL_S = 1.0
"""The interval between a busy worker's acknowledgements. About this much work is repeated after a crash."""
ACK_TIMEOUT_S = 2.0
"""The time limit of an acknowledgement with offsets, which needs the shards of all their streams."""
HEARTBEATS_PER_LEASE = 3
POLL_INTERVAL_S = 30.0
"""The interval at which an idle worker checks for work without a wake event."""

log = logging.getLogger(__name__)


class SubscriptionLeaseKeeper:
    """A claim in progress: tracks the processed offsets and sends heartbeats until it ends or is lost.

    Attributes:
        claim: The claim.
        remaining: By path, the streams that still have data to process.
        lost: Set when another worker may hold the lease.
    """

    def __init__(self, session: Session, claim: Claim, progress: dict[str, Offset], max_bytes: int) -> None:
        """Start the heartbeats. ``progress`` has the offsets that this worker reached earlier, acknowledged or not."""
        self._session = session
        self.claim = claim
        self._progress = progress
        self._max_bytes = max_bytes
        self.remaining = OrderedDict((stream.path, stream) for stream in claim.streams)
        self._unacked = {
            path: reached
            for path, reached in progress.items()
            if path in self.remaining and reached > self.remaining[path].offset
        }
        for path, offset in self._unacked.items():
            self._skip_to(path, offset)
        self._ack_sent_s = self._renewed_s = loop_time()
        self._are_offsets_postponed = False
        self.lost = asyncio.Event()
        self._heartbeats = asyncio.create_task(self._send_heartbeats())

    def mark_processed(self, path: str, offset: Offset) -> None:
        """Record that everything before ``offset`` is processed."""
        self._unacked[path] = self._progress[path] = offset
        self._skip_to(path, offset)

    def _skip_to(self, path: str, offset: Offset) -> None:
        pending = self.remaining.get(path)
        if pending is not None and offset < pending.tail:  # Offsets sort lexicographically (PROTOCOL 8).
            self.remaining[path] = replace(pending, offset=offset)
        else:
            self.remaining.pop(path, None)

    async def read(self, path: str) -> Page | None:
        """Return a stream's next page. If there is none, remove the stream from ``remaining``."""
        try:
            page = await self._read_retained(path)
        except StreamNotFoundError:
            page = None
        except UnavailableError as error:
            self._postpone_shard_of(path, error)
            return None
        if page is not None and page.bodies:
            return page
        self.remaining.pop(path, None)
        return None

    async def _read_retained(self, path: str) -> Page | None:
        stream, offset = Stream(self._session, path), self.remaining[path].offset
        try:
            return await stream.read(offset, max_bytes=self._max_bytes)
        except RetentionGoneError as error:
            fields = {"subscription": self.claim.subscription, "stream": path, "from": offset, "to": error.offset}
            log.warning("unprocessed data is no longer retained; skipping it", extra={"fields": fields})
            return await stream.read(error.offset, max_bytes=self._max_bytes) if error.offset else None

    def _postpone_shard_of(self, path: str, error: UnavailableError) -> None:
        """Leave a shard's streams to a later claim. Retrying under this lease would hold up all other shards."""
        fields = {"subscription": self.claim.subscription, "stream": path, "error": str(error)}
        log.warning("stream is unavailable; leaving its data to a later claim", extra={"fields": fields})
        shard_of = self._session.transport.shard_of
        for other in [other for other in self.remaining if shard_of(other) == shard_of(path)]:
            del self.remaining[other]

    async def ack_if_due(self) -> None:
        """Acknowledge progress, at most once per ``ACK_INTERVAL_S``. Raises WorkLostError."""
        if self.lost.is_set():
            raise WorkLostError("the worker's lease has expired")
        if loop_time() - self._ack_sent_s >= ACK_INTERVAL_S:
            await self.ack()

    async def ack(self, *, done: bool = False, timeout_s: float | None = None) -> bool:
        """Acknowledge progress. With ``done``, end the lease and return whether work is still pending."""
        if self._unacked and not self._are_offsets_postponed:
            limit_s = min(ACK_TIMEOUT_S, self._session.timeout(timeout_s))
            with contextlib.suppress(UnavailableError, OutcomeUnknownError):
                return await self._send_ack(dict(self._unacked), done=done, timeout_s=limit_s)
            # A heartbeat needs only the subscription's shard. If the offsets fail again after it, another one is down.
            await self._send_ack({}, done=False, timeout_s=timeout_s)
            try:
                return await self._send_ack(dict(self._unacked), done=done, timeout_s=limit_s)
            except (UnavailableError, OutcomeUnknownError) as error:
                self._postpone_offsets(error)
        return await self._send_ack({}, done=done, timeout_s=timeout_s)

    def _postpone_offsets(self, error: DurableStreamError) -> None:
        """End this lease early, and leave its offsets to later claims, which omit the streams of a down shard."""
        fields = {"subscription": self.claim.subscription, "error": str(error)}
        log.warning("cannot acknowledge offsets; leaving them to a later claim", extra={"fields": fields})
        self._are_offsets_postponed = True
        self.remaining.clear()

    async def _send_ack(self, sent_offsets: dict[str, Offset], *, done: bool, timeout_s: float | None) -> bool:
        sent_s = self._ack_sent_s = loop_time()
        has_pending = await self.claim.ack(sent_offsets, done=done, timeout_s=timeout_s)
        self._renewed_s = max(self._renewed_s, sent_s)
        self._unacked = {path: offset for path, offset in self._unacked.items() if sent_offsets.get(path) != offset}
        if done:
            for stream in self.claim.streams:
                if stream.path not in self._unacked:
                    self._progress.pop(stream.path, None)
        return has_pending

    async def _send_heartbeats(self) -> None:
        wait_s = interval_s = self.claim.lease_s / HEARTBEATS_PER_LEASE
        while True:
            await asyncio.sleep(wait_s)
            # Retry a failure early: the next attempt may reach another node.
            wait_s = interval_s if await self._heartbeat(interval_s) else interval_s / 10

    async def _heartbeat(self, timeout_s: float) -> bool:
        """Send one heartbeat, and return whether the server responded."""
        try:
            await self.ack(timeout_s=timeout_s)
        except (WorkLostError, SubscriptionNotFoundError):
            self.lost.set()
            self.stop_heartbeats()
        except DurableStreamError as error:
            log.warning(
                "lease heartbeat failed: %s",
                error,
                extra={"fields": {"subscription": self.claim.subscription}},
            )
            if loop_time() - self._renewed_s >= self.claim.lease_s:
                self.lost.set()  # The lease has expired, even though no server could confirm it.
                self.stop_heartbeats()
            return False
        return True

    def stop_heartbeats(self) -> None:
        """Stop renewing the lease."""
        self._heartbeats.cancel()


@dataclass(frozen=True, slots=True)
class WorkItem:
    """A page of unprocessed data from one stream."""

    subscription: str
    """The subscription's name."""
    path: str
    """The stream's path."""
    page: Page
    generation: int
    """The lease's generation. It increases with every claim, so it can fence writes to other systems."""

    @property
    def data(self) -> bytes:
        """The page's data. For a JSON stream, this is an array of the messages."""
        return self.page.data

    def json(self) -> list[Any]:
        """Decode the page's messages.

        Returns:
            The messages, in stream order.

        Raises:
            ValueError: The stream is not a JSON stream.
        """
        return self.page.json()


Handler = Callable[[WorkItem], Awaitable[object]]


class _HandlerError(Exception):
    """Wraps an exception from the user's handler, so that it is never retried as a cluster error."""

    def __init__(self, error: Exception) -> None:
        super().__init__(str(error))
        self.error = error


class Worker:
    """An async iterator of ``WorkItem``. Requesting the next item marks the previous one as processed.

    ::

        async with client.subscription("agents").worker() as worker:
            async for work in worker:
                for message in work.json():
                    ...

    ``run`` processes several streams concurrently. An exception or ``break`` releases the current item and all later
    ones to another worker. If a worker crashes, its work is released when its lease expires. Delivery is therefore at
    least once: the most recent items may be processed again.
    """

    def __init__(
        self, session: Session, *, wake_stream: str, subscription: str, name: str, max_bytes: int, idle_s: float | None
    ) -> None:
        self._session = session
        self._wake_stream = wake_stream
        self._subscription = subscription
        """The only subscription to serve, or empty to serve every subscription of the wake stream."""
        self.name: str = name or f"{socket.gethostname()}-{os.getpid()}-{uuid4().hex[:6]}"
        """The name that other workers see as the lease holder."""
        self._max_bytes = max_bytes
        self._idle_s = idle_s
        self._events: Consumer | None = None
        self._next_event: asyncio.Task[Page] | None = None
        self._candidates: OrderedDict[str, str] = OrderedDict()
        """Subscriptions that may have work, each with the idempotency key of its next claim."""
        self._progress: dict[str, dict[str, Offset]] = {}
        """By subscription and path, the processed offsets that may not be acknowledged yet."""
        self._lease: SubscriptionLeaseKeeper | None = None
        self._yielded: tuple[str, Offset] | None = None
        """The path and end offset of the item that the caller is processing."""
        self._backoff = Backoff(SystemRandom().random)
        self._entered = False

    def __aiter__(self) -> Self:
        self._yielded = None  # A new loop means that the caller did not finish the previous item.
        return self

    async def __anext__(self) -> WorkItem:
        if self._yielded is not None and self._lease is not None:
            self._lease.mark_processed(*self._yielded)
        self._yielded = None
        while True:
            async with self._retrying():
                lease = self._lease or await self._acquire()
                if lease is None:
                    break
                work = await self._next_work(lease)
                if work is not None:
                    return work
        raise StopAsyncIteration

    async def _next_work(self, lease: SubscriptionLeaseKeeper) -> WorkItem | None:
        """Return the next item, or end the lease if there is none."""
        while lease.remaining:
            path = next(iter(lease.remaining))
            page = await lease.read(path)
            if page is not None:
                await lease.ack_if_due()
                self._yielded = path, page.next_offset
                return WorkItem(lease.claim.subscription, path, page, lease.claim.generation)
        await self._finish(lease)
        return None

    async def run(self, handler: Handler, *, concurrency: int = 10) -> None:
        """Call a handler for each work item, in order within each stream and concurrently across streams.

        Returns after ``idle_s`` seconds without work. An exception from the handler stops the worker and propagates. If
        the lease is lost, handler calls in flight are cancelled.

        Args:
            handler: An async function that processes one item. The item counts as processed when it returns.
            concurrency: The maximum number of streams to process concurrently.

        Raises:
            SubscriptionNotFoundError: The worker's only subscription does not exist.
            StreamClosedError: The wake stream is closed.
            ValueError: The subscription uses a webhook.
            RuntimeError: The worker was not entered with ``async with``.
        """
        try:
            while True:
                async with self._retrying():
                    lease = self._lease or await self._acquire()
                    if lease is None:
                        return
                    await self._process_all(lease, handler, concurrency)
                    await self._finish(lease)
        except _HandlerError as wrapper:
            raise wrapper.error from None

    async def _process_all(self, lease: SubscriptionLeaseKeeper, handler: Handler, concurrency: int) -> None:
        permits = asyncio.Semaphore(concurrency)

        async def process(path: str) -> None:
            async with permits:
                while path in lease.remaining and (page := await lease.read(path)) is not None:
                    try:
                        await handler(WorkItem(lease.claim.subscription, path, page, lease.claim.generation))
                    except Exception as error:
                        raise _HandlerError(error) from error
                    lease.mark_processed(path, page.next_offset)
                    await lease.ack_if_due()

        processing = [asyncio.ensure_future(process(path)) for path in lease.remaining]
        lost: asyncio.Future[Any] = asyncio.ensure_future(lease.lost.wait())
        all_done: asyncio.Future[Any] = asyncio.gather(*processing)
        try:
            await asyncio.wait([all_done, lost], return_when=asyncio.FIRST_COMPLETED)
            if not all_done.done():
                raise WorkLostError("the worker's lease has expired")
            all_done.result()
        finally:
            tasks = [*processing, lost]
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            if all_done.done() and not all_done.cancelled():
                all_done.exception()

    async def _finish(self, lease: SubscriptionLeaseKeeper) -> None:
        if await lease.ack(done=True):
            self._add_candidate(lease.claim.subscription)
        self._drop_lease()

    def _drop_lease(self) -> None:
        if self._lease is not None:
            self._lease.stop_heartbeats()
        self._lease = self._yielded = None

    @contextlib.asynccontextmanager
    async def _retrying(self) -> AsyncIterator[None]:
        """Suppress a lost lease or, after a backoff, a transient error, so that the enclosing loop retries."""
        try:
            yield
        except (WorkLostError, SubscriptionNotFoundError) as error:
            if self._lease is None:
                raise
            log.warning("worker lost its lease: %s", error, extra={"fields": {"worker": self.name}})
            self._drop_lease()
        except DurableStreamError as error:
            if not (error.retryable or error.maybe_applied):
                raise
            wait_s = self._backoff.next_delay_s(getattr(error, "retry_after_s", 0.0))
            log.warning("worker request failed (retrying): %s", error, extra={"fields": {"worker": self.name}})
            await asyncio.sleep(wait_s)
        else:
            self._backoff.reset()

    # ---------------------------------------------------------------------------------------------------- finding work

    async def _acquire(self) -> SubscriptionLeaseKeeper | None:
        """Wait for work and claim it. Return None after ``idle_s`` without any."""
        if not self._entered:
            raise RuntimeError("use `async with ... as worker`, which releases unfinished work on exit")
        if self._events is None:
            self._events = await self._consume_wake_stream()
        started_s = loop_time()
        while True:
            while self._candidates:
                name, idempotency_key = next(iter(self._candidates.items()))
                if (claim := await self._claim(name, idempotency_key)) is not None:
                    progress = self._progress.setdefault(name, {})
                    self._lease = SubscriptionLeaseKeeper(self._session, claim, progress, self._max_bytes)
                    return self._lease
            wait_s = (
                POLL_INTERVAL_S
                if self._idle_s is None
                else min(POLL_INTERVAL_S, started_s + self._idle_s - loop_time())
            )
            if wait_s <= 0:
                return None
            # With many subscriptions, waiting for the server to repeat its events is cheaper than listing them.
            if not await self._wait_for_event(self._events, wait_s) and self._subscription:
                await self._poll()

    async def _claim(self, name: str, idempotency_key: str) -> Claim | None:
        subscriptions, timeout_s = self._session.transport.subscriptions, self._session.timeout()
        try:
            claim = Claim(self._session, await subscriptions.claim(name, self.name, idempotency_key, timeout_s))
        except (NoWorkError, ClaimedError):
            claim = None
        except SubscriptionSuspendedError:  # A wake event follows when the subscription is resumed.
            log.warning("subscription is suspended", extra={"fields": {"subscription": name}})
            claim = None
        except SubscriptionNotFoundError:
            if self._subscription:
                raise
            claim = None
        # Keep the key until there is a response: a retry with it receives the lease that the first attempt acquired.
        self._candidates.pop(name, None)
        return claim

    def _add_candidate(self, name: str) -> None:
        self._candidates.setdefault(name, uuid4().hex)

    async def _consume_wake_stream(self) -> Consumer:
        """Poll for existing work, and return a consumer of all wake events since before the poll."""
        if not self._wake_stream:
            info = await self._session.transport.subscriptions.get(self._subscription, self._session.timeout())
            if info.wake_stream is None:
                raise ValueError(f"cannot claim work from {self._subscription!r}: it is a webhook subscription")
            self._wake_stream = info.wake_stream
        stream = Stream(self._session, self._wake_stream)
        tail = (await stream.read(NOW)).next_offset
        await self._poll()
        return stream.consume(tail)

    async def _wait_for_event(self, events: Consumer, timeout_s: float) -> bool:
        """Add the subscriptions of the next wake events to the candidates. Return False on timeout."""
        if self._next_event is None:
            self._next_event = asyncio.ensure_future(anext(events))
        if not (await asyncio.wait({self._next_event}, timeout=timeout_s))[0]:
            return False
        received, self._next_event = self._next_event, None
        try:
            page = received.result()
        except (RetentionGoneError, StreamNotFoundError):  # The events expired, or the wake stream was replaced.
            self._events = None  # If the next line fails, `_acquire` repeats it.
            self._events = await self._consume_wake_stream()
            return True
        except StopAsyncIteration:
            raise StreamClosedError(f"the wake stream {self._wake_stream!r} is closed") from None
        for event in page.json():
            name = event.get("subscription_id") if isinstance(event, dict) else None
            if isinstance(name, str) and self._subscription in ("", name):
                self._add_candidate(name)
        return True

    async def _poll(self) -> None:
        """Find work without a wake event. The event may have gone to a worker that crashed."""
        if self._subscription:
            self._add_candidate(self._subscription)
            return
        with contextlib.suppress(SubscriptionError):  # Other servers cannot list subscriptions; they repeat events.
            for info in await self._session.transport.subscriptions.list_all(self._session.timeout()):
                if info.wake_stream == self._wake_stream and info.pending:
                    self._add_candidate(info.id)

    # -------------------------------------------------------------------------------------------------------- shutdown

    async def aclose(self) -> None:
        """Acknowledge the processed work and release the rest.

        Raises:
            DurableStreamError: The acknowledgement failed. The work is redelivered when the lease expires.
        """
        lease, self._entered = self._lease, False
        self._drop_lease()
        if self._next_event is not None:
            self._next_event.cancel()
            await asyncio.wait({self._next_event})
            self._next_event = None
        if self._events is not None:
            await self._events.aclose()
            self._events = None
        if lease is not None:
            with contextlib.suppress(WorkLostError, SubscriptionNotFoundError):
                await lease.ack(done=True)

    async def __aenter__(self) -> Self:
        self._entered = True
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            await self.aclose()
        except DurableStreamError as failure:
            if exc is None:
                raise
            log.warning(
                "failed to release lease (it will expire): %s",
                failure,
                extra={"fields": {"worker": self.name}},
            )
