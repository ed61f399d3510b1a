"""The ``Follow`` RPC, which streams new pages to live readers.

As in ``http_api.live``, a reader registers its watch first, then reads, then waits, so that it misses no append.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from msgspec.structs import replace

from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.api.interface import From, Page, Streams, Watch
from durable_streams_cluster.auth.authenticator import SPREAD_S
from durable_streams_cluster.auth.rate_limit import Usage
from durable_streams_cluster.common.errors import ShuttingDown
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.grpc_api.codec import page_of
from durable_streams_cluster.grpc_api.errors import refused, unread
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import NotFound
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_proto.v1 import streams_pb2 as pb

IDLE_S = 3600.0
"""Interval at which an idle reader of a stream without a TTL reads again, even without a notification."""
LOOK_S = 1.0
"""Interval between checks for memory pressure while a send is blocked."""
MODE = "follow"
"""The key of these readers in ``Metrics.live_readers``."""


class Follows:
    """The registry of this node's open ``Follow`` calls."""

    def __init__(self, limits: Limits, metrics: Metrics, budget: ResponseBudget) -> None:
        self._limits = limits
        self._metrics = metrics
        metrics.live_readers[MODE] = 0
        self._budget = budget
        self._open: dict[Reader, None] = {}
        self._draining = False

    def drain(self) -> None:
        """End all calls, so that their clients continue on another node. New calls end after their first page."""
        self._draining = True
        self.end()

    def end(self) -> None:
        """End all open calls."""
        for reader in tuple(self._open):
            reader.end()

    def judge_again(self) -> None:
        """End all calls, spread over ``SPREAD_S``, so that their clients reconnect and authenticate again."""
        loop = asyncio.get_running_loop()
        for number, reader in enumerate(tuple(self._open)):
            loop.call_later(SPREAD_S * number / len(self._open), reader.end)

    @contextmanager
    def reader(self, streams: Streams, path: str, usage: Usage | None) -> Iterator["Reader"]:
        """Register a reader of a stream for the duration of the block.

        Args:
            streams: The service that provides the stream's watch.
            path: The stream path.
            usage: The principal's rate limiter, or None if it has no limits.

        Raises:
            Overloaded: The principal has too many live reads.
        """
        if usage is not None:
            usage.begin_live_read()
        with streams.watch(path) as watch:
            reader = Reader(watch, ended=self._draining)
            self._open[reader] = None
            self._metrics.live_readers[MODE] += 1
            try:
                yield reader
            finally:
                self._metrics.live_readers[MODE] -= 1
                del self._open[reader]
                if usage is not None:
                    usage.end_live_read()

    async def run(
        self,
        reader: "Reader",
        streams: Streams,
        path: str,
        at: Offset | From,
        max_bytes: int,
        send: Callable[[pb.Page], Awaitable[None]],
    ) -> pb.Error | None:
        """Send the pages of one stream to one reader.

        Args:
            reader: A reader that is registered for the same stream.
            streams: The service to read from.
            path: The stream path.
            at: The offset to start at.
            max_bytes: The size limit of one page. 0 selects the default.
            send: Sends a page. It blocks while flow control applies backpressure.

        Returns:
            The error that ends the call, or None if the stream is closed and was sent completely.

        Raises:
            ClusterError: The stream cannot be read right now.
        """
        before: Page | None = None
        woken = False
        while True:
            found = await streams.read(path, at, self._budget.page_of_at_most(max_bytes), fresh=not woken)
            if not isinstance(found, Page):
                return unread(found)
            page = self._budget.admit(found)
            if before is not None and page.stream != before.stream:
                return unread(NotFound())
            news = page.records or page.closed or (page.up_to_date and not (before and before.up_to_date))
            if (news or before is None) and not await self.taken(page.size, send(page_of(page))):
                return refused(ShuttingDown("the client is reading too slowly; resume from the last offset"))
            if page.closed:
                return None
            if reader.ended:
                return refused(ShuttingDown("this node has ended the call; resume on another node"))
            # Release the page's data, because the wait for the next append may be long.
            before, at, woken = replace(page, records=[], encoded={}), page.next, True
            del found, page
            if before.up_to_date:
                woken = await reader.watch.wait(before.ttl_s / 2 if before.ttl_s else IDLE_S)

    async def taken(self, size: int, send: Awaitable[None]) -> bool:
        """Await ``send`` and charge its ``size`` bytes to the response budget until it completes.

        Returns:
            Whether the send completed within the write timeout. Under memory pressure, the timeout is one second.
        """
        self._budget.unsent_bytes += size
        sending = asyncio.ensure_future(send)
        left_s = self._limits.write_timeout_s
        try:
            while left_s > 0:
                if (await asyncio.wait({sending}, timeout=min(LOOK_S, left_s)))[0]:
                    await sending
                    return True
                left_s = 0.0 if self._budget.is_under_pressure else left_s - LOOK_S
            return False
        finally:
            sending.cancel()
            self._budget.unsent_bytes -= size


class Reader:
    """The state of one ``Follow`` call."""

    def __init__(self, watch: Watch, ended: bool) -> None:
        self.watch = watch
        self.ended = ended
        """Whether the call must end after its next read."""

    def end(self) -> None:
        """Mark the call as ended and wake it."""
        self.ended = True
        self.watch.wake()
