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
"""Each started unit of this size that a request stores counts as a further request."""
ANSWERS_PER_TICK = 4
"""This many answers of a user append at every flush tick, as many again at every second tick, and so on."""
LARGE_REQUEST_BYTES = 1024 * 1024
MAX_LARGE_LOADS = 4
"""The number of large requests that can have their turns at once."""
VALUE_BYTES = 32
"""The memory of a parsed JSON value, in addition to its text."""
COPY_COUNT = 4
"""The number of copies of its JSON that a request holds."""


@dataclass(frozen=True, kw_only=True)
class ChatLimits:
    """The limits of each user in one process. A request that exceeds one gets status 429.

    Attributes:
        max_open_requests: Requests that are being served or sent, except waiting polls.
        max_answers: Answers in flight.
        max_bytes: The estimated memory of the requests and answers.
    """

    max_open_requests: int = 100
    max_answers: int = 32
    max_bytes: int = 512 * 1024 * 1024

    def __post_init__(self) -> None:
        """Raise ValueError if a limit is below 1."""
        if min(self.max_open_requests, self.max_answers, self.max_bytes) < 1:
            raise ValueError(f"each limit must be at least 1, got {self}")


def estimate_memory(data: bytes) -> int:
    """Estimate the bytes that a request needs for JSON text."""
    return COPY_COUNT * (len(data) + VALUE_BYTES * sum(map(data.count, b",[{")))


class Usage:
    """The resources that all requests of one user share."""

    def __init__(self) -> None:
        self.request_count = 0
        self.answer_count = 0
        self.size_bytes = 0
        self.refilled_at_s = 0.0
        """The time at which the whole burst is available again, as in the generic cell rate algorithm (ITU-T I.371)."""
        self.queue = asyncio.Semaphore(1)
        self.stop_queue = asyncio.Semaphore(1)
        """A stop waits for no other request. It may have to read its chat, so stops take turns among themselves."""


