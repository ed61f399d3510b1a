"""The limits on what one user's requests take from the backend's process, and from its allowance at the cluster.

A process works on one request of each user at a time. ``docs/reference/chats.md`` has the rules.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import Any
from weakref import WeakValueDictionary

from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from durable_streams_client.ai.chats.download import send_in_parts
from durable_streams_client.ai.chats.errors import UserLimitError
from durable_streams_client.ai.chats.turn import SLOW_READ_S, Queue, Turn
from durable_streams_client.streams.stream import Stream
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.types import START, Offset, Page

REQUEST_INTERVAL_S = 0.02
"""The cost of one request. At 50 requests per second, one user cannot use up the backend's allowance at the cluster."""
BURST_S = 10.0
"""The cost that a user can incur without waiting: 500 requests, so that opening many pages at once is not delayed."""
STORED_UNIT_BYTES = 20_000
"""Each started unit of this size that a request stores counts as a further request.

A user's requests can therefore store 1 MB per second.
"""
ANSWERS_PER_TICK = 4
"""This many answers of a user append at every flush tick, as many again at every second tick, and so on.

A user's rate of appends therefore grows much more slowly than the number of answers.
"""

MAX_READERS = 16
"""The number of a user's requests that can read from the cluster at once.

Concurrent reads hide the cluster's latency, but each may return a large stream page, whose memory is counted only after
it has arrived.
"""
LARGE_REQUEST_BYTES = 1024 * 1024
"""The estimated memory above which a request is large.

Its JSON takes long enough to delay other users, so it also waits in the queues that all users share.
"""
MAX_LARGE_REQUESTS = 4
"""The number of large requests, of all users together, that can have their queue turns at once.

Some can read while another computes, but each adds to the memory of the process.
"""
MAX_THREAD_SHARE = 0.25
"""The share of time in which a user's large loads may compute. Their thread takes the GIL from the event loop."""

VALUE_STARTS = b",[{"
"""One of these bytes precedes each nested JSON value, so counting them estimates the values without parsing."""
VALUE_BYTES = 32
"""The memory that a parsed JSON value takes in addition to its text. It dominates in JSON with many tiny values."""
COPY_COUNT = 4
"""The assumed number of copies of a request's JSON, which is received, decoded, parsed and encoded again."""


@dataclass(frozen=True, kw_only=True)
class ChatLimits:
    """The limits of each user in one process. A request that exceeds one gets status 429."""

    max_open_requests: int = 100
    """Requests that are being served or sent, except waiting polls."""
    max_answers: int = 32
    """Answers in flight. The attempts of ``recover`` have a separate limit of this size, at which they wait."""
    max_bytes: int = 512 * 1024 * 1024
    """The estimated memory of the requests and answers."""

    def __post_init__(self) -> None:
        """Raise ValueError if a limit is below 1."""
        if min(self.max_open_requests, self.max_answers, self.max_bytes) < 1:
            raise ValueError(f"each limit must be at least 1, got {self}")


def estimate_memory(data: bytes) -> int:
    """Estimate the memory of JSON text. Each parsed value adds to the text, and a request holds several copies."""
    value_count = sum(data.count(byte) for byte in VALUE_STARTS)
    return COPY_COUNT * (len(data) + value_count * VALUE_BYTES)


class Rate:
    """An allowance of one second per second, with the generic cell rate algorithm (ITU-T I.371)."""

    refilled_at_s = 0.0
    """The time at which the whole burst is available again."""

    def charge(self, cost_s: float) -> float:
        """Add a cost, and return the time until the total fits into the burst. One cost alone always does."""
        now_s = loop_time()
        self.refilled_at_s = max(self.refilled_at_s, now_s) + min(cost_s, BURST_S)
        return self.refilled_at_s - now_s - BURST_S

    def delay_s(self) -> float:
        """Return the time until the earlier costs fit into the burst. It is zero or negative if they already do."""
        return self.charge(0)


class SharedQueues:
    """The queues that the large requests of all users share."""

    def __init__(self) -> None:
        self.large_request = asyncio.Semaphore(MAX_LARGE_REQUESTS)
        # Several threads would compute no faster than one, and each would take the GIL from the event loop.
        self.thread = asyncio.Semaphore(1)


class Budget:
    """The queues, the memory and the rates that a user's requests of one priority share."""

    def __init__(self, shared_queues: SharedQueues) -> None:
        self.queues = {
            Queue.READ: asyncio.Semaphore(MAX_READERS),
            Queue.COMPUTE: asyncio.Semaphore(1),
            Queue.LARGE_REQUEST: shared_queues.large_request,
            Queue.THREAD: shared_queues.thread,
        }
        self.memory_bytes = 0
        self.request_rate = Rate()
        self.thread_time = Rate()


