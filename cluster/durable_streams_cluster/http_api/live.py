"""Reads that wait: long-poll and SSE. Register first, then read, then wait, so that no append falls between.

Clients that ask a closed stream again and again at once are slowed down.

The official Python client 0.1.0 does, over a new connection each time (it never reads the 204 to its end), so what is
counted is the host. A host that many readers share, such as a proxy, has their last answers delayed by 2 s at most; who
was waiting as the stream closed is told at once.
"""

import asyncio
from collections.abc import Awaitable, Callable, MutableMapping
from random import Random
from typing import Any, Self

from msgspec.structs import replace

from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.api.interface import From, Page, Readable, Watch
from durable_streams_cluster.auth.authenticator import SPREAD_S
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.http_api import caching, pages, responses, sse
from durable_streams_cluster.http_api.event_offsets import is_due, mark
from durable_streams_cluster.http_api.fanout import Fanout, Push, Stand
from durable_streams_cluster.http_api.headers import COMMON
from durable_streams_cluster.http_api.pages import Forms
from durable_streams_cluster.http_api.requests import ReadRequest
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import NotFound
from durable_streams_cluster.telemetry.metrics import Metrics

FREE = 4
"""Closed answers to one host about one stream that come at once, as PROTOCOL 5.7 asks."""
STEP_S = 0.25
MAX_S = 2.0
REMEMBERED = 10_000
FORGET_MS = 10_000


class ClosedPacing:
    """Delays "closed" answers to a host that had several about the same stream just before."""

    def __init__(self) -> None:
        self._seen: dict[tuple[str, str], tuple[int, int]] = {}

    def delay_s(self, host: str, path: str, now_ms: int) -> float:
        """Seconds to wait before this closed answer; steady milliseconds in."""
        key = (host, path)
        count, last_ms = self._seen.pop(key, (0, now_ms))
        if now_ms - last_ms > FORGET_MS:
            count = 0
        if len(self._seen) >= REMEMBERED:
            del self._seen[next(iter(self._seen))]
        self._seen[key] = (count + 1, now_ms)
        return min(MAX_S, STEP_S * max(0, count + 1 - FREE))

    async def pace(self, host: str, path: str, now_ms: int) -> None:
        """Wait as long as ``delay_s`` says."""
        delay_s = self.delay_s(host, path, now_ms)
        if delay_s:
            await asyncio.sleep(delay_s)


Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]