class Meter:
    """The reads, writes and computations of one operation. This class, for the backend's own work, has no limits."""

    ticks_per_append = 1
    """The number of flush ticks between two appends of the operation's answer."""

    async def to_thread(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function in a thread."""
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

    def __init__(self, usage: Usage, limits: ChatLimits, large_loads: asyncio.Semaphore | None) -> None:
        """``large_loads`` is the queue that all users share. A stop has none, and is not refused for its size."""
        self._usage = usage
        self._limits = limits
        self._large_loads = large_loads
        self._turn = Turn()
        self._is_queued = True
        """Whether the request still takes turns. The sending of its response does not."""
        self._may_reject = large_loads is not None
        """Status 429 tells the page that its request had no effect."""
        self._answer = ExitStack()
        self._size_bytes = 0
        self._holder_count = 0
        """The number of holders: the handler, the response and the answer. The memory counts while any remains."""

    @contextmanager
    def run_handler(self) -> Iterator[None]:
        """Count the request during its handler. Then release an answer that has not started."""
        with self.hold_request(), self._answer:
            try:
                yield
            finally:
                self._is_queued = False

    async def throttle(self, count: int = 1) -> None:
        """Wait until the user's rate allows this many requests. One request alone never waits."""
        usage = self._usage
        usage.refilled_at_s = max(usage.refilled_at_s, loop_time()) + min(count * REQUEST_INTERVAL_S, BURST_S)
        if (delay_s := usage.refilled_at_s - loop_time() - BURST_S) > 0:
            await asyncio.sleep(delay_s)

    async def begin_write(self, size_bytes: int) -> None:
        """Wait until the user's rate allows the request to store this many bytes."""
        self._may_reject = False
        await self.throttle(math.ceil(size_bytes / STORED_UNIT_BYTES))

    async def to_thread(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function in a thread, in the request's turn."""
        async with self._turn.hold(self._list_queues()):
            return await asyncio.to_thread(function, *args, **kwargs)

    async def load(self, read: Callable[[], Awaitable[T]], list_json: Callable[[T], Any]) -> T:
        """Read from the cluster in the request's turn, and count the result's memory. Raises UserLimitError."""
        async with self._turn.hold(self._list_queues(), SLOW_READ_S):
            result = await read()
        for data in list_json(result):
            self.add_memory(data)
        return result

    def add_memory(self, data: bytes) -> None:
        """Count JSON that the request holds. Raise UserLimitError if it is large, and the user holds too much."""
        other_bytes = self._usage.size_bytes - self._size_bytes
        self._set_memory(self._size_bytes + estimate_memory(data))
        if self._may_reject and self._size_bytes > LARGE_REQUEST_BYTES and other_bytes > self._limits.max_bytes:
            raise UserLimitError("Too many large chats are in use at once. Try again.")

    async def wait_for_change(self, change: Awaitable[T]) -> T:
        """Wait without counting as an open request. The caller must have discarded what it has loaded."""
        self._set_memory(0)
        with self.count_as_open(-1):
            return await change

    @contextmanager
    def count_as_open(self, count: int = 1) -> Iterator[None]:
        """Add to the user's open requests during the block."""
        self._usage.request_count += count
        try:
            yield
        finally:
            self._usage.request_count -= count

    @contextmanager
    def hold_request(self) -> Iterator[None]:
        """Count the request as open, and count its memory, during the block."""
        with self.count_as_open(), self._hold_memory():
            yield

    def reserve_answer(self) -> None:
        """Count the answer that the request is about to start, or raise UserLimitError if the user has too many."""
        max_answers = self._limits.max_answers
        if self._usage.answer_count >= max_answers:
            raise UserLimitError(f"You have {max_answers} answers in progress. Stop one, or wait for it to end.")
        self._usage.answer_count += 1
        self._answer.callback(self._end_answer)
        self._answer.enter_context(self._hold_memory())
        self.ticks_per_append = math.ceil(self._usage.answer_count / ANSWERS_PER_TICK)

    def start_answer(self, writing: "asyncio.Task[Any]") -> None:
        """Count the reserved answer and the request's memory until a task has ended."""
        answer = self._answer.pop_all()
        writing.add_done_callback(lambda _: answer.close())

    def _end_answer(self) -> None:
        self._usage.answer_count -= 1

    def _list_queues(self) -> list[asyncio.Semaphore]:
        if not self._is_queued:
            return []
        if self._large_loads is None:
            return [self._usage.stop_queue]
        return [self._usage.queue, self._large_loads] if self._size_bytes > LARGE_REQUEST_BYTES else [self._usage.queue]

    def _set_memory(self, size_bytes: int) -> None:
        self._usage.size_bytes += size_bytes - self._size_bytes
        self._size_bytes = size_bytes

    @contextmanager
    def _hold_memory(self) -> Iterator[None]:
        if self._holder_count == 0:
            self._usage.size_bytes += self._size_bytes
        self._holder_count += 1
        try:
            yield
        finally:
            self._holder_count -= 1
            if self._holder_count == 0:
                self._usage.size_bytes -= self._size_bytes


class UserLimits:
    """The usage of each recent user of one backend."""

    def __init__(self, limits: ChatLimits) -> None:
        self._limits = limits
        self._usages: WeakValueDictionary[tuple[str, str], Usage] = WeakValueDictionary()
        self._large_loads = asyncio.Semaphore(MAX_LARGE_LOADS)

    @asynccontextmanager
    async def admit(self, tenant: str, user: str, *, is_stop: bool) -> AsyncIterator[RequestMeter]:
        """Run the block as the handler of a page's request, once the user's rate allows it. Raises UserLimitError."""
        usage = self._usages.setdefault((tenant, user), Usage())
        max_count = self._limits.max_open_requests
        if usage.request_count >= max_count:
            raise UserLimitError(f"There are too many open requests; the limit is {max_count}. Try again.")
        meter = RequestMeter(usage, self._limits, None if is_stop else self._large_loads)
        try:
            with meter.run_handler():
                await meter.throttle()
                yield meter
        finally:
            # The dictionary has only a weak reference. The timer keeps the rate while the user has no request.
            asyncio.get_running_loop().call_later(usage.refilled_at_s - loop_time(), lambda: usage)


class MeteredResponse(Response):
    """A response whose request counts again while it is sent. One that is never sent therefore holds nothing."""

    def __init__(
        self, meter: RequestMeter, content: bytes, status: int, headers: Mapping[str, str], media_type: str
    ) -> None:
        super().__init__(content, status, headers, media_type)
        self._meter = meter

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the response (ASGI 3)."""
        with self._meter.hold_request():
            await super().__call__(scope, receive, lambda message: send_in_parts(send, message))
