"""The worker loop: claims the work of subscriptions, keeps its lease alive and acknowledges progress."""

import asyncio
import logging
import os
import socket
from random import SystemRandom
from types import TracebackType
from typing import Self
from uuid import uuid4

from durable_streams_client._internal.retry import Backoff
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.subscriptions.attempts import RetryPolicy, StreamAttempts, WorkItem
from durable_streams_client.subscriptions.candidates import Candidates
from durable_streams_client.subscriptions.claim_pool import ClaimPool
from durable_streams_client.subscriptions.held_claims import HeldClaims
from durable_streams_client.subscriptions.lease_keeper import SubscriptionLeaseKeeper
from durable_streams_client.subscriptions.owner_rotation import OwnerRotation
from durable_streams_client.subscriptions.scheduler import StreamScheduler
from durable_streams_client.subscriptions.turns import Handler
from durable_streams_client.transport.session import Session

log = logging.getLogger(__name__)


class Worker:
    """An async iterator of ``WorkItem``. Requesting the next item marks the previous one as processed.

    ::

        async with client.subscription("agents").worker() as worker:
            async for work in worker:
                for message in work.json():
                    ...

    The iteration serves one subscription at a time. ``run`` processes the streams of several concurrently.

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
        self.name: str = name or f"{socket.gethostname()}-{os.getpid()}-{uuid4().hex[:6]}"
        """The name that other workers see as the lease holder."""
        self._retry = retry or RetryPolicy()
        self._idle_s = idle_s
        self._candidates = Candidates(session, wake_stream, subscription)
        self._claims = HeldClaims(session, self.name, self._retry, self._candidates)
        self._rotation = OwnerRotation(session)
        self._attempt: tuple[StreamAttempts, asyncio.TimerHandle] | None = None
        """The stream and the timeout of the item that the caller is processing."""
        self._backoff = Backoff(SystemRandom().random)
        self._entered = False
        self._is_new_loop = False

    def __aiter__(self) -> Self:
        self._is_new_loop = True
        return self

    async def __anext__(self) -> WorkItem:
        if self._is_new_loop:
            self._is_new_loop = False
            self.fail(RuntimeError("the loop over the worker was restarted before it finished the message"))
        if stream := self._end_attempt():
            stream.succeed()
        self._check_entered()
        while True:
            try:
                scheduler = self._scheduler or await self._acquire()
                if scheduler is None:
                    raise StopAsyncIteration
                if (started := await scheduler.start_next(self._review)) is None:
                    await self._finish(scheduler.subscription)
            except DurableStreamError as error:
                await self._claims.recover(error, next(iter(self._claims.by_name), ""), self._backoff)
                continue
            self._backoff.reset()
            if started is not None:
                stream, work = started
                loop = asyncio.get_running_loop()
                self._attempt = stream, loop.call_later(self._retry.timeout_s, self._time_out, scheduler.lease)
                return work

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

        The subscriptions of a wake stream share the ``concurrency`` slots. Owners, subscriptions and streams take
        turns, so that the backlog of one does not starve the others.

        Returns after ``idle_s`` seconds without work. An exception from the handler is logged and counts as a failed
        attempt. A handler call is cancelled if it exceeds the policy's ``timeout_s``, or if the lease is lost.

        Args:
            handler: An async function that processes one item. The item counts as processed when it returns.
            concurrency: The maximum number of streams to process concurrently.

        Raises:
            SubscriptionNotFoundError: The worker's only subscription does not exist.
            StreamClosedError: The wake stream is closed.
            ValueError: The subscription uses a webhook, or ``concurrency`` is not positive.
            RuntimeError: The worker was not entered with ``async with``.
        """
        self._check_entered()
        await ClaimPool(self._candidates, self._claims, self._rotation, handler, concurrency).run(self._idle_s)

    def _check_entered(self) -> None:
        if not self._entered:
            raise RuntimeError("use `async with ... as worker`, which releases unfinished work on exit")

    # ------------------------------------------------------------------------------------------------------- iteration

    @property
    def _scheduler(self) -> StreamScheduler | None:
        """The scheduler of the iteration's claim."""
        return next(iter(self._claims.by_name.values()), None)

    async def _acquire(self) -> StreamScheduler | None:
        """Wait for work and claim it. Return None after ``idle_s`` without any."""
        await self._candidates.start()
        idle_until_s = self._claims.find_idle_deadline_s(self._idle_s)
        while True:
            while (name := await self._choose_candidate()) is not None:
                self._rotation.record_turn(name)
                if (scheduler := await self._claims.acquire(name)) is not None:
                    return scheduler
            if not await self._candidates.wait(idle_until_s):
                return None

    async def _choose_candidate(self) -> str | None:
        if len(self._candidates.by_name) > 1:
            await self._candidates.collect()  # Otherwise, a series of short claims would hide the work of other owners.
            await self._rotation.look_up(self._candidates.by_name)
        return self._rotation.choose(self._candidates.by_name)

    async def _review(self, scheduler: StreamScheduler, busy: set[str]) -> None:
        """Admit the work that has arrived during a claim, or end the claim if another subscription has some."""
        await self._candidates.collect()
        others = {*self._candidates.by_name, *self._claims.by_name} - {scheduler.subscription}
        if others:
            scheduler.stop()
        else:
            await self._claims.refresh(scheduler, busy)

    async def _finish(self, name: str) -> None:
        if await self._claims.finish(name):
            self._candidates.add(name)
            await self._candidates.collect()

    # -------------------------------------------------------------------------------------------------------- shutdown

    async def aclose(self) -> None:
        """Acknowledge the processed work and release the rest.

        Raises:
            DurableStreamError: The acknowledgement failed. The work is redelivered when the lease expires.
        """
        if stream := self._end_attempt():
            stream.cancel()
        self._entered = False
        try:
            await self._claims.finish_all()
        finally:
            await self._candidates.aclose()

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
