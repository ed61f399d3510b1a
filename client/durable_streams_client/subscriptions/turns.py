"""The concurrent turns of one claim's streams, in each of which a handler processes messages."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from durable_streams_client.errors import WorkLostError
from durable_streams_client.subscriptions.attempts import StreamAttempts, WorkItem
from durable_streams_client.subscriptions.scheduler import TURN_S, Review, StreamScheduler
from durable_streams_client.transport.clock import loop_time

MIN_TURN_MESSAGES = 16
"""The number of messages for which a turn may exceed ``TURN_S``, unless its handler has used that time.

A turn can cost a claim and a release. On a slow server, shorter turns would add that load to every message.
"""

Handler = Callable[[WorkItem], Awaitable[object]]


class Turn(NamedTuple):
    """The use of one slot by one stream.

    Attributes:
        stream: The stream.
        number: The number of turns that the worker has started before this one.
        is_alone: Whether no other turn of the worker may run meanwhile.
    """

    stream: StreamAttempts
    number: int
    is_alone: bool


class TurnRunner:
    """The running turns of one claim. A ``SlotAllocator`` starts them. The owner must call ``aclose``.

    A failed request does not cancel the other turns, which may be long jobs. Only the loss of the lease does.

    Attributes:
        scheduler: The claim's streams.
        turns: The running turns, oldest first.
        has_started: Whether a turn has ever started.
    """

    def __init__(
        self, scheduler: StreamScheduler, handler: Handler, review: Review, allocate: Callable[[], None]
    ) -> None:
        """Watch the lease. ``allocate`` is called whenever a slot is free or a stream may want one."""
        self.scheduler = scheduler
        self._lease = scheduler.lease
        self._handler = handler
        self._review = review
        self._allocate = allocate
        self.turns: dict[asyncio.Task[None], Turn] = {}
        self.has_started = False
        self._accepts_slots = False
        self._failed_turn: asyncio.Task[None] | None = None
        self._changed = asyncio.Event()
        self._loss = asyncio.create_task(self._cancel_turns_at_loss())

    @property
    def can_start(self) -> bool:
        """Whether a stream could start its turn now."""
        is_usable = self._accepts_slots and self._failed_turn is None and not self._lease.lost.is_set()
        return is_usable and self.scheduler.next_stream is not None

    @property
    def needs_isolation(self) -> bool:
        """Whether the next stream's message must run alone."""
        stream = self.scheduler.next_stream
        return stream is not None and stream.must_run_alone

    def start_turn(self, number: int) -> None:
        """Start the turn of the next stream."""
        stream = self.scheduler.take_turn()
        turn = Turn(stream, number, stream.must_run_alone)
        task = asyncio.create_task(self._serve(turn))
        task.add_done_callback(self._end_turn)
        self.turns[task] = turn
        self.has_started = True

    async def run(self) -> None:
        """Compete for slots, and return when nothing is running, so that the claim can be released.

        Raises:
            WorkLostError: The lease was lost.
            DurableStreamError: A request failed. Another call continues with the remaining work.
        """
        try:
            while True:
                self._raise_failure()
                self._accepts_slots = True
                self._allocate()
                if not self.turns and not self.needs_isolation:
                    return
                await self._wait_for_change()
                self._raise_failure()
                if self.scheduler.is_review_due and (self.turns or self.needs_isolation):
                    self._accepts_slots = False  # The review replaces every stream that is not busy now.
                    await self.scheduler.review(self._review, {turn.stream.path for turn in self.turns.values()})
        finally:
            self._accepts_slots = False

    async def aclose(self) -> None:
        """Cancel the running turns, and wait for their end."""
        if not self._loss.done():  # Otherwise they are cancelled already, and must be left to clean up.
            for task in (self._loss, *self.turns):
                task.cancel()
        await asyncio.wait([self._loss, *self.turns])

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        review_at_s = self.scheduler.review_at_s
        timer = None if review_at_s is None else asyncio.get_running_loop().call_at(review_at_s, self._changed.set)
        try:
            await self._changed.wait()
        finally:
            if timer is not None:
                timer.cancel()

    def _raise_failure(self) -> None:
        if self._lease.lost.is_set():
            raise WorkLostError("the worker's lease has expired")
        if (task := self._failed_turn) is not None:
            self._failed_turn = None
            task.result()

    async def _cancel_turns_at_loss(self) -> None:
        try:
            await self._lease.lost.wait()
        finally:
            self._changed.set()
        for task in self.turns:
            task.cancel()

    def _end_turn(self, task: asyncio.Task[None]) -> None:
        self.scheduler.end_turn(self.turns.pop(task).stream)
        if task.cancelled() or task.exception() is not None:
            self._failed_turn = self._failed_turn or task
        self._changed.set()
        self._allocate()

    async def _serve(self, turn: Turn) -> None:
        stream = turn.stream
        ends_s = loop_time() + TURN_S
        handler_s = 0.0
        message_count = 0
        while stream.path in self._lease.remaining:
            if work := await stream.start():
                started_s = loop_time()
                await self._call_handler(stream, work)
                handler_s += loop_time() - started_s
            message_count += 1
            is_used_up = message_count >= MIN_TURN_MESSAGES and loop_time() >= ends_s
            if turn.is_alone or is_used_up or handler_s >= TURN_S:
                break
        await self._lease.flush(stream.path)

    async def _call_handler(self, stream: StreamAttempts, work: WorkItem) -> None:
        task = asyncio.current_task()
        assert task is not None
        try:
            async with asyncio.timeout(self.scheduler.policy.timeout_s):
                await self._handler(work)
        except (Exception, asyncio.CancelledError) as error:
            if not task.cancelling():
                stream.fail(error)
            elif not (self._lease.is_stalled and self._lease.lost.is_set()):  # Blocking the loop counts like a crash.
                stream.cancel()
        else:
            stream.succeed()
        if task.cancelling():
            raise asyncio.CancelledError
