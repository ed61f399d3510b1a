"""Live reads over HTTP: long-poll and SSE (PROTOCOL 5.7, 5.8). Each follows its stream with a ``LiveCursor``."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from random import Random
from typing import Self

from msgspec.structs import replace

from durable_streams_cluster.api.interface import Page, ReadSource
from durable_streams_cluster.api.live_cursor import LiveCursor
from durable_streams_cluster.api.page_reservation import release_page
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.auth.revocation import RECONNECT_JITTER_S
from durable_streams_cluster.common.asgi import Message
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError, Overloaded
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.common.work_queue import WorkQueue
from durable_streams_cluster.http_api import caching, event_source, pages, responses, sse
from durable_streams_cluster.http_api.event_offsets import needs_offsets
from durable_streams_cluster.http_api.extensions import Request
from durable_streams_cluster.http_api.headers import COMMON
from durable_streams_cluster.http_api.large_event import DEFER_EVENT_KEY, PIECES_PER_ITERATION, LargeEvent
from durable_streams_cluster.http_api.metering import mark_live_read
from durable_streams_cluster.http_api.pages import PageRenderer
from durable_streams_cluster.http_api.push import PUSH_KEY, SsePusher
from durable_streams_cluster.http_api.requests import ReadRequest
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.telemetry.metrics import Metrics

WATCH_DISCONNECT_KEY = "durable-streams.watch_disconnect"
"""The ASGI scope key for a function that makes the server watch the connection, and cancel the read when it closes.

On a server without one, a live read needs a task that calls ``receive``.
"""

WRAP_SOURCE_KEY = "durable-streams.wrap_source"
"""The ASGI scope key for a function that wraps the ``ReadSource`` of a live read; see ``multiplex.stream_read``."""

SSE_HEADERS = (
    *COMMON,
    (b"content-type", b"text/event-stream"),
    (b"cache-control", b"no-cache, no-transform"),
    (b"x-accel-buffering", b"no"),
)
BASE64_ENCODING = (b"stream-sse-data-encoding", b"base64")

CLOSED_POLL_BURST = 4
"""The number of "closed" responses per host and stream that are sent immediately, as PROTOCOL 5.7 requires."""
CLOSED_POLL_DELAY_STEP_S = 0.25
"""Each further response is delayed by this much more, up to ``MAX_CLOSED_POLL_DELAY_S``."""
MAX_CLOSED_POLL_DELAY_S = 2.0
MAX_TRACKED_POLLERS = 10_000
"""The maximum number of tracked (host, stream) pairs."""
CLOSED_POLL_RESET_MS = 10_000
"""A pair's count restarts after this long without a request."""


class ClosedPollThrottle:
    """Throttles clients that poll a closed stream in a tight loop.

    The official Python client 0.1.0 does that, with a new connection each time because it never finishes reading the
    204. Requests are therefore counted per host. Readers that share a host, such as a proxy, have their final response
    delayed by at most 2 seconds. A reader that was already waiting when the stream closed is not delayed.
    """

    def __init__(self) -> None:
        self._polls: OrderedDict[tuple[str, str], tuple[int, int]] = OrderedDict()

    def delay_s(self, host: str, path: str, now_ms: int) -> float:
        """Count one "closed" response and return its delay. ``now_ms`` is monotonic."""
        key = (host, path)
        count, last_ms = self._polls.pop(key, (0, now_ms))
        if now_ms - last_ms > CLOSED_POLL_RESET_MS:
            count = 0
        if len(self._polls) >= MAX_TRACKED_POLLERS:
            self._polls.popitem(last=False)
        self._polls[key] = (count + 1, now_ms)
        return min(MAX_CLOSED_POLL_DELAY_S, CLOSED_POLL_DELAY_STEP_S * max(0, count + 1 - CLOSED_POLL_BURST))


