"""The limits on what one user's requests take from the backend's process, and from its allowance at the cluster.

A process works on one request of each user at a time. ``docs/reference/limits.md`` has the rules.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import Any, ParamSpec, TypeVar
from weakref import WeakValueDictionary

from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from durable_streams_client.ai.chats.download import send_in_parts
from durable_streams_client.ai.chats.errors import UserLimitError
from durable_streams_client.ai.chats.turn import SLOW_READ_S, Turn
from durable_streams_client.streams.stream import Stream
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.types import START, Offset, Page

P = ParamSpec("P")
T = TypeVar("T")

REQUEST_INTERVAL_S = 0.02
BURST_S = 10.0
STORED_UNIT_BYTES = 20_000
ANSWERS_PER_TICK = 4
"""This many answers of a user append at every flush tick, as many again at every second tick, and so on."""
MAX_READERS = 16
"""This many small requests of a user can wait for the cluster at once. Each may receive a large page."""
LARGE_REQUEST_BYTES = 1024 * 1024
MAX_LARGE_LOADS = 4
MAX_THREAD_SHARE = 0.25
"""The share of time in which a user's large loads may compute. Their thread takes the GIL from the event loop."""
VALUE_BYTES = 32
COPY_COUNT = 4


@dataclass(frozen=True, kw_only=True)
class ChatLimits:
    """The limits of each user in one process. A request that exceeds one gets status 429."""

    max_open_requests: int = 100
    """Requests that are being served or sent, except waiting polls."""
    max_answers: int = 32
    """Answers in flight."""
    max_bytes: int = 512 * 1024 * 1024
    """The estimated memory of the requests and answers."""

    def __post_init__(self) -> None:
        """Raise ValueError if a limit is below 1."""
        if min(self.max_open_requests, self.max_answers, self.max_bytes) < 1:
            raise ValueError(f"each limit must be at least 1, got {self}")


def estimate_memory(data: bytes) -> int:
    """Estimate the memory of JSON text. Each parsed value adds to the text, and a request holds several copies."""
    return COPY_COUNT * (len(data) + VALUE_BYTES * sum(map(data.count, b",[{")))


class Rate:
    """An allowance of one second per second, with the generic cell rate algorithm (ITU-T I.371)."""

    refilled_at_s = 0.0

    def charge(self, cost_s: float) -> float:
        """Add a cost, and return the time until the total fits into the burst. One cost alone always does."""
        now_s = loop_time()
        self.refilled_at_s = max(self.refilled_at_s, now_s) + min(cost_s, BURST_S)
        return self.refilled_at_s - now_s - BURST_S


class Lane:
    """Resources that requests share. A read needs the first queue and a computation two. Large ones need two more."""

    def __init__(self, shared_queues: list[asyncio.Semaphore]) -> None:
        self.queues = (asyncio.Semaphore(MAX_READERS), asyncio.Semaphore(1), *shared_queues)
        self.size_bytes = 0
        self.requests = Rate()
        self.thread_time = Rate()


@dataclass
class Usage:
    """The resources of one user. Stops and deletions have the urgent lane, so they never wait for other requests."""

    lane: Lane
    urgent_lane: Lane
    request_count: int = 0
    answer_count: int = 0


