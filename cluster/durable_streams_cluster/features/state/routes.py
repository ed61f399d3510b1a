"""The ``GET ...?view=state`` read view, which returns the current rows of a state stream instead of its history.

This is an extension of the protocol. The response is an array with one event per row, plus the offset from which the
client can continue reading.
"""

import asyncio

from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.api.interface import From, OffsetGone, Page, ReadRejected, Streams
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.features.state.materialize import Folded, TooWide
from durable_streams_cluster.http_api import caching, responses
from durable_streams_cluster.http_api.headers import COMMON
from durable_streams_cluster.http_api.requests import ReadRequest
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.streams.offsets import Offset

MOST_BYTES = 8 * MIB
"""Maximum history that one request reads. Materializing it takes about seven times as much memory."""


SLICE_ROWS = 500
"""Number of rows to encode before yielding to the event loop."""
AT_A_TIME = 2
"""Maximum number of concurrent materializations. Each one holds its rows in memory and uses CPU time."""


class States:
    """Handler of ``?view=state`` requests."""

    def __init__(self, streams: Streams, budget: ResponseBudget) -> None:
        self._streams = streams
        self._budget = budget
        self._turns = asyncio.Semaphore(AT_A_TIME)

    async def read(self, path: str, request: ReadRequest) -> Response:
        """Return the rows at the requested offset, or at the tail if the request has none.

        Raises:
            BadRequest: The stream cannot be materialized at that offset.
            ClusterError: The stream could not be read.
        """
        until = request.at if isinstance(request.at, Offset) else None
        if until is not None:
            there = await self._streams.read(path, until, 1)
            if not isinstance(there, Page):
                return responses.of_read(there)
        async with self._turns:
            found = await self._fold(path, until)
            if isinstance(found, OffsetGone):  # The stream was trimmed while it was read.
                found = await self._fold(path, until)
        if not isinstance(found, tuple):
            return responses.of_read(found)
        rows, page = found
        events = list[bytes]()
        for event in rows.events():
            events.append(event)
            if len(events) % SLICE_ROWS == 0:
                await asyncio.sleep(0)
        body = b"[%b]" % b",".join(events)
        self._budget.check(len(body))
        at = until if until is not None and until.position < page.next.position else page.next
        headers = [*COMMON, responses.next_offset(at), (b"cache-control", caching.NO_STORE)]
        if at == page.next:
            headers += [responses.UP_TO_DATE] * page.up_to_date + [responses.CLOSED] * page.closed
        headers.append((b"content-type", page.content_type.encode()))
        return Response(200, headers, body)

    async def _fold(self, path: str, until: Offset | None) -> tuple[Folded, Page] | ReadRejected:
        """Materialize the stream up to ``until``. Return the rows and the last page that was read."""
        at: Offset | From = From.START
        rows, size = Folded(), 0
        while True:
            page = await self._streams.read(path, at, self._budget.page_bytes(), fresh=not size)
            if not isinstance(page, Page):
                return page
            if not page.is_json:
                raise BadRequest("view", f"requires a JSON stream, but the content type is {page.content_type}")
            if until is not None and until.position < page.compacted:
                raise BadRequest("offset", "is in the compacted part of the stream, where past state is not available")
            for record in page.records:
                for end, body in zip(record.ends, record.appends, strict=True):
                    if until is not None and end > until.position:
                        return rows, page
                    try:
                        for _ in rows.take(body):
                            await asyncio.sleep(0)
                    except TooWide as error:
                        raise BadRequest("view", f"cannot be materialized: {error}") from None
            if page.up_to_date or (until is not None and page.next.position >= until.position):
                return rows, page
            at, size = page.next, size + page.size
            if size > MOST_BYTES:
                why = f"needs more than {MOST_BYTES // MIB} MiB of history; enable the compact-state policy"
                raise BadRequest("view", why, "too_large")
