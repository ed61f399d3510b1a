"""SSE data events that are too large to encode at once.

Encoding can expand a page sixfold, so a large event never exists as a whole. Its reader keeps the unencoded data, and
encodes the next piece when the client has accepted the previous one.
"""

import asyncio
from collections.abc import Callable, Iterator

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.common.asgi import Message, Send
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.common.work_queue import WorkQueue
from durable_streams_cluster.http_api import sse
from durable_streams_cluster.resources.backpressure import ResponseBudget

PIECE_BYTES = 256 * KIB
"""The encoded size from which a piece takes no further slice. Backpressure reduces it to the size of a small page."""
PIECES_PER_ITERATION = 8
"""Number of pieces that all readers together encode in one iteration of the event loop."""

DEFER_EVENT_KEY = "durable-streams.defer_event"
"""The ASGI scope key for a function that takes over the sending of a ``LargeEvent``; see ``multiplex.stream_read``."""


class LargeEvent:
    """A ``data`` event up to its ID. It does not refer to its page.

    Attributes:
        size: The memory that the event holds, in bytes.
    """

    def __init__(self, page: Page, budget: ResponseBudget, turns: WorkQueue) -> None:
        """Create the event. ``turns`` is shared by all events, and has ``PIECES_PER_ITERATION`` permits."""
        self._payload = sse.payload(page)
        self._is_binary = sse.is_binary(page.content_type)
        self._budget = budget
        self._turns = turns
        self._is_encoded = False
        self.size = len(self._payload)

    async def send(self, send: Send, is_disconnected: Callable[[], bool]) -> None:
        """Send the event. Its data counts against the response budget meanwhile.

        If the client disconnects, the event remains incomplete, and the caller must send nothing more.
        """
        slices = sse.encode_slices(self._payload, is_binary=self._is_binary)
        self._payload = b""
        try:
            with self._budget.hold_unencoded(self.size):
                while not (self._is_encoded or is_disconnected()):
                    await send(await self._next_piece(slices))
        finally:
            slices.close()  # Free the data, even if a traceback refers to this frame.

    async def _next_piece(self, slices: Iterator[bytes]) -> Message:
        async with self._turns.permit(0):
            await asyncio.sleep(0)
        parts: list[bytes] = []
        remaining_bytes = self._budget.page_bytes() or PIECE_BYTES
        for part in slices:
            parts.append(part)
            remaining_bytes -= len(part)
            if remaining_bytes <= 0:
                break
        else:
            self._is_encoded = True
        return {"type": "http.response.body", "body": b"".join(parts), "more_body": True}