class LiveReads:
    """Serves and tracks the long-poll and SSE reads of one application."""

    def __init__(
        self,
        streams: ReadSource,
        budget: ResponseBudget,
        limits: Limits,
        clock: Clock,
        rng: Random,
        metrics: Metrics,
        *,
        cache_all_pages: bool = False,
    ) -> None:
        self._streams = streams
        self._budget = budget
        self._limits = limits
        self._clock = clock
        self._rng = rng
        self._metrics = metrics
        self._cache_all_pages = cache_all_pages
        self._throttle = ClosedPollThrottle()
        self._open_reads: dict[int, _Reader] = {}
        self._draining = False
        self._renderer = PageRenderer()
        self._encoding_turns = WorkQueue(PIECES_PER_ITERATION)

    def drain(self) -> None:
        """End all open live reads as if they had timed out, and end new ones after their first page.

        New reads are not rejected: their requests may already be in flight, on connections that close after the
        response.
        """
        self._draining = True
        self.end()

    def end(self, is_affected: Callable[[str], bool] = lambda _path: True) -> None:
        """End the open live reads of the affected paths. Their clients reconnect, here or to another node."""
        for reader in tuple(self._open_reads.values()):
            if is_affected(reader.path):
                reader.cancel()

    def reauthenticate(self) -> None:
        """End all live reads within ``RECONNECT_JITTER_S``, so that their clients reconnect and authenticate again."""
        loop = asyncio.get_running_loop()
        for reader in tuple(self._open_reads.values()):
            loop.call_later(RECONNECT_JITTER_S * self._rng.random(), reader.cancel)

    # ---------------------------------------------------------------------------------------------------- long-poll

    async def long_poll(self, path: str, request: ReadRequest, http_request: Request) -> Response | None:
        """Return available data, or wait for an append, the close or the timeout (PROTOCOL 5.7)."""
        deadline_ms = self._deadline_ms(self._limits.long_poll_timeout_s, request.principal)
        at_start = waited = False
        with request.principal.live_read(), self._open_reader(path, request, http_request, "long-poll") as reader:
            while True:
                page = await reader.read(self._budget.page_bytes())
                if not isinstance(page, Page):
                    return responses.from_read_rejection(page)
                self._budget.admit(page)
                at_start = at_start or page.at_start  # Only the first read, which resolves the start, reports it.
                if page.records or page.closed:
                    break
                remaining_ms = deadline_ms - self._clock.monotonic_ms()
                if remaining_ms <= 0 or reader.is_cancelled:
                    break
                reader.advance(page)
                del page  # An idle reader holds no page.
                await reader.wait(remaining_ms / 1000)
                waited = True
                if reader.is_disconnected:
                    return None
        if at_start:
            page = replace(page, at_start=True)
        if page.records:
            if needs_offsets(page):
                await self._renderer.render(page)
                self._budget.admit(page)  # Check again: many readers may have waited for this page.
            wall_ms = self._clock.wall_ms()
            cursor = caching.cursor(request.cursor, wall_ms, page.next.position)
            response = pages.response_head(page, request, wall_ms, cursor, cache_all_pages=self._cache_all_pages)
            if response.status == 200:
                response.body = pages.content(page)
                if page.generation_starts:  # The offsets make the body larger than the page.
                    self._budget.check(len(response.body))
                self._metrics.read_bytes += page.size
            return response
        headers = [
            *COMMON,
            responses.next_offset(page.next),
            responses.UP_TO_DATE,
            (b"cache-control", caching.NO_STORE),
        ]
        if request.reports_start:
            headers += responses.start_headers(page)
        if page.closed:
            if not waited:
                client = http_request.scope.get("client")
                if delay_s := self._throttle.delay_s(client[0] if client else "", path, self._clock.monotonic_ms()):
                    await asyncio.sleep(delay_s)
            headers.append(responses.CLOSED)
        else:
            cursor = caching.cursor(request.cursor, self._clock.wall_ms(), page.next.position)
            headers.append((b"stream-cursor", cursor.encode()))
        return Response(204, headers)

    # ---------------------------------------------------------------------------------------------------------- SSE

    async def sse(self, path: str, request: ReadRequest, http_request: Request) -> Response | None:
        """Stream pages until the SSE lifetime ends, each with its control event (PROTOCOL 5.8).

        If the server provides a ``Push``, new data is written directly while the reader waits at the tail (see
        ``SsePusher``).
        """
        deadline_ms = self._deadline_ms(self._limits.sse_lifetime_s, request.principal)
        send = http_request.send
        keep_alive_ms = int(self._limits.sse_keepalive_s * 1000)
        with request.principal.live_read(), self._open_reader(path, request, http_request, "sse") as reader:
            result = await reader.read(self._budget.page_bytes())
            if not isinstance(result, Page):
                return responses.from_read_rejection(result, field=request.start_field)
            page = self._budget.admit(sse.as_binary(result) if request.wants_base64 else result)
            del result
            if request.has_seen_close and page.closed and not page.records:
                return _end_of_stream(page)
            await send({"type": "http.response.start", "status": 200, "headers": _sse_headers(page, request)})
            reports_start = request.reports_start
            push = http_request.scope.get(PUSH_KEY)
            cursor = caching.cursor(request.cursor, self._clock.wall_ms())
            pusher = SsePusher(
                push, self._budget, self._clock, self._metrics, cursor, wants_base64=request.wants_base64
            )
            # Sent once. It also resets the longer delay that an earlier overload may have set.
            retry = event_source.RETRY if request.is_event_source else b""
            while True:
                now_ms = self._clock.monotonic_ms()
                done = page.closed or reader.is_cancelled or now_ms >= deadline_ms
                if reader.advance(page) or done:
                    large_event = None
                    if "sse" in page.encoded or sse.is_small(page):
                        events = sse.event(page, pusher.cursor)
                    elif (large_event := await self._prepare_large_event(page)) is not None:
                        events = sse.large_event_ending(page, pusher.cursor)
                    else:
                        break
                    if reports_start:
                        events = sse.add_start(events, page)
                    message = [_chunk(events + retry, more=not done)]
                    self._metrics.read_bytes += page.size
                    del page, events  # A stalled client must hold only what the response budget counts.
                    if large_event is not None:
                        await _send_large_event(large_event, http_request, reader)
                        if reader.is_disconnected:
                            return None
                    await send(message.pop())
                    reports_start = False
                    retry = b""
                    pusher.sent_ms = now_ms
                    if done:
                        return None
                elif now_ms - pusher.sent_ms >= keep_alive_ms:
                    await send(_chunk(sse.KEEP_ALIVE))
                    pusher.sent_ms = now_ms
                position_before_wait = reader.position
                until_ms = min(deadline_ms, pusher.sent_ms + keep_alive_ms)
                while not await reader.wait((until_ms - self._clock.monotonic_ms()) / 1000, pusher.push_page):
                    previous_until_ms = until_ms
                    until_ms = min(deadline_ms, pusher.sent_ms + keep_alive_ms)
                    if until_ms <= previous_until_ms:  # No push has postponed the keep-alive, or the lifetime is over.
                        break
                    pusher.advance_cursor()
                if reader.position != position_before_wait:
                    await send(_chunk(b""))  # Sends nothing; waits until pushed data has drained.
                if reader.is_disconnected:
                    return None
                next_page = await self._read_next_page(reader)
                # A client that stalls a send can delay this read until long after the deadline.
                if next_page is None or request.principal.remaining_ms(self._clock.wall_ms()) <= 0:
                    break
                page = sse.as_binary(next_page) if request.wants_base64 else next_page
                del next_page
                pusher.advance_cursor()
            await send(_chunk(b"", more=False))
            return None

    async def _prepare_large_event(self, page: Page) -> LargeEvent | None:
        """Return the page's data event, or None if the response budget has no room for it."""
        if needs_offsets(page):
            await self._renderer.render(page)
        event = LargeEvent(page, self._budget, self._encoding_turns)
        if not self._budget.can_send(event.size):
            self._metrics.limit_registry.rejections[Limit.RESPONSE_BYTES] += 1
            return None
        return event

    async def _read_next_page(self, reader: LiveCursor) -> Page | None:
        """Read the next page. Return None if the read fails, the stream was replaced, or the budget is exhausted."""
        try:
            result = await reader.read(self._budget.page_bytes())
            return self._budget.admit(result) if isinstance(result, Page) else None
        except Overloaded as error:
            self._metrics.limit_registry.rejections[error.limit] += 1
            return None
        except ClusterError:
            return None

    def _deadline_ms(self, duration_s: float, principal: Principal) -> int:
        """Return the monotonic deadline of a read that starts now, capped at the principal's expiry."""
        return self._clock.monotonic_ms() + int(min(1000 * duration_s, principal.remaining_ms(self._clock.wall_ms())))

    def _open_reader(self, path: str, request: ReadRequest, http_request: Request, mode: str) -> _Reader:
        mark_live_read(http_request.scope)
        wrap = http_request.scope.get(WRAP_SOURCE_KEY)
        streams = self._streams if wrap is None else wrap(self._streams)
        reader = _Reader(streams, path, request, http_request, self._open_reads, self._metrics, mode)
        if self._draining:
            reader.cancel()
        return reader