@dataclass
class Usage:
    """The resources of one user."""

    normal_budget: Budget
    urgent_budget: Budget
    """The budget of stops and deletions, which must never wait for other requests."""
    request_count: int = 0
    answer_count: int = 0


class Meter:
    """The reads, writes and computations of one operation. This class, for the backend's own work, has no limits."""

    ticks_per_append = 1
    """The number of flush ticks between two appends of the operation's answer."""

    async def compute[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function that may take long."""
        return await asyncio.to_thread(function, *args, **kwargs)

    async def load[T](self, read: Callable[[], Awaitable[T]], list_json: Callable[[T], Any]) -> T:
        """Read from the cluster. ``list_json`` returns the pieces of JSON text that the result holds."""
        return await read()

    async def read(self, stream: Stream, offset: Offset = START, **options: Any) -> Page:
        """Read a stream page that the caller will parse, with the options of ``Stream.read``."""
        return await self.load(lambda: stream.read(offset, **options), lambda stream_page: stream_page.bodies)

    async def begin_write(self, size_bytes: int) -> None:
        """Wait until the operation may store this many bytes."""

    def start_answer(self, writing: asyncio.Task[Any]) -> None:
        """Count the reserved answer and the operation's memory until a task has ended."""


class RequestMeter(Meter):
    """The resources of a page's request, from its admission until both its HTTP response and its answer have ended."""

    def __init__(self, usage: Usage, budget: Budget, limits: ChatLimits) -> None:
        self._usage = usage
        self._budget = budget
        self._limits = limits
        self._turn = Turn(budget.queues)
        self._is_thread_time_limited = True
        self._may_reject = True  # Status 429 tells the page that its request had no effect.
        self._open_request = ExitStack()
        self._answer = ExitStack()
        self._memory_bytes = 0
        self._memory_holder_count = 0

    @contextmanager
    def run_handler(self) -> Iterator[None]:
        """Count the request during its handler. Then release an answer that has not started."""
        with self.hold_memory(), self._open_request, self._answer:
            self._open_request.enter_context(self.count_as_open())
            try:
                yield
            finally:
                self._turn = Turn({})  # Sending the HTTP response needs no queue turn.

    async def throttle(self, count: int = 1) -> None:
        """Wait until the user's rate allows this many requests."""
        if (delay_s := self._budget.request_rate.charge(count * REQUEST_INTERVAL_S)) > 0:
            await asyncio.sleep(delay_s)

    async def begin_write(self, size_bytes: int) -> None:
        """Wait until the user's rate allows the write. Each started unit of its size counts as a request."""
        self._may_reject = False
        await self.throttle(math.ceil(size_bytes / STORED_UNIT_BYTES))

    async def compute[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function in the request's queue turn. Only a large request uses a thread."""
        if not self._is_large:
            # A small request would wait longer for a thread than it computes.
            async with self._turn.hold_through(Queue.COMPUTE):
                return function(*args, **kwargs)
        if self._budget.thread_time.delay_s() > 0:
            # Wait outside the shared queues, so that other users' large requests continue.
            async with self._turn.hold_through(Queue.COMPUTE):
                await asyncio.sleep(self._budget.thread_time.delay_s())
        async with self._turn.hold_through(Queue.THREAD):
            started_at_s = loop_time()
            thread = asyncio.create_task(asyncio.to_thread(function, *args, **kwargs))
            try:
                return await asyncio.shield(thread)
            finally:
                await asyncio.wait([thread])  # A cancellation does not stop the thread, so it must not end the turn.
                if self._is_thread_time_limited:
                    self._budget.thread_time.charge((loop_time() - started_at_s) / MAX_THREAD_SHARE)

    async def load[T](self, read: Callable[[], Awaitable[T]], list_json: Callable[[T], Any]) -> T:
        """Read from the cluster in the request's queue turn, and count the result's memory. Raises UserLimitError."""
        last_queue = Queue.LARGE_REQUEST if self._is_large else Queue.READ
        async with self._turn.hold_through(last_queue, timeout_s=SLOW_READ_S):
            result = await read()
        for data in list_json(result):
            self.add_memory(data)
        return result

    def add_memory(self, data: bytes) -> None:
        """Count JSON that the request holds. Raise UserLimitError if it is large, and the user holds too much."""
        other_bytes = self._budget.memory_bytes - self._memory_bytes
        self._set_memory(self._memory_bytes + estimate_memory(data))
        if self._may_reject and self._is_large and other_bytes > self._limits.max_bytes:
            raise UserLimitError("Too many large chats are in use at once. Try again.")

    def mark_waiting(self) -> None:
        """Stop counting a poll that is about to wait. One change can wake many polls, so it does not count later."""
        self._set_memory(0)
        self._open_request.close()

    @contextmanager
    def count_as_open(self) -> Iterator[None]:
        """Add one to the user's open requests during the block."""
        self._usage.request_count += 1
        try:
            yield
        finally:
            self._usage.request_count -= 1

    def reserve_answer(self) -> None:
        """Count the answer that the request is about to start, or raise UserLimitError if the user has too many."""
        if self._usage.answer_count >= (max_answers := self._limits.max_answers):
            raise UserLimitError(f"You have {max_answers} answers in progress. Stop one, or wait for it to end.")
        self._usage.answer_count += 1
        self._is_thread_time_limited = False  # A question in a chat with photos would otherwise wait for seconds.
        self._answer.callback(self._end_answer)
        self._answer.enter_context(self.hold_memory())
        self.ticks_per_append = math.ceil(self._usage.answer_count / ANSWERS_PER_TICK)

    def start_answer(self, writing: asyncio.Task[Any]) -> None:
        """Count the reserved answer and the request's memory until a task has ended."""
        answer = self._answer.pop_all()
        writing.add_done_callback(lambda _: answer.close())

    def _end_answer(self) -> None:
        self._usage.answer_count -= 1

    @property
    def _is_large(self) -> bool:
        return self._memory_bytes > LARGE_REQUEST_BYTES

    def _set_memory(self, size_bytes: int) -> None:
        self._budget.memory_bytes += size_bytes - self._memory_bytes
        self._memory_bytes = size_bytes

    @contextmanager
    def hold_memory(self) -> Iterator[None]:
        """Count the request's memory during the block. The handler, the HTTP response and the answer hold it."""
        if self._memory_holder_count == 0:
            self._budget.memory_bytes += self._memory_bytes
        self._memory_holder_count += 1
        try:
            yield
        finally:
            self._memory_holder_count -= 1
            if self._memory_holder_count == 0:
                self._budget.memory_bytes -= self._memory_bytes


class UserLimits:
    """The usage of each recent user of one backend."""

    def __init__(self, limits: ChatLimits) -> None:
        self._limits = limits
        self._usages: WeakValueDictionary[tuple[str, str], Usage] = WeakValueDictionary()
        self._normal_queues = SharedQueues()
        self._urgent_queues = SharedQueues()

    @property
    def max_answers(self) -> int:
        """The number of answers that each user may have in flight."""
        return self._limits.max_answers

    @asynccontextmanager
    async def admit(self, tenant: str, user: str, *, is_urgent: bool) -> AsyncIterator[RequestMeter]:
        """Run the block as the handler of a page's request, once the user's rate allows it. Raises UserLimitError."""
        usage = self._usages.get((tenant, user))
        if usage is None:
            usage = Usage(normal_budget=Budget(self._normal_queues), urgent_budget=Budget(self._urgent_queues))
            self._usages[tenant, user] = usage
        if usage.request_count >= (max_count := self._limits.max_open_requests):
            raise UserLimitError(f"There are too many open requests; the limit is {max_count}. Try again.")
        budget = usage.urgent_budget if is_urgent else usage.normal_budget
        meter = RequestMeter(usage, budget, self._limits)
        try:
            with meter.run_handler():
                await meter.throttle()
                yield meter
        finally:
            # The dictionary has only a weak reference. The timer keeps the rate while the user has no request.
            refilled_at_s = max(budget.request_rate.refilled_at_s, budget.thread_time.refilled_at_s)
            asyncio.get_running_loop().call_at(refilled_at_s, lambda: usage)


class MeteredResponse(Response):
    """An HTTP response whose request counts again while it is sent. One that is never sent therefore holds nothing."""

    def __init__(
        self, meter: RequestMeter, content: bytes, status: int, headers: Mapping[str, str], media_type: str
    ) -> None:
        super().__init__(content, status, headers, media_type)
        self._meter = meter

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the HTTP response (ASGI 3)."""
        with self._meter.count_as_open(), self._meter.hold_memory():
            await super().__call__(scope, receive, lambda message: send_in_parts(send, message))
