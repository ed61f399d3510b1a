"""Execution of the unary and streaming calls that arrive on a link."""

import asyncio
from contextlib import aclosing

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.routing.calls import CallTable
from durable_streams_cluster.routing.link_replies import ReplyThrottle, check_size
from durable_streams_cluster.routing.messages import (
    ITEM_OVERHEAD_BYTES,
    STREAM_WINDOW_BYTES,
    Call,
    Credit,
    Item,
    encode,
)


class _StreamWindow:
    """The flow control window of a streaming call."""

    def __init__(self) -> None:
        self.unconsumed_bytes = 0
        self.has_changed = asyncio.Event()


class CallExecutor:
    """The executor of one link's calls. Without handlers, it rejects every call."""

    def __init__(self, handlers: CallTable | None, throttle: ReplyThrottle) -> None:
        self._handlers = handlers
        self._throttle = throttle
        self._windows: dict[int, _StreamWindow] = {}

    async def execute(self, call: Call) -> bytes | None:
        """Return the response of a unary call, or send the items of a streaming call and return None."""
        if self._handlers is None:
            raise BadRequest("method", "cannot be called on this link")
        if not call.is_streaming:
            return await self._handlers.handle_call(call.method, call.body)
        window = self._windows[call.id] = _StreamWindow()
        try:
            async with aclosing(self._handlers.handle_stream(call.method, call.body)) as responses:
                async for response in responses:
                    item = encode(Item(call.id, response))
                    check_size(item)
                    await self._throttle.send(item, call.id)
                    window.unconsumed_bytes += len(response) + ITEM_OVERHEAD_BYTES
                    while window.unconsumed_bytes >= STREAM_WINDOW_BYTES:
                        window.has_changed.clear()
                        await window.has_changed.wait()
        finally:
            del self._windows[call.id]
        return None

    def add_credit(self, credit: Credit) -> None:
        """Open the window of a streaming call by the bytes that the client has consumed."""
        if (window := self._windows.get(credit.id)) is not None:
            window.unconsumed_bytes -= credit.cost_bytes
            window.has_changed.set()