class _Reader(LiveCursor):
    """The cursor of one HTTP live read. It counts as an open read, and is cancelled when the client disconnects."""

    __slots__ = (
        "_disconnect_task",
        "_metrics",
        "_mode",
        "_open_reads",
        "_receive",
        "_watch_disconnect",
        "is_disconnected",
    )

    def __init__(
        self,
        streams: ReadSource,
        path: str,
        request: ReadRequest,
        http_request: Request,
        open_reads: dict[int, _Reader],
        metrics: Metrics,
        mode: str,
    ) -> None:
        super().__init__(streams, path, request.at, request.limit)
        self.is_disconnected = False
        self._watch_disconnect: Callable[[], None] | None = http_request.scope.get(WATCH_DISCONNECT_KEY)
        self._receive = http_request.receive
        self._open_reads = open_reads
        self._metrics = metrics
        self._mode = mode
        self._disconnect_task: asyncio.Task[None] | None = None

    def __enter__(self) -> Self:
        super().__enter__()
        self._open_reads[id(self)] = self
        self._metrics.live_readers[self._mode] += 1
        if self._watch_disconnect is not None:
            self._watch_disconnect()
        else:
            self._disconnect_task = asyncio.ensure_future(self._wait_for_disconnect())
        return self

    def __exit__(self, *exc: object) -> None:
        if self._disconnect_task is not None:
            self._disconnect_task.cancel()
        self._metrics.live_readers[self._mode] -= 1
        del self._open_reads[id(self)]
        super().__exit__(*exc)

    async def _wait_for_disconnect(self) -> None:
        while (await self._receive())["type"] != "http.disconnect":
            pass
        self.is_disconnected = True
        self.cancel()


async def _send_large_event(event: LargeEvent, http_request: Request, reader: _Reader) -> None:
    """Move the event's data from the page budget to the response budget, and send it."""
    release_page()
    if (defer := http_request.scope.get(DEFER_EVENT_KEY)) is not None:
        defer(event)
    else:
        await event.send(http_request.send, lambda: reader.is_disconnected)


def _chunk(body: bytes, *, more: bool = True) -> Message:
    return {"type": "http.response.body", "body": body, "more_body": more}


def _end_of_stream(page: Page) -> Response:
    """Return the response that stops an ``EventSource`` that has already received the closing event."""
    position = (responses.next_offset(page.next), responses.UP_TO_DATE, responses.CLOSED)
    return Response(204, [*COMMON, *position, (b"cache-control", caching.NO_STORE), event_source.VARY])


def _sse_headers(page: Page, request: ReadRequest) -> list[tuple[bytes, bytes]]:
    headers = [*SSE_HEADERS, event_source.VARY]
    if request.reports_start:
        headers += responses.start_headers(page)
    if sse.is_binary(page.content_type):
        headers.append(BASE64_ENCODING)
    return headers
