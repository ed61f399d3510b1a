"""The server end of links: the owner of the accepted links, and the dispatch of each link's messages."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

import msgspec

from durable_streams_cluster.common.errors import UnknownFormat, UpgradeIncomplete
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.common.named_limits import Limit, Usage
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.routing.calls import CallTable
from durable_streams_cluster.routing.channel import Channel
from durable_streams_cluster.routing.endpoint import Endpoint
from durable_streams_cluster.routing.link_calls import CallExecutor
from durable_streams_cluster.routing.link_replies import ReplyThrottle
from durable_streams_cluster.routing.link_requests import MAX_SMALL_REPLY_BYTES, RequestExecutor
from durable_streams_cluster.routing.link_writes import UseTraceParent, WriteSubmitter
from durable_streams_cluster.routing.messages import (
    Cancel,
    ClientMessage,
    Credit,
    Hello,
    Request,
    ShardStatus,
    Write,
    WriteReply,
    encode,
    encode_reply,
    encode_result,
    has_tag,
)
from durable_streams_cluster.routing.shard_service import ShardService
from durable_streams_cluster.telemetry.metrics import Metrics

log = logging.getLogger(__name__)

CLOSE_TIMEOUT_S = 1.0
"""Time that the client of a drained link gets to receive its last results and disconnect."""

_decoder = msgspec.msgpack.Decoder(list[ClientMessage])


class LinkServer:
    """The owner of the links that a process has accepted on one carrier."""

    def __init__(
        self,
        status: Callable[[int], ShardStatus],
        limits: Limits,
        budget: ResponseBudget,
        metrics: Metrics,
        use_trace_parent: UseTraceParent | None = None,
    ) -> None:
        """Create the server. ``status`` returns this process's view of a shard; each link polls it on every tick."""
        self.status = status
        self.limits = limits
        self.budget = budget
        self.metrics = metrics
        self.use_trace_parent = use_trace_parent
        self.links: dict[ServerLink, None] = {}
        self._is_draining = False
        metrics.limit_registry.register(Limit.LINK_REPLY_BYTES, self._measure_replies)

    def _measure_replies(self) -> Usage:
        return Usage(max((link.small_backlog_bytes for link in self.links), default=0), MAX_SMALL_REPLY_BYTES // 2)

    def accept(self, channel: Channel, streams: ShardService, calls: CallTable | None = None) -> ServerLink:
        """Serve a link until it closes. The client is trusted: it may do whatever ``streams`` and ``calls`` allow."""
        link = ServerLink(channel, self, streams, calls)
        self.links[link] = None
        if self._is_draining:
            link.drain()
        channel.start(link)
        return link

    def drain(self) -> None:
        """Ask all current and future clients to move to another member. No write gets an unknown outcome."""
        self._is_draining = True
        for link in self.links:
            link.drain()

    async def aclose(self) -> None:
        """Drain the links, and close those that their clients have not closed within ``CLOSE_TIMEOUT_S``."""
        self.drain()
        links = tuple(self.links)
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                for link in links:
                    await link.wait_closed()
        for link in tuple(self.links):
            link.close("this node is stopping")
        for link in links:
            await link.wait_closed()


class ServerLink(Endpoint[ClientMessage]):
    """The server end of one link. It dispatches the client's messages, and reports the shard's status."""

    def __init__(self, channel: Channel, server: LinkServer, streams: ShardService, calls: CallTable | None) -> None:
        super().__init__(channel, _decoder, server.limits.write_timeout_s)
        self._server = server
        self.shard: int | None = None
        """The shard that the client has asked for, or None before its ``Hello``."""
        self._status: ShardStatus | None = None
        """The status that was sent last."""
        self._serves_calls = calls is not None
        self._throttle = ReplyThrottle(self, server.budget, server.metrics)
        self._writes = WriteSubmitter(self, streams, server.use_trace_parent, self._send_status, self._on_writes_ended)
        self._calls = CallExecutor(calls, self._throttle)
        self._requests = RequestExecutor(
            streams, self._calls, self._throttle, server.metrics.limit_registry, self.drain
        )
        self._closed = asyncio.Event()

    def drain(self) -> None:
        """Ask the client to move to another link. ``link_writes`` describes the steps."""
        self._writes.drain()

    async def wait_closed(self) -> None:
        """Wait until the link has closed and its requests have ended."""
        await self._closed.wait()
        await self._requests.wait_ended()

    def on_messages(self, messages: list[ClientMessage]) -> None:
        """Submit the writes in order, and dispatch the other messages."""
        self._writes.submit_batch(messages, self._dispatch)

    def on_unknown_message(self, tag: int, request_id: int, error: UnknownFormat) -> bool:
        """Reject a write or a request from a newer client. The link stays open for the others."""
        if any(has_tag(message_type, tag) for message_type in (Hello, Credit, Cancel)):
            return False
        if has_tag(Write, tag):
            refusal = UpgradeIncomplete(f"{error}; nothing was stored")
            self.send_urgent(encode(WriteReply(request_id, *encode_result(refusal))))
        else:
            self.send_urgent(encode_reply(request_id, error))
        return True

    def on_tick(self) -> None:
        """Send the shard's status if it has changed."""
        self._send_status()

    def on_flushed(self, backlog_bytes: int) -> None:
        """Report the backlog to the throttle."""
        self._throttle.set_backlog(backlog_bytes)

    def on_link_closed(self, reason: str) -> None:
        """Cancel the open requests. Writes that were submitted continue."""
        log.debug("inbound link closed", extra={"fields": {"reason": reason}})
        self._writes.on_link_closed()
        self._throttle.set_backlog(0)
        self._requests.cancel_all()
        del self._server.links[self]
        self._closed.set()

    def _dispatch(self, message: ClientMessage) -> None:
        match message:
            case Hello():
                self.shard = message.shard
                self._send_status()
            case Cancel():
                self._requests.cancel(message.id)
            case Credit():
                self._calls.add_credit(message)
            case _ if isinstance(message, Request) and self.close_reason is None:
                self._requests.start(message)

    def _send_status(self) -> None:
        if self.shard is not None and (status := self._server.status(self.shard)) != self._status:
            self._status = status
            self.send_urgent(encode(status))

    def _on_writes_ended(self) -> None:
        if not self._serves_calls:
            # No call has to finish on this link, and the client's credentials may have expired.
            self._loop.call_later(CLOSE_TIMEOUT_S, self.close, "the link has drained")
