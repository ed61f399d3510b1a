"""The worker loop: claims the work of subscriptions, keeps its lease alive and acknowledges progress."""

import asyncio
import contextlib
import logging
import os
import socket
from collections import OrderedDict
from collections.abc import AsyncIterator
from functools import partial
from random import SystemRandom
from types import TracebackType
from typing import Self
from uuid import uuid4

from durable_streams_client._internal.retry import Backoff
from durable_streams_client.errors import (
    BadRequestError,
    ClaimedError,
    DurableStreamError,
    NoWorkError,
    PermissionDeniedError,
    QuotaExceededError,
    RetentionGoneError,
    StreamClosedError,
    StreamNotFoundError,
    SubscriptionError,
    SubscriptionNotFoundError,
    SubscriptionSuspendedError,
    WorkLostError,
)
from durable_streams_client.streams.consumer import Consumer
from durable_streams_client.streams.stream import Stream
from durable_streams_client.subscriptions.attempts import RetryPolicy, StreamAttempts, WorkItem
from durable_streams_client.subscriptions.lease_keeper import SubscriptionLeaseKeeper
from durable_streams_client.subscriptions.owner_rotation import OwnerRotation
from durable_streams_client.subscriptions.scheduler import TURN_S, Handler, StreamScheduler
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.session import Session
from durable_streams_client.types import NOW, Offset, Page, StreamAck, SubscriptionLeaseGrant

WAKE_LATENCY_S = 1.0
"""The time that a worker with ``idle_s`` allows for the wake event that follows a backoff."""
POLL_INTERVAL_S = 30.0
"""The interval at which an idle worker checks for work without a wake event."""
EVENT_WAIT_S = 0.005
"""The time for which a busy worker waits for the wake events that have already arrived."""
QUOTA_RETRY_S = 2.0
"""The time for which a worker leaves out a subscription whose owner has no quota for another cursor."""

log = logging.getLogger(__name__)


