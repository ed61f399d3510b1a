"""The ``GET ...?view=state`` read view, which returns the current rows of a state stream instead of its history.

This is an extension of the protocol. The response is an array with one event per row, plus the offset from which the
client can continue reading.
"""

import asyncio
import contextlib

from durable_streams_cluster.api.interface import OffsetGone, OffsetSentinel, Page, ReadRejected, StreamService
from durable_streams_cluster.api.page_reservation import release_page
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.common.work_queue import SIZE_CLASS_LIMITS, WorkQueue
from durable_streams_cluster.features.state.materialize import EventTooLargeError, MaterializedRows
from durable_streams_cluster.http_api import caching, responses
from durable_streams_cluster.http_api.headers import COMMON, SANDBOX
from durable_streams_cluster.http_api.requests import ReadRequest
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.streams.json_mode import BATCH_BYTES
from durable_streams_cluster.streams.offsets import Offset

MAX_HISTORY_BYTES = 8 * MIB
"""Maximum history that one request reads. Materializing it takes about seven times as much memory."""
HISTORY_LIMITS = (*(limit for limit in SIZE_CLASS_LIMITS if limit < MAX_HISTORY_BYTES), MAX_HISTORY_BYTES)
"""The size of a history is unknown until it is read, so a request tries each size class in turn."""
YIELD_EVERY_ROWS = 500
"""Number of rows to encode before yielding to the event loop."""
MAX_CONCURRENT_READS = 2
"""Maximum number of concurrent materializations per size class. Each holds its rows in memory and uses CPU time."""


class _HistoryTooLargeError(Exception):
    """A history that exceeds the limit of the current attempt."""


class StateView:
    """Handler of ``?view=state`` requests."""

    def __init__(self, streams: StreamService, budget: ResponseBudget, *, has_remote_data: bool) -> None:
        self._streams = streams
        self._has_remote_data = has_remote_data
        self._budget = budget
        self._queue = WorkQueue(MAX_CONCURRENT_READS)

    async def read(self, path: str, request: ReadRequest) -> Response:
        """Return the rows at the requested offset, or at the tail if the request has none.

        Raises:
            BadRequest: The stream cannot be materialized at that offset.
            ClusterError: The stream could not be read.
        """
        until = request.at if isinstance(request.at, Offset) else None
        # The probe validates the offset. It also waits for an unresponsive shard or bucket, which must not hold a
        # permit that other streams need.
        if until is not None or self._has_remote_data:
            probe = await self._streams.read(path, until or OffsetSentinel.START, 1)
            if not isinstance(probe, Page):
                return responses.from_read_rejection(probe)
            del probe
            release_page()
        for max_bytes in HISTORY_LIMITS:
            try:
                with contextlib.suppress(_HistoryTooLargeError):
                    async with self._queue.permit(max_bytes):
                        return await self._read(path, until, max_bytes)
            finally:
                release_page()  # The holders of the next class's permits may be waiting for its memory.
        message = f"needs more than {MAX_HISTORY_BYTES // MIB} MiB of history; enable compact-state"
        raise BadRequest("view", message, "too_large")

    async def _read(self, path: str, until: Offset | None, max_bytes: int) -> Response:
        result = await self._materialize(path, until, max_bytes)
        if isinstance(result, OffsetGone):  # The stream was trimmed while it was read.
            result = await self._materialize(path, until, max_bytes)
        if not isinstance(result, tuple):
            return responses.from_read_rejection(result)
        rows, page = result
        events = list[bytes]()
        for event in rows.events():
            events.append(event)
            if len(events) % YIELD_EVERY_ROWS == 0:
                await asyncio.sleep(0)
        body = b"[%b]" % b",".join(events)
        self._budget.check(len(body))
        offset = until if until is not None and until.position < page.next.position else page.next
        headers = [*COMMON, SANDBOX, responses.next_offset(offset), (b"cache-control", caching.NO_STORE)]
        if offset == page.next:
            headers += [responses.UP_TO_DATE] * page.up_to_date + [responses.CLOSED] * page.closed
        headers.append((b"content-type", page.content_type.encode()))
        return Response(200, headers, body)

    async def _materialize(
        self, path: str, until: Offset | None, max_bytes: int
    ) -> tuple[MaterializedRows, Page] | ReadRejected:
        """Materialize the stream up to ``until``. Return the rows and the last page that was read."""
        offset: Offset | OffsetSentinel = OffsetSentinel.START
        rows = MaterializedRows()
        size = 0
        yielded_at_size = 0
        while True:
            page_bytes = self._budget.capped_page_bytes(max_bytes)
            page = await self._streams.read(path, offset, page_bytes, linearizable=not size)
            if not isinstance(page, Page):
                return page
            if not page.is_json:
                raise BadRequest("view", f"requires a JSON stream, but the content type is {page.content_type}")
            if until is not None and until.position < page.compacted_upto:
                raise BadRequest("offset", "is in the compacted part of the stream, where past state is not available")
            for record in page.records:
                for end, body in zip(record.ends, record.appends, strict=True):
                    if until is not None and end > until.position:
                        return rows, page
                    size += len(body)
                    if size > max_bytes:
                        raise _HistoryTooLargeError
                    if size - yielded_at_size > BATCH_BYTES:
                        yielded_at_size = size
                        await asyncio.sleep(0)
                    try:
                        for _ in rows.apply(body):
                            await asyncio.sleep(0)
                    except EventTooLargeError as error:
                        raise BadRequest("view", f"cannot be materialized: {error}") from None
            if page.up_to_date or (until is not None and page.next.position >= until.position):
                return rows, page
            offset = page.next
            del page  # The next read returns its memory to the page budget.
