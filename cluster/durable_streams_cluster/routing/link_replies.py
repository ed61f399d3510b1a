"""Flow control and error reporting for the responses that a node sends on a link."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any

from durable_streams_cluster.api.interface import Page, ReadRejected
from durable_streams_cluster.api.page_reservation import release_page
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.errors import ClusterError, StorageError
from durable_streams_cluster.common.tracebacks import drop_tracebacks
from durable_streams_cluster.common.work_queue import WorkQueue
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.routing.endpoint import MAX_MESSAGE_BYTES, Endpoint, MessageClass
from durable_streams_cluster.telemetry.metrics import Metrics

log = logging.getLogger(__name__)


class ReplyThrottle:
    """Backpressure on the responses of one link. It delays them while the link's backlog is full."""

    def __init__(self, link: Endpoint[Any], budget: ResponseBudget, metrics: Metrics) -> None:
        self.link = link
        self.budget = budget
        self.metrics = metrics
        self._queues = {message_class: WorkQueue() for message_class in MessageClass}
        """The queues in which responses wait while the backlog of their class is full."""
        self._backlog_bytes = 0
        """The queued bytes that are charged to the response budget."""
        self._backlog_shrank = asyncio.Event()

    def set_backlog(self, backlog_bytes: int) -> None:
        """Charge the link's backlog to the response budget, and wake the responses that wait for capacity."""
        if backlog_bytes or self._backlog_bytes or not self._backlog_shrank.is_set():
            self.budget.charge(None, backlog_bytes - self._backlog_bytes)  # Principals take turns on a link.
            self._backlog_bytes = backlog_bytes
            self._backlog_shrank.set()

    async def wait_for_capacity(self, size: int, request_id: int) -> None:
        """Wait until the link has capacity for a message of ``size`` bytes."""
        while not self.link.has_capacity(size, request_id):
            self._backlog_shrank.clear()
            await self._backlog_shrank.wait()

    async def send(self, message: bytes, request_id: int) -> None:
        """Send a message once the link has capacity for it. Messages that have to wait are sent in turn."""
        link = self.link
        size = len(message)
        if not link.has_capacity(size, request_id):
            async with self._queues[link.classify(size, request_id)].permit(size):
                await self.wait_for_capacity(size, request_id)
        link.send(message, request_id)

    async def read_when_sendable(
        self, request_id: int, read: Callable[[int | None], Awaitable[Page | ReadRejected]], max_bytes: int | None
    ) -> Page | ReadRejected:
        """Return the result of ``read``, which the caller must send at once.

        If the link has no capacity for the page, the request drops it, waits, and reads again. One waiting request of
        each size class reads at a time, which bounds their memory. A page that fits does not queue after them:
        otherwise a busy link would never return to concurrent reads, and one slow read would delay all others.
        """
        link = self.link
        budget = self.budget
        result = await read(budget.capped_page_bytes(max_bytes or 0))
        if isinstance(result, Page):
            size = result.size
            if not link.has_capacity(size, request_id):
                del result
                release_page()
                async with self._queues[link.classify(size, request_id)].permit(size):
                    await self.wait_for_capacity(size, request_id)
                    result = await read(budget.capped_page_bytes(max_bytes or 0))
        if isinstance(result, Page):
            self.metrics.read_bytes += budget.admit(result).size
        return result


def check_size(message: bytes) -> None:
    """Raise ValueError if a response is too large. This fails one request; sending it would close the link."""
    if len(message) > MAX_MESSAGE_BYTES:
        raise ValueError(f"response has {len(message)} bytes, but the limit is {MAX_MESSAGE_BYTES}")


def to_reportable(error: Exception, internal_error: ClusterError) -> ClusterError | BadRequest:
    """Return ``error`` if the client can handle it. Otherwise log it, and return ``internal_error``."""
    # A storage error can follow a commit. It would arrive as Unavailable, which means that nothing was stored.
    if isinstance(error, ClusterError | BadRequest) and not isinstance(error, StorageError):
        drop_tracebacks(error)
        return error
    log.error("link request failed unexpectedly", exc_info=error)
    return internal_error