class LiveReads:
    """Every long-poll and SSE of this gateway."""

    def __init__(
        self, streams: Readable, budget: ResponseBudget, limits: Limits, clock: Clock, rng: Random, metrics: Metrics
    ) -> None:
        self._streams = streams
        self._budget = budget
        self._limits = limits
        self._clock = clock
        self._rng = rng
        self._metrics = metrics
        self._pacing = ClosedPacing()
        self._fanout = Fanout(streams, budget, clock)
        self._open: dict[int, _Reader] = {}
        self._draining = False
        self._forms = Forms()

    def drain(self) -> None:
        """End every live read now, as if its time was up, and new ones once they were told what is here.

        They are not refused: their requests may have been under way already, on connections that end with the answer.
        """
        self._draining = True
        self.end()

    def end(self) -> None:
        """End every live read that is open: its client comes back, here or elsewhere."""
        for reader in tuple(self._open.values()):
            reader.end()

    def judge_again(self) -> None:
        """End every live read soon: whoever comes back is asked anew who they are."""
        loop = asyncio.get_running_loop()
        for reader in tuple(self._open.values()):
            loop.call_later(SPREAD_S * self._rng.random(), reader.end)

    def cursor(self, asked: str | None) -> str:
        """The cursor that answers ``asked``."""
        return caching.cursor(asked, self._clock.wall_ms(), self._rng.random())

    # ---------------------------------------------------------------------------------------------------- long-poll

    async def long_poll(self, path: str, request: ReadRequest, host: str, receive: Receive) -> Response | None:
        """PROTOCOL 5.7: data at once if there is any, else the first append, the closure, or the time-out."""
        deadline = self._end_ms(self._limits.long_poll_timeout_s, request.who)
        at: Offset | From = request.at
        with self._watching(path, receive, "long-poll", request.who) as reader:
            page: Page | None = None
            woken = waited = False
            while True:
                found = await self._streams.read(path, at, self._budget.page_bytes(), fresh=not woken)
                if not isinstance(found, Page):
                    return responses.of_read(found)
                self._budget.admit(found)
                if page is not None and found.stream != page.stream:
                    return responses.of_read(NotFound())
                page, at = found, found.start
                if page.records or page.closed:
                    break
                left_ms = deadline - self._clock.steady_ms()
                if left_ms <= 0 or reader.ended:
                    break
                woken, waited = await reader.watch.wait(min(left_ms, _renewal_ms(page)) / 1000), True
                if reader.gone:
                    return None
        if page.records:
            if is_due(page):
                await self._forms.make(page, mark)
                self._budget.admit(page)  # Again: many waited for it together.
            return pages.response(page, request, self._clock.wall_ms(), self.cursor(request.cursor))
        headers = [
            *COMMON,
            responses.next_offset(page.next),
            responses.UP_TO_DATE,
            (b"cache-control", caching.NO_STORE),
        ]
        if page.closed:
            if not waited:
                await self._pacing.pace(host, path, self._clock.steady_ms())
            headers.append(responses.CLOSED)
        else:
            headers.append((b"stream-cursor", self.cursor(request.cursor).encode()))
        return Response(204, headers)

    # ---------------------------------------------------------------------------------------------------------- SSE

    async def sse(
        self, path: str, request: ReadRequest, receive: Receive, send: Send, push: Push | None = None
    ) -> Response | None:
        """PROTOCOL 5.8: pages as they come, each with its control event in the same write, for about a minute.

        With ``push`` what comes while a reader waits is written to it together with others (``fanout``).
        """
        ends = self._end_ms(self._limits.sse_lifetime_s, request.who)
        keep_alive_ms = int(self._limits.sse_keepalive_s * 1000)
        with self._watching(path, receive, "sse", request.who) as reader:
            page = await self._streams.read(path, request.at, self._budget.page_bytes())
            if not isinstance(page, Page):
                return responses.of_read(page)
            self._budget.admit(page)
            self._metrics.request("GET", 200)
            await send({"type": "http.response.start", "status": 200, "headers": _sse_headers(page)})
            cursor = self.cursor(request.cursor)
            told = False
            """Whether the reader knows that it is up to date at ``page.next``."""
            sent_ms = self._clock.steady_ms()
            while True:
                now_ms = self._clock.steady_ms()
                ending = reader.ended or now_ms >= ends
                done = page.closed or ending
                if page.records or done or not told:
                    if "sse" not in page.encoded:
                        await self._forms.make(page, sse.encode)
                        if not self._budget.has_room(page.size):  # Many waited for it together, when there was.
                            await send(_chunk(b"", more=False))
                            return None
                    event = [_chunk(sse.event(page, cursor), more=not done)]
                    # A client that does not take the event holds it once, in the connection, and not the page too.
                    page = replace(page, records=[], encoded={})
                    await send(event.pop())
                    told, sent_ms = page.up_to_date, now_ms
                    if done:
                        return None
                elif now_ms - sent_ms >= keep_alive_ms:
                    await send(_chunk(sse.KEEP_ALIVE))
                    sent_ms = now_ms
                woken = True  # What follows a page at once was there when the first was asked for, or came since.
                if page.up_to_date:
                    renewal_ms = _renewal_ms(page)
                    until_ms = min(ends, sent_ms + keep_alive_ms, now_ms + renewal_ms)
                    stand = Stand(reader.watch, push, page, cursor, sent_ms)
                    # What it is told is an append, which renews the stream's time as a read does.
                    woken = await self._fanout.wait(path, stand, until_ms, ends, min(keep_alive_ms, renewal_ms))
                    if stand.page is not page:
                        await send(_chunk(b""))  # Nothing: but what was written to it meanwhile may not be taken yet.
                    page, cursor, sent_ms = stand.page, stand.cursor, stand.sent_ms
                if reader.gone:
                    return None
                following = await self._next(path, page, fresh=not woken)
                if following is None:
                    await send(_chunk(b"", more=False))
                    return None
                cursor = caching.moved_on(cursor, self._clock.wall_ms())
                page = following

    async def _next(self, path: str, page: Page, *, fresh: bool) -> Page | None:
        """What follows ``page``; None when the stream ended, another one has its path, or it is too much for now."""
        try:
            found = await self._streams.read(path, page.next, self._budget.page_bytes(), fresh=fresh)
        except ClusterError:
            return None
        if not isinstance(found, Page) or found.stream != page.stream:
            return None
        return found if self._budget.has_room(found.size) else None

    def _end_ms(self, lasts_s: float, who: Principal) -> int:
        """When a read that begins now is over, on the steady clock; no later than what lets them read."""
        return self._clock.steady_ms() + int(min(1000 * lasts_s, who.left_ms(self._clock.wall_ms())))

    def _watching(self, path: str, receive: Receive, mode: str, who: Principal) -> "_Reader":
        reader = _Reader(self._streams.watch(path), receive, self._open, self._metrics, mode, who)
        reader.ended = self._draining
        return reader


class _Reader:
    """One open live read: its watch, and whether its client is still there."""

    def __init__(
        self,
        watch: Watch,
        receive: Receive,
        open_reads: "dict[int, _Reader]",
        metrics: Metrics,
        mode: str,
        who: Principal,
    ) -> None:
        self.watch = watch
        self.gone = False
        self.ended = False
        """Its time is up, whatever the clock says."""
        self._receive = receive
        self._open = open_reads
        self._metrics = metrics
        self._mode = mode
        self._usage = who.usage
        self._listening: asyncio.Task[None] | None = None

    def end(self) -> None:
        """Tell it that its time is up."""
        self.ended = True
        self.watch.wake()

    def __enter__(self) -> Self:
        if self._usage is not None:
            self._usage.begin_live_read()
        self.watch.__enter__()
        self._open[id(self)] = self
        self._metrics.live_readers[self._mode] += 1
        self._listening = asyncio.ensure_future(self._listen())
        return self

    def __exit__(self, *exc: object) -> None:
        if self._listening is not None:
            self._listening.cancel()
        self._metrics.live_readers[self._mode] -= 1
        del self._open[id(self)]
        self.watch.__exit__(*exc)
        if self._usage is not None:
            self._usage.end_live_read()

    async def _listen(self) -> None:
        while (await self._receive())["type"] != "http.disconnect":
            pass
        self.gone = True
        self.watch.wake()


def _renewal_ms(page: Page) -> int:
    """Milliseconds after which an open read looks again, so that a stream with a live reader never expires."""
    return page.ttl_s * 500 if page.ttl_s else 3_600_000


def _chunk(body: bytes, *, more: bool = True) -> Message:
    return {"type": "http.response.body", "body": body, "more_body": more}


def _sse_headers(page: Page) -> list[tuple[bytes, bytes]]:
    headers = [
        *COMMON,
        (b"content-type", b"text/event-stream"),
        (b"cache-control", b"no-cache, no-transform"),
        (b"x-accel-buffering", b"no"),
    ]
    if sse.is_binary(page.content_type):
        headers.append((b"stream-sse-data-encoding", b"base64"))
    return headers
