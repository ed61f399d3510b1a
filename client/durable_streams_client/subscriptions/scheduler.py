"""The division of a claim's time among its streams, so that no stream delays the others."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any

from durable_streams_client.errors import WorkLostError
from durable_streams_client.subscriptions.attempts import RetryPolicy, StreamAttempts, WorkItem
from durable_streams_client.subscriptions.lease_keeper import SubscriptionLeaseKeeper
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.transport.session import Session

TURN_S = 0.25
"""The time after which a stream starts no further message while other streams wait."""
REVIEW_INTERVAL_S = 0.5
"""The interval at which a busy claim looks for work that has arrived since."""
MAX_KEPT_APPENDS = 4
"""The number of waiting streams that keep their current append in memory."""

Handler = Callable[[WorkItem], Awaitable[object]]
Review = Callable[["StreamScheduler", set[str]], Awaitable[None]]
"""A function that may call ``reload`` or ``stop``. It receives the paths of the streams that are being processed."""


class StreamScheduler:
    """Round-robin scheduler of the streams of one claim."""

    def __init__(self, session: Session, lease: SubscriptionLeaseKeeper, policy: RetryPolicy, review: Review) -> None:
        self._session = session
        self.lease = lease
        self._policy = policy
        self._review = review
        self._review_at_s = loop_time() + REVIEW_INTERVAL_S
        self._is_stopped = False
        streams = (StreamAttempts(session, lease, path, policy) for path in list(lease.remaining))
        self._waiting = deque(sorted(streams, key=lambda stream: stream.suspicion))
        """The streams that wait for a turn. Those whose message may have killed a worker start last."""
        self._paused: deque[StreamAttempts] = deque()
        self._turn: tuple[StreamAttempts, float] | None = None
        """The stream that ``start_next`` is serving, and the loop time at which its turn ends."""

    def stop(self) -> None:
        """Start no further turns, and leave the remaining work to the next claim."""
        self._is_stopped = True

    def reload(self, busy: set[str]) -> None:
        """Replace the waiting streams with those of the refreshed lease."""
        kept = {stream.path: stream for stream in self._waiting if stream.is_current}
        streams = [
            kept.get(path) or StreamAttempts(self._session, self.lease, path, self._policy)
            for path in list(self.lease.remaining)
            if path not in busy
        ]
        # The other streams have had their chance. Under continuous load, a suspect at the end would wait forever.
        self._waiting = deque(sorted(streams, key=lambda stream: not stream.suspicion))

    async def _review_if_due(self, busy: set[str]) -> None:
        if not self._is_stopped and loop_time() >= self._review_at_s:
            await self._review(self, busy)
            self._review_at_s = loop_time() + REVIEW_INTERVAL_S

    def _end_turn(self, stream: StreamAttempts) -> None:
        if stream.path not in self.lease.remaining:
            return
        self._waiting.append(stream)
        if stream not in self._paused:
            self._paused.append(stream)
        if len(self._paused) > MAX_KEPT_APPENDS:
            self._paused.popleft().drop_append()

    def _take_turn(self) -> StreamAttempts:
        stream = self._waiting.popleft()
        if stream in self._paused:
            self._paused.remove(stream)
        return stream

    async def start_next(self) -> tuple[StreamAttempts, WorkItem] | None:
        """Start one attempt, which the caller must end before the next call. Return None if the claim is done."""
        while True:
            if self._turn is None:
                if self._waiting:
                    await self._review_if_due(set())
                if self._is_stopped or not self._waiting:
                    return None
                self._turn = self._take_turn(), loop_time() + TURN_S
            stream, ends_s = self._turn
            if stream.path not in self.lease.remaining or loop_time() >= ends_s:
                self._turn = None
                self._end_turn(stream)
            elif work := await stream.start():
                return stream, work

    async def run(self, handler: Handler, concurrency: int) -> None:
        """Call a handler for each message, in up to ``concurrency`` streams at once, until the claim is done.

        Raises:
            WorkLostError: The lease was lost. The handler calls have been cancelled.
            DurableStreamError: A request failed. Another call continues with the remaining work.
        """
        turns: dict[asyncio.Task[Any], StreamAttempts] = {}
        lost = asyncio.create_task(self.lease.lost.wait())
        try:
            while True:
                self._start_turns(turns, handler, concurrency)
                if not turns:
                    return
                can_review = len(turns) < concurrency and not self._is_stopped
                timeout_s = self._review_at_s - loop_time() if can_review else None
                await asyncio.wait([lost, *turns], timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
                for task in [task for task in turns if task.done()]:
                    self._end_turn(turns.pop(task))
                    task.result()
                if lost.done():
                    raise WorkLostError("the worker's lease has expired")
                if (turns or self._waiting) and len(turns) < concurrency:
                    await self._review_if_due({stream.path for stream in turns.values()})
        finally:
            for task in (lost, *turns):
                task.cancel()
            await asyncio.wait([lost, *turns])
            for task, stream in turns.items():
                self._end_turn(stream)
                if not task.cancelled():
                    task.exception()

    def _start_turns(self, turns: dict[asyncio.Task[Any], StreamAttempts], handler: Handler, concurrency: int) -> None:
        while self._waiting and len(turns) < concurrency and not self._is_stopped:
            # A crash counts against every message in flight. Repeat those one at a time to find the culprit.
            if turns and (self._waiting[0].suspicion or next(iter(turns.values())).suspicion):
                return
            stream = self._take_turn()
            turns[asyncio.create_task(self._serve_turn(stream, handler))] = stream

    async def _serve_turn(self, stream: StreamAttempts, handler: Handler) -> None:
        is_suspect = stream.suspicion > 0
        ends_s = loop_time() + TURN_S
        while stream.path in self.lease.remaining:
            if work := await stream.start():
                await self._call_handler(stream, handler, work)
            if is_suspect or loop_time() >= ends_s:
                break
        await self.lease.flush(stream.path)

    async def _call_handler(self, stream: StreamAttempts, handler: Handler, work: WorkItem) -> None:
        task = asyncio.current_task()
        assert task is not None
        try:
            async with asyncio.timeout(self._policy.timeout_s):
                await handler(work)
        except (Exception, asyncio.CancelledError) as error:
            if not task.cancelling():
                stream.fail(error)
            elif not (self.lease.is_stalled and self.lease.lost.is_set()):  # Blocking the loop counts like a crash.
                stream.cancel()
        else:
            stream.succeed()
        if task.cancelling():
            raise asyncio.CancelledError
