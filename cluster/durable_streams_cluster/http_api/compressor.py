"""Compression of complete responses, in threads and once for all readers of a page."""

from functools import partial
from typing import Protocol

from durable_streams_cluster.common.single_flight import SingleFlight
from durable_streams_cluster.common.work_queue import WorkQueue
from durable_streams_cluster.http_api import caching, codings
from durable_streams_cluster.http_api.codings import CODINGS, Selection
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.resources.backpressure import ResponseBudget

_INCOMPRESSIBLE = b""
"""Cached in place of a compressed body that was not worth sending."""

_Result = tuple[bytes, bool]
"""The body to send, and whether it is compressed."""


class BodySource(Protocol):
    """A page or another shared object that a body is made from. It caches the compressed bodies."""

    encoded: dict[str, bytes]

    @property
    def size(self) -> int:
        """The uncompressed size in bytes."""
        ...


class ResponseCompressor:
    """Compresses response bodies, in at most one thread per size class.

    A body counts against the response budget until it is compressed, so a backlog causes read backpressure. Both
    methods raise ``Overloaded`` if the budget is exhausted.
    """

    def __init__(self, budget: ResponseBudget) -> None:
        self._budget = budget
        self._queue = WorkQueue()
        self._in_flight = SingleFlight[tuple[int, str, Selection], _Result]()
        """Keyed by the ``id`` of the source (without one, of the body), the variant and the selection."""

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

    async def compress(
        self, response: Response, selection: Selection, source: BodySource | None = None, *, variant: str = ""
    ) -> Response:
        """Compress the response's body in place, unless it is incompressible. Cache the result on its ``source``.

        ``variant`` names a body that differs from the usual content of the source, so that it is cached separately.
        """
        cached = None if source is None else source.encoded.get(variant + selection.coding)
        if cached:
            response.body = cached
            is_compressed = True
        elif cached == _INCOMPRESSIBLE and not selection.is_required:
            is_compressed = False
        else:
            key = (id(response.body if source is None else source), variant, selection)
            result = self._in_flight.run(key, partial(self._run, response.body, selection, source, variant))
            response.body = b""  # Otherwise each waiting reader could hold a copy that the budget does not count.
            response.body, is_compressed = await result
        self._budget.check(len(response.body))
        if is_compressed:
            response.headers.append((b"content-encoding", selection.coding.encode()))
        return response

    async def _run(self, body: bytes, selection: Selection, source: BodySource | None, variant: str) -> _Result:
        self._budget.check(len(body))
        with self._budget.hold(len(body)):
            compressed = await self._queue.run_in_thread(len(body), partial(codings.compress, body, selection))
        if source is not None:
            _cache(source, variant + selection.coding, compressed or _INCOMPRESSIBLE)
        return (body, False) if compressed is None else (compressed, True)


def _cache(source: BodySource, key: str, compressed: bytes) -> None:
    """Cache a compressed body on its source, if it fits.

    ``PageCache`` assumes that the compressed bodies of a page together are no larger than the page.
    """
    other_bytes = sum(len(body) for other, body in source.encoded.items() if other != key and other.endswith(CODINGS))
    if len(compressed) + other_bytes <= source.size:
        source.encoded[key] = compressed
