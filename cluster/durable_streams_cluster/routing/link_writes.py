"""Submission of the writes that arrive on a link, and the drain that ends it.

A drain gives every write a definite result, even if the client can reach no other member:

1. The node sends ``Draining``. It still submits the writes that arrive within ``DRAIN_TIMEOUT_S``.
2. The node ignores all later writes, and sends the results of those that it has submitted.
3. The node sends ``WritesEnded``. The client now knows that a write without a result was not submitted, and resends it.
"""

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from durable_streams_cluster.api.future import WriteResult
from durable_streams_cluster.api.interface import StreamService
from durable_streams_cluster.common.errors import OutcomeUnknown, ShuttingDown
from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.routing.endpoint import Endpoint
from durable_streams_cluster.routing.link_replies import to_reportable
from durable_streams_cluster.routing.messages import (
    AppendedReply,
    ClientMessage,
    Draining,
    Write,
    WriteReply,
    WritesEnded,
    encode,
    encode_result,
)
from durable_streams_cluster.streams.outcomes import Appended

DRAIN_TIMEOUT_S = 0.5
"""Time for which a draining link still submits writes. The client sent them before it received ``Draining``."""

UseTraceParent = Callable[[str], AbstractContextManager[object]]
"""Returns a context in which new spans belong to the trace with the given W3C ``traceparent``."""


class WriteSubmitter:
    """The submitter of one link's writes. It keeps their order, and needs no task for a write."""

    def __init__(
        self,
        link: Endpoint[Any],
        streams: StreamService,
        use_trace_parent: UseTraceParent | None,
        send_status: Callable[[], None],
        on_ended: Callable[[], None],
    ) -> None:
        """Create the submitter.

        Args:
            link: The link on which results are sent.
            streams: The service that executes the writes.
            use_trace_parent: Continues the client's trace, or None if tracing is disabled.
            send_status: Sends the shard's status to the client, if it has changed.
            on_ended: Called after ``WritesEnded`` has been sent.
        """
        self._link = link
        self._streams = streams
        self._use_trace_parent = use_trace_parent
        self._send_status = send_status
        self._on_ended = on_ended
        self._loop = asyncio.get_running_loop()
        self._pending_writes = 0
        self._is_draining = False
        self._accepts_writes = True

    def submit_batch(self, messages: list[ClientMessage], on_other: Callable[[ClientMessage], None]) -> None:
        """Submit the writes among ``messages`` in order, and pass every other message to ``on_other``."""
        for message in messages:
            if type(message) is not Write:
                on_other(message)
            elif self._accepts_writes:
                if message.principal != current_principal.get():
                    current_principal.set(message.principal)
                try:
                    if message.traceparent and self._use_trace_parent is not None:
                        with self._use_trace_parent(message.traceparent):
                            future = self._streams.submit(message.command)
                    else:
                        future = self._streams.submit(message.command)
                except ShuttingDown:
                    # Ignore this write and all later ones, so that the client can resend them in order.
                    self.drain()
                    self._stop_accepting_writes()
                except Exception as error:
                    self._pending_writes += 1
                    self._on_write_result(message.id, error)
                else:
                    self._pending_writes += 1
                    future.add_done_callback(partial(self._on_write_result, message.id))
        current_principal.set(None)  # The context belongs to the link.

    def drain(self) -> None:
        """Ask the client to move to another link, and stop submitting its writes after ``DRAIN_TIMEOUT_S``."""
        if not self._is_draining:
            self._is_draining = True
            self._link.send_urgent(encode(Draining()))
            self._loop.call_later(DRAIN_TIMEOUT_S, self._stop_accepting_writes)

    def on_link_closed(self) -> None:
        """Ignore all further writes. Those that were submitted continue."""
        self._accepts_writes = False

    def _on_write_result(self, write_id: int, result: WriteResult) -> None:
        self._pending_writes -= 1
        if self._link.close_reason is not None:
            return
        if type(result) is Appended:
            self._link.send_urgent(encode(AppendedReply(write_id, result)))
        else:
            if isinstance(result, Exception):
                result = to_reportable(result, OutcomeUnknown("internal error; the write may or may not be stored"))
            self._send_status()  # A client that sees a creation or a missing stream needs the current last stream ID.
            self._link.send_urgent(encode(WriteReply(write_id, *encode_result(result))))
        if not (self._accepts_writes or self._pending_writes):
            self._end_writes()

    def _stop_accepting_writes(self) -> None:
        if self._accepts_writes:
            self._accepts_writes = False
            if not self._pending_writes:
                self._end_writes()

    def _end_writes(self) -> None:
        self._link.send_urgent(encode(WritesEnded()))
        self._on_ended()
