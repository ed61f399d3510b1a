"""The limits on the requests of one user's pages to a chat backend, in one process.

``docs/reference/limits.md`` has the rules, which the TypeScript backends share. In addition, a user occupies one thread
at a time, because all users share the queue of the event loop's executor.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from typing import Any, ParamSpec, TypeVar
from weakref import WeakValueDictionary

from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from durable_streams_client.ai.chats.download import send_in_parts
from durable_streams_client.ai.chats.errors import UserLimitError
from durable_streams_client.streams.stream import Stream
from durable_streams_client.transport.clock import loop_time
from durable_streams_client.types import START, Offset, Page

P = ParamSpec("P")
T = TypeVar("T")

MAX_OPEN_REQUESTS = 100
MAX_ANSWERS = 32
ANSWERS_PER_TICK = 4
"""This many answers of a user append at every flush tick, as many again at every second tick, and so on."""
READ_COST_S = 0.02
WRITE_COST_S = 0.05
STORED_BYTE_COST_S = 1e-6
LOAD_COST_FACTOR = 4
"""A large request costs this multiple of its work, which limits a user to a quarter of the process's time."""
BURST_S = 10.0
VALUE_BYTES = 32
"""The estimated memory of a parsed JSON value, in addition to its text."""
LARGE_REQUEST_BYTES = 256 * 1024
"""The estimated memory above which a request needs its user's permit, and one of the process's."""
MAX_LARGE_LOADS = 4
"""The number of the process's permits."""
MAX_UNPARSED_PAGES = 16
"""The number of one user's requests that may read a page, or hold one while they wait for the permits."""
MAX_USER_BYTES = 256 * 1024 * 1024
"""The estimated memory of a user's requests above which a further large request is rejected."""


def estimate_json_bytes(data: bytes) -> int:
    """Estimate the memory that JSON text takes once it is parsed."""
    return len(data) + VALUE_BYTES * sum(map(data.count, b",[{"))


class RateLimiter:
    """A rate limit that delays excess requests, with the generic cell rate algorithm (ITU-T I.371)."""

    def __init__(self) -> None:
        self._paid_at_s = 0.0

    @property
    def debt_s(self) -> float:
        """The time until the whole burst is available again."""
        return max(0.0, self._paid_at_s - loop_time())

    def charge(self, cost_s: float) -> None:
        """Charge a cost, up to the burst, so that one request alone never waits."""
        self._paid_at_s = max(self._paid_at_s, loop_time()) + min(cost_s, BURST_S)

    async def throttle(self, cost_s: float) -> None:
        """Charge a cost, and wait for the part of the debt that exceeds the burst."""
        self.charge(cost_s)
        if self.debt_s > BURST_S:
            await asyncio.sleep(self.debt_s - BURST_S)


class ChatUsage:
    """The resources that one user's requests hold, and their rate."""

    def __init__(self) -> None:
        self.request_count = 0
        self.answer_count = 0
        self.size_bytes = 0
        self.permit = asyncio.Lock()
        self.thread_lock = asyncio.Lock()
        self.unparsed_pages = asyncio.Semaphore(MAX_UNPARSED_PAGES)
        self.rate = RateLimiter()
        self.load_rate = RateLimiter()
        """The limit on large requests. It is separate, so that a user can always open, stop and delete other chats."""


