"""Compression of complete responses, in threads and once for all readers of a page."""

import asyncio

from durable_streams_cluster.api.backpressure import ResponseBudget
from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.common.work_queue import WorkQueue
from durable_streams_cluster.http_api import caching, codings
from durable_streams_cluster.http_api.codings import CODINGS, Selection
from durable_streams_cluster.http_api.responses import Response

_INCOMPRESSIBLE = b""
"""Cached in place of a compressed body that was not worth sending."""

_Result = tuple[bytes, bool]
"""The body to send, and whether it is compressed."""


class ResponseCompressor:
    """Compresses response bodies, in at most one thread per size class.

    A body counts against the response budget until it is compressed, so a backlog causes read backpressure. Both
    methods raise ``Overloaded`` if the budget is exhausted.
    """

    def __init__(self, budget: ResponseBudget) -> None:
        self._budget = budget
        self._queue = WorkQueue()
        self._in_flight: dict[tuple[int, Selection], asyncio.Future[_Result]] = {}
        """Keyed by the ``id`` of the page or, without one, of the body."""

    async def negotiate(self, response: Response, accept_encoding: bytes | None) -> Response:
        """Compress a response that has no ETag, if it is successful and the client accepts a coding.

        Raises:
            BadRequest: The client refuses every coding.
        """
        if response.status != 200:
            return response
        caching.add_vary(response.headers, b"accept-encoding")
        selection = codings.negotiate(accept_encoding, len(response.body))
        return response if selection is None else await self.compress(response, selection)

    async def compress(self, response: Response, selection: Selection, page: Page | None = None) -> Response:
        """Compress the response's body in place, unless it is incompressible. Cache the result on its ``page``."""
        cached = None if page is None else page.encoded.get(selection.coding)
        if cached:
            response.body, is_compressed = cached, True
        elif cached == _INCOMPRESSIBLE and not selection.is_required:
            is_compressed = False
        else:
            key = (id(response.body if page is None else page), selection)
            task = self._in_flight.get(key)
            if task is None:
                self._budget.check(len(response.body))
                self._budget.unsent_bytes += len(response.body)
                task = self._in_flight[key] = asyncio.ensure_future(self._run(key, response.body, page))
            response.body = b""  # Otherwise each waiting reader could hold a copy that the budget does not count.
            response.body, is_compressed = await asyncio.shield(task)
        self._budget.check(len(response.body))
        if is_compressed:
            response.headers.append((b"content-encoding", selection.coding.encode()))
        return response

    async def _run(self, key: tuple[int, Selection], body: bytes, page: Page | None) -> _Result:
        _, selection = key
        try:
            async with self._queue.slot(len(body)):
                compressed = await asyncio.to_thread(codings.compress, body, selection)
        finally:
            self._budget.unsent_bytes -= len(body)
            del self._in_flight[key]
        if page is not None:
            _cache(page, selection.coding, compressed or _INCOMPRESSIBLE)
        return (body, False) if compressed is None else (compressed, True)


def _cache(page: Page, coding: str, compressed: bytes) -> None:
    """Cache a compressed body on its page, if it fits.

    ``PageCache`` assumes that the compressed bodies of a page together are no larger than the page.
    """
    if len(compressed) + sum(len(page.encoded.get(other, b"")) for other in CODINGS if other != coding) <= page.size:
        page.encoded[coding] = compressed