class Meter:
    """The reads, writes and computations of one operation. This class, for the backend's own work, has no limits."""

    ticks_per_append = 1
    """The number of flush ticks between two appends of the operation's answer."""

    async def compute(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function that may take long."""
        return await asyncio.to_thread(function, *args, **kwargs)

    async def load(self, read: Callable[[], Awaitable[T]], list_json: Callable[[T], Any]) -> T:
        """Read from the cluster. ``list_json`` returns the pieces of JSON text that the result holds."""
        return await read()

    async def read(self, stream: Stream, offset: Offset = START, **options: Any) -> Page:
        """Read a page that the caller will parse, with the options of ``Stream.read``."""
        return await self.load(lambda: stream.read(offset, **options), lambda page: page.bodies)

    async def begin_write(self, size_bytes: int) -> None:
        """Wait until the operation may store this many bytes."""

    def start_answer(self, writing: "asyncio.Task[Any]") -> None:
        """Count the reserved answer and the operation's memory until a task has ended."""


class RequestMeter(Meter):
    """The resources of a page's request, from its admission until both its response and its answer have ended."""

    def __init__(self, usage: Usage, lane: Lane, limits: ChatLimits) -> None:
        self._usage = usage
        self._lane = lane
        self._limits = limits
        self._turn = Turn(lane.queues)
        self._is_load = True
        self._may_reject = True  # Status 429 tells the page that its request had no effect.
        self._open_request = ExitStack()
        self._answer = ExitStack()
        self._size_bytes = 0
        self._holder_count = 0

    @contextmanager
    def run_handler(self) -> Iterator[None]:
        """Count the request during its handler. Then release an answer that has not started."""
        with self.hold_memory(), self._open_request, self._answer:
            self._open_request.enter_context(self.count_as_open())
            try:
                yield
            finally:
                self._turn = Turn(())  # The sending of the response takes no turns.

    async def throttle(self, count: int = 1) -> None:
        """Wait until the user's rate allows this many requests."""
        if (delay_s := self._lane.requests.charge(count * REQUEST_INTERVAL_S)) > 0:
            await asyncio.sleep(delay_s)

    async def begin_write(self, size_bytes: int) -> None:
        """Wait until the user's rate allows the write. Each started unit of its size counts as a request."""
        self._may_reject = False
        await self.throttle(math.ceil(size_bytes / STORED_UNIT_BYTES))

    async def compute(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function in the request's turn. A small request would wait longer for a thread than it computes."""
        if not self._is_large:
            async with self._turn.hold(2):
                return function(*args, **kwargs)
        if self._lane.thread_time.charge(0) > 0:
            async with self._turn.hold(2):  # Other users' large requests continue.
                await asyncio.sleep(self._lane.thread_time.charge(0))
        async with self._turn.hold(4):
            started_at_s = loop_time()
            thread = asyncio.create_task(asyncio.to_thread(function, *args, **kwargs))
            try:
                return await asyncio.shield(thread)
            finally:
                await asyncio.wait([thread])  # A cancellation does not stop the thread, so it must not end the turn.
                if self._is_load:
                    self._lane.thread_time.charge((loop_time() - started_at_s) / MAX_THREAD_SHARE)

    async def load(self, read: Callable[[], Awaitable[T]], list_json: Callable[[T], Any]) -> T:
        """Read from the cluster in the request's turn, and count the result's memory. Raises UserLimitError."""
        async with self._turn.hold(3 if self._is_large else 1, SLOW_READ_S):
            result = await read()
        for data in list_json(result):
            self.add_memory(data)
        return result

    def add_memory(self, data: bytes) -> None:
        """Count JSON that the request holds. Raise UserLimitError if it is large, and the user holds too much."""
        other_bytes = self._lane.size_bytes - self._size_bytes
        self._set_memory(self._size_bytes + estimate_memory(data))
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
        self._is_load = False  # A question in a chat with photos would otherwise wait for seconds.
        self._answer.callback(self._end_answer)
        self._answer.enter_context(self.hold_memory())
        self.ticks_per_append = math.ceil(self._usage.answer_count / ANSWERS_PER_TICK)

    def start_answer(self, writing: "asyncio.Task[Any]") -> None:
        """Count the reserved answer and the request's memory until a task has ended."""
        answer = self._answer.pop_all()
        writing.add_done_callback(lambda _: answer.close())

    def _end_answer(self) -> None:
        self._usage.answer_count -= 1

    @property
    def _is_large(self) -> bool:
        return self._size_bytes > LARGE_REQUEST_BYTES

    def _set_memory(self, size_bytes: int) -> None:
        self._lane.size_bytes += size_bytes - self._size_bytes
        self._size_bytes = size_bytes

    @contextmanager
    def hold_memory(self) -> Iterator[None]:
        """Count the request's memory during the block. The handler, the response and the answer each hold it."""
        if self._holder_count == 0:
            self._lane.size_bytes += self._size_bytes
        self._holder_count += 1
        try:
            yield
        finally:
            self._holder_count -= 1
            if self._holder_count == 0:
                self._lane.size_bytes -= self._size_bytes


class UserLimits:
    """The usage of each recent user of one backend."""

    def __init__(self, limits: ChatLimits) -> None:
        self._limits = limits
        self._usages: WeakValueDictionary[tuple[str, str], Usage] = WeakValueDictionary()
        # Several threads would compute no faster than one, and each would take the GIL from the event loop.
        self._large_loads = [asyncio.Semaphore(MAX_LARGE_LOADS), asyncio.Semaphore(1)]
        self._large_stops = [asyncio.Semaphore(MAX_LARGE_LOADS), asyncio.Semaphore(1)]

    @asynccontextmanager
    async def admit(self, tenant: str, user: str, *, is_urgent: bool) -> AsyncIterator[RequestMeter]:
        """Run the block as the handler of a page's request, once the user's rate allows it. Raises UserLimitError."""
        usage = self._usages.setdefault((tenant, user), Usage(Lane(self._large_loads), Lane(self._large_stops)))
        if usage.request_count >= (max_count := self._limits.max_open_requests):
            raise UserLimitError(f"There are too many open requests; the limit is {max_count}. Try again.")
        lane = usage.urgent_lane if is_urgent else usage.lane
        meter = RequestMeter(usage, lane, self._limits)
        try:
            with meter.run_handler():
                await meter.throttle()
                yield meter
        finally:
            # The dictionary has only a weak reference. The timer keeps the rate while the user has no request.
            refilled_at_s = max(lane.requests.refilled_at_s, lane.thread_time.refilled_at_s)
            asyncio.get_running_loop().call_at(refilled_at_s, lambda: usage)


class MeteredResponse(Response):
    """A response whose request counts again while it is sent. One that is never sent therefore holds nothing."""

    def __init__(
        self, meter: RequestMeter, content: bytes, status: int, headers: Mapping[str, str], media_type: str
    ) -> None:
        super().__init__(content, status, headers, media_type)
        self._meter = meter

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the response (ASGI 3)."""
        with self._meter.count_as_open(), self._meter.hold_memory():
            await super().__call__(scope, receive, lambda message: send_in_parts(send, message))
