"""Follow: pages as they come, to readers over gRPC. Register first, then read, then wait, as ``http_api.live``."""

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
"""A reader of a stream without a window looks again after so long, whatever it was told."""
LOOK_S = 1.0
"""How often it is seen to whether a reader takes what it is sent."""
MODE = "follow"
"""Of ``Metrics.live_readers``."""


class Follows:
    """Every Follow of this node."""

    def __init__(self, limits: Limits, metrics: Metrics, budget: ResponseBudget) -> None:
        self._limits = limits
        self._metrics = metrics
        metrics.live_readers[MODE] = 0
        self._budget = budget
        self._open: dict[Reader, None] = {}
        self._draining = False

    def drain(self) -> None:
        """End every one, new ones once they were told what is here: their clients go on at another node."""
        self._draining = True
        self.end()

    def end(self) -> None:
        """End every one that is open."""
        for reader in tuple(self._open):
            reader.end()

    def judge_again(self) -> None:
        """End all of them soon: whoever comes back is asked anew who they are."""
        loop = asyncio.get_running_loop()
        for number, reader in enumerate(tuple(self._open)):
            loop.call_later(SPREAD_S * number / len(self._open), reader.end)

    @contextmanager
    def reader(self, streams: Streams, path: str, usage: Usage | None) -> Iterator["Reader"]:
        """One more, of a stream; ``usage``: of who reads, where it is bounded. Raises Overloaded: they have many."""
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
        """Send pages of one stream to one reader.

        Args:
            reader: From :meth:`reader`, of the same stream.
            streams: Where they are read.
            path: Of the stream.
            at: Where it begins.
            max_bytes: Of one page; 0: as many as usual.
            send: Returns when there is room for the next.

        Returns:
            Why it ended; None: the stream is closed, and all of it was sent.

        Raises:
            ClusterError: nothing can be read now.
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
                return refused(ShuttingDown("this reader takes too little: go on when you can take more"))
            if page.closed:
                return None
            if reader.ended:
                return refused(ShuttingDown("this node sends no more: go on at another one"))
            # Without its data: it may be long until there is more.
            before, at, woken = replace(page, records=[], encoded={}), page.next, True
            del found, page
            if before.up_to_date:
                woken = await reader.watch.wait(before.ttl_s / 2 if before.ttl_s else IDLE_S)

    async def taken(self, size: int, send: Awaitable[None]) -> bool:
        """Whether ``size`` bytes were taken in time: while too much is unsent, who takes nothing has a second."""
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
    """One of them."""

    def __init__(self, watch: Watch, ended: bool) -> None:
        self.watch = watch
        self.ended = ended
        """Its time is up."""

    def end(self) -> None:
        """Tell it that its time is up."""
        self.ended = True
        self.watch.wake()