class Worker:
    """An async iterator of ``WorkItem``. Requesting the next item marks the previous one as processed.

    ::

        async with client.subscription("agents").worker() as worker:
            async for work in worker:
                for message in work.json():
                    ...

    ``run`` processes several streams concurrently.

    An exception that leaves the block counts as a failed attempt of the current item. Call ``fail`` to report one and
    continue. ``break``, cancellation and ``KeyboardInterrupt`` release the item without counting an attempt. If a
    worker crashes, its item is repeated when its lease expires. Delivery is therefore at least once.
    """

    def __init__(
        self,
        session: Session,
        *,
        wake_stream: str,
        subscription: str,
        name: str,
        retry: RetryPolicy | None,
        idle_s: float | None,
    ) -> None:
        self._session = session
        self._wake_stream = wake_stream
        self._subscription = subscription
        self._has_read_subscription = False
        """The only subscription to serve, or empty to serve every subscription of the wake stream."""
        self.name: str = name or f"{socket.gethostname()}-{os.getpid()}-{uuid4().hex[:6]}"
        """The name that other workers see as the lease holder."""
        self._retry = retry or RetryPolicy()
        self._retry_at_s: dict[tuple[str, str, Offset], float] = {}
        self._idle_s = idle_s
        self._events: Consumer | None = None
        self._next_event: asyncio.Task[Page] | None = None
        self._candidates: OrderedDict[str, str] = OrderedDict()
        """Subscriptions that may have work, each with the idempotency key of its next claim."""
        self._rotation = OwnerRotation(session)
        self._postponed_until_s: dict[str, float] = {}
        """The subscriptions that wait for quota, each with the loop time at which it becomes a candidate again."""
        self._unsent: dict[str, dict[str, StreamAck]] = {}
        """By subscription and path, the acknowledgements that the server has not confirmed."""
        self._collect_at_s = 0.0
        self._scheduler: StreamScheduler | None = None
        """The scheduler of the claim in progress."""
        self._attempt: tuple[StreamAttempts, asyncio.TimerHandle] | None = None
        """The stream and the timeout of the item that the caller is processing."""
        self._backoff = Backoff(SystemRandom().random)
        self._entered = self._is_new_loop = False

    def __aiter__(self) -> Self:
        self._is_new_loop = True
        return self

    async def __anext__(self) -> WorkItem:
        if self._is_new_loop:
            self._is_new_loop = False
            self.fail(RuntimeError("the loop over the worker was restarted before it finished the message"))
        if stream := self._end_attempt():
            stream.succeed()
        while True:
            async with self._retrying():
                scheduler = self._scheduler or await self._acquire()
                if scheduler is None:
                    break
                if (started := await scheduler.start_next()) is not None:
                    stream, work = started
                    loop = asyncio.get_running_loop()
                    self._attempt = stream, loop.call_later(self._retry.timeout_s, self._time_out, scheduler.lease)
                    return work
                await self._finish(scheduler.lease)
        raise StopAsyncIteration

    def fail(self, error: Exception) -> None:
        """Report that the current item of the iteration has failed, so that it is retried or dead-lettered.

        Args:
            error: The cause, which is logged and appears in the subscription's status.
        """
        if stream := self._end_attempt():
            stream.fail(error)

    def _end_attempt(self) -> StreamAttempts | None:
        """Stop the timeout of the caller's item, and return its stream. Return None if there is no item."""
        if self._attempt is None:
            return None
        stream, deadline = self._attempt
        deadline.cancel()
        self._attempt = None
        return stream

    def _time_out(self, lease: SubscriptionLeaseKeeper) -> None:
        self.fail(TimeoutError(f"the attempt exceeded RetryPolicy.timeout_s ({self._retry.timeout_s})"))
        lease.abandon()

    async def run(self, handler: Handler, *, concurrency: int = 10) -> None:
        """Call a handler for each work item, in order within each stream and concurrently across streams.

        Owners and streams take turns, so that the backlog of one does not delay the others.

        Returns after ``idle_s`` seconds without work. An exception from the handler is logged and counts as a failed
        attempt. A handler call is cancelled if it exceeds the policy's ``timeout_s``, or if the lease is lost.

        Args:
            handler: An async function that processes one item. The item counts as processed when it returns.
            concurrency: The maximum number of streams to process concurrently.

        Raises:
            SubscriptionNotFoundError: The worker's only subscription does not exist.
            StreamClosedError: The wake stream is closed.
            ValueError: The subscription uses a webhook.
            RuntimeError: The worker was not entered with ``async with``.
        """
        while True:
            async with self._retrying():
                scheduler = self._scheduler or await self._acquire()
                if scheduler is None:
                    return
                await scheduler.run(handler, concurrency)
                await self._finish(scheduler.lease)

    async def _review(self, idempotency_key: str, scheduler: StreamScheduler, busy: set[str]) -> None:
        """Admit the work that has arrived during a claim, or end the claim if another subscription has some."""
        name = scheduler.lease.ref.subscription
        await self._collect_events()
        self._resume_postponed()
        if any(candidate != name for candidate in self._candidates):
            scheduler.stop()
            return
        try:
            if await scheduler.lease.refresh(self.name, idempotency_key, busy):
                scheduler.reload(busy)
        except ClaimedError:  # Other servers hand out new work only with a new lease.
            scheduler.stop()
        except WorkLostError:
            self._candidates[name] = idempotency_key  # The repeated claim may have acquired a new lease.
            raise

    async def _finish(self, lease: SubscriptionLeaseKeeper) -> None:
        has_pending = await lease.finish()
        self._drop_lease()
        if has_pending:
            try:
                await self._collect_events()  # The other subscriptions go first.
            finally:
                self._add_candidate(lease.ref.subscription)

    def _drop_lease(self) -> None:
        if self._scheduler is not None:
            self._scheduler.lease.stop_heartbeats()
            recent = {key: at_s for key, at_s in self._retry_at_s.items() if at_s + WAKE_LATENCY_S > loop_time()}
            self._retry_at_s = recent | self._scheduler.lease.retry_at_s
        self._scheduler = None

    @contextlib.asynccontextmanager
    async def _retrying(self) -> AsyncIterator[None]:
        """Suppress a lost lease or, after a backoff, a transient error, so that the enclosing loop retries."""
        try:
            yield
        except (WorkLostError, SubscriptionNotFoundError) as error:
            if self._scheduler is None:
                raise
            log.warning("worker lost its lease: %s", error, extra={"fields": {"worker": self.name}})
            self._drop_lease()
        except DurableStreamError as error:
            # A new cursor counts against the quota. A worker has no user to tell, so it waits for the quota too.
            if isinstance(error, QuotaExceededError) and self._scheduler is not None:
                await self._postpone(self._scheduler.lease, error)
                return
            if not (error.retryable or error.maybe_applied or isinstance(error, QuotaExceededError)):
                raise
            wait_s = self._backoff.next_delay_s(getattr(error, "retry_after_s", 0.0))
            log.warning("worker request failed (retrying): %s", error, extra={"fields": {"worker": self.name}})
            await asyncio.sleep(wait_s)
        else:
            self._backoff.reset()

    async def _postpone(self, lease: SubscriptionLeaseKeeper, error: QuotaExceededError) -> None:
        """Release a subscription that waits for quota. Retrying under its lease would hold up all the others."""
        name = lease.ref.subscription
        log.warning("cannot store cursors (retrying): %s", error, extra={"fields": {"subscription": name}})
        self._drop_lease()
        self._candidates.pop(name, None)
        self._postponed_until_s[name] = loop_time() + QUOTA_RETRY_S
        with contextlib.suppress(DurableStreamError):  # The lease then expires.
            await lease.release()

    # ---------------------------------------------------------------------------------------------------- finding work

    async def _acquire(self) -> StreamScheduler | None:
        """Wait for work and claim it. Return None after ``idle_s`` without any."""
        if not self._entered:
            raise RuntimeError("use `async with ... as worker`, which releases unfinished work on exit")
        if self._events is None:
            self._events = await self._consume_wake_stream()
        started_s = max([loop_time(), *(at_s + WAKE_LATENCY_S for at_s in self._retry_at_s.values())])
        while True:
            self._resume_postponed()
            while self._candidates:
                name = await self._choose_candidate()
                idempotency_key = self._candidates[name]
                if (grant := await self._claim(name, idempotency_key)) is not None:
                    lease = SubscriptionLeaseKeeper(self._session, grant, self._unsent.setdefault(name, {}))
                    review = partial(self._review, idempotency_key)
                    self._scheduler = StreamScheduler(self._session, lease, self._retry, review)
                    # Other servers store no checkpoint, and hand out a failed message again at once.
                    fresh = (stream for stream in grant.streams if not stream.checkpoint.checksum)
                    if any((name, stream.path, stream.offset) in self._retry_at_s for stream in fresh):
                        await asyncio.sleep(self._retry.delay_s)
                    return self._scheduler
            wait_s = (
                POLL_INTERVAL_S
                if self._idle_s is None
                else min(POLL_INTERVAL_S, started_s + self._idle_s - loop_time())
            )
            if self._postponed_until_s:
                wait_s = max(0.0, min(self._postponed_until_s.values()) - loop_time())
            elif wait_s <= 0:
                return None
            # With many subscriptions, waiting for the server to repeat its events is cheaper than listing them.
            if not await self._wait_for_event(self._events, wait_s) and self._subscription:
                await self._poll()

    async def _choose_candidate(self) -> str:
        if len(self._candidates) > 1:
            await self._collect_events()  # Otherwise, a series of short claims would hide the work of other owners.
            await self._rotation.look_up(self._candidates)
        return self._rotation.choose(self._candidates)

    async def _claim(self, name: str, idempotency_key: str) -> SubscriptionLeaseGrant | None:
        subscriptions = self._session.transport.subscriptions
        timeout_s = self._session.timeout()
        try:
            claim = await subscriptions.claim(name, self.name, idempotency_key, timeout_s)
        except (NoWorkError, ClaimedError):
            claim = None
        except SubscriptionSuspendedError:  # A wake event follows when the subscription is resumed.
            log.warning("subscription is suspended", extra={"fields": {"subscription": name}})
            claim = None
        except SubscriptionNotFoundError:
            if self._subscription:
                raise
            claim = None
        except (BadRequestError, PermissionDeniedError) as error:
            if self._subscription:
                raise
            # Any user of the wake stream can announce a subscription that is not meant for this worker.
            log.warning("cannot claim subscription; skipping it: %s", error, extra={"fields": {"subscription": name}})
            claim = None
        # Keep the key until there is a response: a retry with it receives the lease that the first attempt acquired.
        self._candidates.pop(name, None)
        self._rotation.record_turn(name)
        return claim

    def _add_candidate(self, name: str) -> None:
        if name not in self._postponed_until_s:
            self._candidates.setdefault(name, uuid4().hex)

    def _resume_postponed(self) -> None:
        for name, until_s in list(self._postponed_until_s.items()):
            if until_s <= loop_time():
                del self._postponed_until_s[name]
                self._add_candidate(name)

    async def _consume_wake_stream(self) -> Consumer:
        """Poll for existing work, and return a consumer of all wake events since before the poll."""
        if self._subscription and not self._has_read_subscription:
            info = await self._session.transport.subscriptions.get(self._subscription, self._session.timeout())
            if info.wake_stream is None:
                raise ValueError(f"cannot claim work from {self._subscription!r}: it is a webhook subscription")
            self._wake_stream = self._wake_stream or info.wake_stream
            self._subscription = info.id  # Events and dead letters have the full ID, which a tenant may abbreviate.
            self._has_read_subscription = True
        stream = Stream(self._session, self._wake_stream)
        tail = (await stream.read(NOW)).next_offset
        await self._poll()
        return stream.consume(tail)

    async def _collect_events(self) -> None:
        """Take note of the other subscriptions that have work, at most once per turn."""
        if self._subscription or loop_time() < self._collect_at_s:
            return
        self._collect_at_s = loop_time() + TURN_S
        while self._events is not None and loop_time() < self._collect_at_s:
            if not await self._wait_for_event(self._events, EVENT_WAIT_S):
                return

    async def _wait_for_event(self, events: Consumer, timeout_s: float) -> bool:
        """Add the subscriptions of the next wake events to the candidates. Return False on timeout."""
        if self._next_event is None:
            self._next_event = asyncio.ensure_future(anext(events))
        if not (await asyncio.wait({self._next_event}, timeout=timeout_s))[0]:
            return False
        received = self._next_event
        self._next_event = None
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
        if stream := self._end_attempt():
            stream.cancel()
        scheduler = self._scheduler
        self._entered = False
        self._drop_lease()
        if self._next_event is not None:
            self._next_event.cancel()
            await asyncio.wait({self._next_event})
            self._next_event = None
        if self._events is not None:
            await self._events.aclose()
            self._events = None
        if scheduler is not None:
            with contextlib.suppress(WorkLostError, SubscriptionNotFoundError):
                await scheduler.lease.finish()

    async def __aenter__(self) -> Self:
        self._entered = True
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if isinstance(exc, Exception):
            self.fail(exc)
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
