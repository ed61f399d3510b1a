"""The ``Follow`` RPC, which streams new pages to live readers.

As in ``http_api.live``, a reader registers its watch first, then reads, then waits, so that it misses no append.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from msgspec.structs import replace

from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.api.interface import OffsetSentinel, Page, StreamService, Watch
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.auth.revocation import RECONNECT_JITTER_S
from durable_streams_cluster.common.errors import ShuttingDown
from durable_streams_cluster.common.limits import Limits, transfer_time_s
from durable_streams_cluster.grpc_api.codec import encode_page
from durable_streams_cluster.grpc_api.errors import encode_cluster_error, encode_read_rejection
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import NotFound
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_proto.v1 import streams_pb2 as pb

IDLE_REREAD_S = 3600.0
"""Interval at which an idle reader of a stream without a TTL reads again, even without a notification."""
PRESSURE_POLL_S = 1.0
"""Interval between checks for memory pressure while a send is blocked."""
READER_MODE = "follow"
"""The key of these readers in ``Metrics.live_readers``."""


class FollowRegistry:
    """The registry of this node's open ``Follow`` calls."""

    def __init__(self, limits: Limits, metrics: Metrics, budget: ResponseBudget) -> None:
        self._limits = limits
        self._metrics = metrics
        metrics.live_readers[READER_MODE] = 0
        self._budget = budget
        self._readers: dict[FollowCall, None] = {}
        self._draining = False

    def drain(self) -> None:
        """End all calls, so that their clients continue on another node. New calls end after their first page."""
        self._draining = True
        self.end_all()

    def end_all(self) -> None:
        """End all open calls."""
        for reader in tuple(self._readers):
            reader.end()

    def reauthenticate(self) -> None:
        """End all calls, spread over ``RECONNECT_JITTER_S``, so that their clients reconnect and authenticate again."""
        loop = asyncio.get_running_loop()
        for index, reader in enumerate(tuple(self._readers)):
            loop.call_later(RECONNECT_JITTER_S * index / len(self._readers), reader.end)

    @contextmanager
    def register(self, streams: StreamService, path: str, principal: Principal) -> Iterator["FollowCall"]:
        """Register a reader of a stream for the duration of the block.

        Args:
            streams: The service that provides the stream's watch.
            path: The stream path.
            principal: The reader, whose live reads may be limited.

        Raises:
            Overloaded: The principal has too many live reads.
        """
        with principal.live_read(), streams.watch(path) as watch:
            reader = FollowCall(watch, is_ended=self._draining)
            self._readers[reader] = None
            self._metrics.live_readers[READER_MODE] += 1
            try:
                yield reader
            finally:
                self._metrics.live_readers[READER_MODE] -= 1
                del self._readers[reader]

    async def run(
        self,
        reader: "FollowCall",
        streams: StreamService,
        path: str,
        offset: Offset | OffsetSentinel,
        max_bytes: int,
        send: Callable[[pb.Page], Awaitable[None]],
    ) -> pb.Error | None:
        """Send the pages of one stream to one reader.

        Args:
            reader: A reader that is registered for the same stream.
            streams: The service to read from.
            path: The stream path.
            offset: The offset to start at.
            max_bytes: The size limit of one page. 0 selects the default.
            send: Sends a page. It blocks while flow control applies backpressure.

        Returns:
            The error that ends the call, or None if the stream is closed and was sent completely.

        Raises:
            ClusterError: The stream cannot be read right now.
        """
        previous: Page | None = None
        was_notified = False
        while True:
            result = await streams.read(
                path, offset, self._budget.capped_page_bytes(max_bytes), linearizable=not was_notified
            )
            if not isinstance(result, Page):
                return encode_read_rejection(result)
            page = self._budget.admit(result)
            if previous is not None and page.stream_id != previous.stream_id:
                return encode_read_rejection(NotFound())
            has_update = page.records or page.closed or (page.up_to_date and not (previous and previous.up_to_date))
            if (has_update or previous is None) and not await self.send_with_timeout(
                page.size, send(encode_page(page))
            ):
                return encode_cluster_error(
                    ShuttingDown("the client is reading too slowly; resume from the last offset")
                )
            if page.closed:
                return None
            if reader.is_ended:
                return encode_cluster_error(ShuttingDown("this node has ended the call; resume on another node"))
            # Release the page's data, because the wait for the next append may be long.
            previous, offset, was_notified = replace(page, records=[], encoded={}), page.next, True
            del result, page
            if previous.up_to_date:
                was_notified = await reader.watch.wait(previous.ttl_s / 2 if previous.ttl_s else IDLE_REREAD_S)

    async def send_with_timeout(self, size: int, send: Awaitable[None]) -> bool:
        """Await ``send`` and charge its ``size`` bytes to the response budget until it completes.

        gRPC reports no progress within a message, so the write timeout is extended by its transfer time on a narrow
        link. While other responses cause memory pressure, the timeout is one second.

        Returns:
            Whether the send completed in time.
        """
        self._budget.unsent_bytes += size
        send_task = asyncio.ensure_future(send)
        remaining_s = self._limits.write_timeout_s + transfer_time_s(size)
        try:
            while remaining_s > 0:
                if (await asyncio.wait({send_task}, timeout=min(PRESSURE_POLL_S, remaining_s)))[0]:
                    await send_task
                    return True
                if self._budget.is_under_pressure_from_others(size):
                    break
                remaining_s -= PRESSURE_POLL_S
            return False
        finally:
            send_task.cancel()
            self._budget.unsent_bytes -= size


class FollowCall:
    """The state of one ``Follow`` call."""

    def __init__(self, watch: Watch, is_ended: bool) -> None:
        self.watch = watch
        self.is_ended = is_ended
        """Whether the call must end after its next read."""

    def end(self) -> None:
        """Mark the call as ended and wake it."""
        self.is_ended = True
        self.watch.wake()