class Meter:
    """The reads, writes and computations of one operation on a chat.

    This base class charges no user. The methods that the application calls for itself use it.
    """

    def __init__(self, thread_lock: asyncio.Lock | None = None) -> None:
        self._thread_lock = thread_lock or asyncio.Lock()
        self.ticks_per_append = 1
        """The number of flush ticks between two appends of the operation's answer."""

    def for_background(self) -> "Meter":
        """Return a meter for work that outlasts the operation. It shares only the user's thread."""
        return Meter(self._thread_lock)

    async def to_thread(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a function in a thread, after the user's earlier calls."""
        async with self._thread_lock:
            return await asyncio.to_thread(function, *args, **kwargs)

    async def read(
        self, stream: Stream, offset: Offset = START, *, tail: int | None = None, limit: int | None = None
    ) -> Page:
        """Read a page that the caller will parse."""
        return await stream.read(offset, tail=tail, limit=limit)

    async def read_pages(self, stream: Stream, offset: Offset = START) -> AsyncIterator[Page]:
        """Call ``read`` for each page from ``offset`` to the tail."""
        while True:
            page = await self.read(stream, offset)
            yield page
            if page.up_to_date or page.closed:
                return
            offset = page.next_offset

    async def begin_write(self, size_bytes: int) -> None:
        """Wait until the operation may store this many bytes."""

    def hold_until_done(self, writing: "asyncio.Task[Any]") -> None:
        """Keep the operation's resources charged until the task that writes its answer has ended."""


class RequestMeter(Meter):
    """The meter of a page's request, which charges the page's user."""

    def __init__(self, usage: ChatUsage, process_permits: asyncio.Semaphore) -> None:
        super().__init__(usage.thread_lock)
        self._usage = usage
        self._process_permits = process_permits
        self._permits = AsyncExitStack()
        self._needs_permits = True
        self._needs_process_permit = False
        self._work_started_at_s = 0.0
        """The time at which the request got its user's permit, plus the time for which it has waited since."""
        self._is_writing = False
        self._answer = ExitStack()
        self._size_bytes = 0
        self._holder_count = 0
        """The number of holders: the handler, the response and the answer. The memory is charged while any remains."""

    async def charge_read(self) -> None:
        """Wait until the user's rate allows one more read."""
        await self._usage.rate.throttle(READ_COST_S)

    def add_upload(self, data: bytes) -> None:
        """Charge a piece of the request's body. An upload holds no permit, because it can stall."""
        size_bytes = estimate_json_bytes(data)
        if self._size_bytes + size_bytes > LARGE_REQUEST_BYTES:
            self._require_memory()
        self._size_bytes += size_bytes
        self._usage.size_bytes += size_bytes

    async def finish_upload(self) -> None:
        """Wait until the request may parse its body. Raises UserLimitError."""
        await self._grow(0)

    async def charge_memory(self, data: bytes) -> None:
        """Charge JSON that the request holds, but has not read with ``read``. Raises UserLimitError."""
        await self._grow(estimate_json_bytes(data))

    async def read(
        self, stream: Stream, offset: Offset = START, *, tail: int | None = None, limit: int | None = None
    ) -> Page:
        """Read a page, and wait until the request may parse it. Raises UserLimitError."""
        async with AsyncExitStack() as held:
            if self._needs_permits:  # Otherwise, the holders of the semaphore may be waiting for this request.
                await held.enter_async_context(self._usage.unparsed_pages)
            with self._exclude_from_work():
                page = await super().read(stream, offset, tail=tail, limit=limit)
            await self._grow(sum(map(estimate_json_bytes, page.bodies)))
            # Only now has the shard responded. An unavailable one must not delay other users.
            if self._needs_process_permit:
                self._needs_process_permit = False
                with self._exclude_from_work():
                    await self._permits.enter_async_context(self._process_permits)
        return page

    async def begin_write(self, size_bytes: int) -> None:
        """Wait until the user's rate allows the request to store this many bytes. A retry is not charged again.

        No later read is rejected, because status 429 tells the page that its request had no effect.
        """
        if not self._is_writing:
            self._is_writing = True
            await self._usage.rate.throttle(size_bytes * STORED_BYTE_COST_S)

    def reserve_answer(self) -> None:
        """Count an answer until the handler returns, unless it calls ``hold_until_done``. Raises UserLimitError."""
        if self._usage.answer_count >= MAX_ANSWERS:
            raise UserLimitError(f"You have {MAX_ANSWERS} answers in progress. Stop one, or wait for it to end.")
        self._answer.enter_context(self._hold_answer())
        self.ticks_per_append = math.ceil(self._usage.answer_count / ANSWERS_PER_TICK)

    def hold_until_done(self, writing: "asyncio.Task[Any]") -> None:
        """Keep the reserved answer and the request's memory charged until a task has ended."""
        answer = self._answer.pop_all()
        writing.add_done_callback(lambda _: answer.close())

    @contextmanager
    def hold_request(self) -> Iterator[None]:
        """Count the request as open, and charge its memory, during the block."""
        self._usage.request_count += 1
        try:
            with self._hold_memory():
                yield
        finally:
            self._usage.request_count -= 1

    @contextmanager
    def idle(self) -> Iterator[None]:
        """Do not count a poll as open during the block, so that idle tabs cannot block loads. The rate bounds them."""
        self._usage.request_count -= 1
        try:
            yield
        finally:
            self._usage.request_count += 1

    async def unload(self) -> None:
        """Release the memory and the permits of a request that has discarded what it has read."""
        self._usage.size_bytes -= self._size_bytes
        self._size_bytes = 0
        self._needs_permits = True
        await self._permits.aclose()

    async def finish_loading(self) -> None:
        """Release the permits, so that a slow callback or write delays no other load. The memory stays charged."""
        self._needs_permits = False
        self._needs_process_permit = False
        await self._permits.aclose()

    async def end_handler(self) -> None:
        """Release the permits, and an answer that has not started."""
        self._answer.close()
        await self._permits.aclose()

    async def _grow(self, size_bytes: int) -> None:
        if self._size_bytes + size_bytes > LARGE_REQUEST_BYTES and self._needs_permits:
            await self._permits.enter_async_context(self._usage.permit)
            await self._usage.load_rate.throttle(0)
            self._require_memory()
            self._needs_process_permit = True
            self._work_started_at_s = loop_time()
            self._permits.callback(self._charge_work)
            self._needs_permits = False
        self._size_bytes += size_bytes
        self._usage.size_bytes += size_bytes

    def _require_memory(self) -> None:
        if self._usage.size_bytes - self._size_bytes > MAX_USER_BYTES and not self._is_writing:
            raise UserLimitError("Too many large chats are in use at once. Try again.")

    @contextmanager
    def _exclude_from_work(self) -> Iterator[None]:
        started_at_s = loop_time()
        try:
            yield
        finally:
            self._work_started_at_s += loop_time() - started_at_s

    def _charge_work(self) -> None:
        self._usage.load_rate.charge(LOAD_COST_FACTOR * (loop_time() - self._work_started_at_s))

    @contextmanager
    def _hold_answer(self) -> Iterator[None]:
        self._usage.answer_count += 1
        try:
            with self._hold_memory():
                yield
        finally:
            self._usage.answer_count -= 1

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


class ChatLimits:
    """The usage of each active user of a backend."""

    def __init__(self) -> None:
        self._usages: WeakValueDictionary[tuple[str, str], ChatUsage] = WeakValueDictionary()
        self._permits = asyncio.Semaphore(MAX_LARGE_LOADS)

    @asynccontextmanager
    async def admit(self, tenant: str, user: str, cost_s: float) -> AsyncIterator[RequestMeter]:
        """Run the block as the handler of a page's request, once the user's rate allows it. Raises UserLimitError."""
        usage = self._usages.setdefault((tenant, user), ChatUsage())
        if usage.request_count >= MAX_OPEN_REQUESTS:
            raise UserLimitError(f"There are too many open requests; the limit is {MAX_OPEN_REQUESTS}. Try again.")
        meter = RequestMeter(usage, self._permits)
        with meter.hold_request():
            try:
                await usage.rate.throttle(cost_s)
                yield meter
            finally:
                await meter.end_handler()
                # The dictionary has only a weak reference. The timer keeps the debt while the user has no request.
                debt_s = max(usage.rate.debt_s, usage.load_rate.debt_s)
                asyncio.get_running_loop().call_later(debt_s, lambda: usage)


class MeteredResponse(Response):
    """A response whose request is charged again while it is sent. One that is never sent therefore holds nothing."""

    def __init__(
        self, meter: RequestMeter, content: bytes, status: int, headers: Mapping[str, str], media_type: str
    ) -> None:
        super().__init__(content, status, headers, media_type)
        self._meter = meter

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the response (ASGI 3)."""
        with self._meter.hold_request():
            await super().__call__(scope, receive, lambda message: send_in_parts(send, message))
