"""The stream service of a standalone gateway, which sends each operation to a node through the client SDK.

Writes are batched on one gRPC call and keep their order. Non-linearizable reads, such as those that follow a
notification, are served from the stream's tail cache if possible (see ``tailer``). Concurrent identical reads share one
upstream request.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from functools import partial
from typing import Any

from durable_streams_client import errors, types
from durable_streams_client.transport.base import Transport
from durable_streams_cluster.api.future import Answer, Told
from durable_streams_cluster.api.interface import Described, From, Page, ReadRejected
from durable_streams_cluster.api.watch import PathWatch
from durable_streams_cluster.common.errors import OutcomeUnknown, Overloaded
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.gateway import convert
from durable_streams_cluster.gateway.tailer import Tails
from durable_streams_cluster.streams.commands import Append, Create, Delete
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import NotFound, SoftDeleted
from durable_streams_cluster.telemetry.metrics import Metric, counter, gauge, write_path_gauges

log = logging.getLogger(__name__)

COMMAND_BYTES = 1024
"""Estimated memory overhead of a write, in addition to its body."""
LATER_S = 3.0
"""Time that the gateway waits beyond a node's proposal timeout.

The margin lets the node's own error arrive, which can state that nothing was stored. If the node is lagging or
partitioned, it also leaves time to retry a read on another node.
"""
TAILS_SHARE = 8
"""The tail caches may use the memory budget divided by this number."""

_Place = tuple[str, Offset | From, int | None]
_Read = asyncio.Task[Page | ReadRejected]


class RemoteStreams:
    """A ``Streams`` implementation that forwards operations to the cluster."""

    def __init__(self, transport: Transport, limits: Limits) -> None:
        self._transport = transport
        self._limits = limits
        self._timeout_s = limits.proposal_timeout_s + LATER_S
        self.tails = Tails(transport, limits.memory_budget // TAILS_SHARE)
        self.inflight_bytes = 0
        """Bytes of the writes in flight, including their estimated overhead."""
        self.waiting = 0
        """Number of writes in flight."""
        self._running: dict[_Place, _Read] = {}
        """The latest in-flight upstream read for each key."""
        self._following: dict[_Place, _Read] = {}
        """The read that starts when the in-flight one ends. All callers that arrive until then share it."""

    def collect_metrics(self) -> Iterator[Metric]:
        """Yield the gateway's write path and upstream metrics."""
        yield from write_path_gauges(
            inflight_bytes=self.inflight_bytes,
            proposals_pending=self.waiting,
            clock_untrusted=False,
            follower_disk_full=False,
        )
        yield gauge("upstream_follows", "Streams followed upstream, each shared by all local readers.", len(self.tails))
        yield counter("upstream_follow_errors", "Upstream follows that failed and were resumed.", self.tails.broken)

    async def aclose(self) -> None:
        """Stop all tailers. The caller remains responsible for closing the transport."""
        await self.tails.aclose()

    # ---------------------------------------------------------------------------------------------------------- writes

    def create(self, command: Create) -> Answer:
        """Submit a create command to the cluster."""
        return self._send(
            command.body,
            lambda: _made(command, self._transport.create(convert.create_of(command), self._timeout_s)),
        )

    def append(self, command: Append) -> Answer:
        """Submit an append command to the cluster."""
        return self._send(
            command.body, lambda: self._transport.begin_append(convert.append_of(command), self._timeout_s)
        )

    def delete(self, command: Delete) -> Answer:
        """Submit a delete command to the cluster."""
        return self._send(b"", lambda: self._transport.delete(command.path, self._timeout_s))

    def _send(self, body: bytes, send: Callable[[], Awaitable[convert.Result]]) -> Answer:
        size = len(body) + COMMAND_BYTES
        fits = self.inflight_bytes + size <= self._limits.max_inflight_bytes or not self.waiting
        if not fits or self.waiting >= self._limits.max_pending_proposals:
            raise Overloaded("too many writes are in flight from this gateway to the cluster; nothing was stored")
        answer = Answer()
        try:
            future = asyncio.ensure_future(send())
        except errors.DurableStreamError as error:
            answer.tell(convert.told_of(error))
        else:
            self.inflight_bytes += size
            self.waiting += 1
            future.add_done_callback(partial(self._done, answer, size))
        return answer

    def _done(self, answer: Answer, size: int, future: "asyncio.Future[convert.Result]") -> None:
        self.inflight_bytes -= size
        self.waiting -= 1
        try:
            told = _told_of(future)
        except (Exception, asyncio.CancelledError):  # The caller must get a result, whatever the failure.
            log.exception("forwarded write failed unexpectedly")
            told = OutcomeUnknown("internal gateway error; the write may or may not have been stored")
        answer.tell(told)

    # ----------------------------------------------------------------------------------------------------------- reads

    async def head(self, path: str) -> Described | NotFound | SoftDeleted:
        """Fetch a stream's metadata from the cluster."""
        try:
            return convert.described_of(path, await self._transport.head(path, self._timeout_s))
        except errors.DurableStreamError as error:
            return convert.undescribed_of(error)

    async def list_streams(self, prefix: str, after: str, limit: int) -> list[Described]:
        """Fetch up to ``limit`` streams whose paths start with ``prefix`` and sort after ``after``."""
        try:
            found = await self._transport.list_streams(prefix, after, limit, self._timeout_s)
        except errors.DurableStreamError as error:
            raise convert.unasked_of(error) from error
        return [convert.described_of(each.path, each) for each in found]

    async def read(
        self, path: str, at: Offset | From, max_bytes: int | None = None, *, fresh: bool = True
    ) -> Page | ReadRejected:
        """Read a page from the cluster, or from the tail cache if the read need not be linearizable."""
        if not fresh and isinstance(at, Offset) and (tail := self.tails.of(path)) is not None:
            if tail.lost is not None:
                raise convert.refused_of(tail.lost)
            page = tail.recent.at(at, max_bytes)
            if page is not None:
                return page
        return await self._upstream((path, at, max_bytes))

    def read_now(self, path: str, at: Offset | From, max_bytes: int | None = None) -> Page | ReadRejected | None:
        """Return None, because a gateway cannot serve a linearizable read without contacting a node."""
        return None

    def watch(self, path: str) -> PathWatch:
        """Return a watch on the stream. Entering it starts the stream's tailer if none is running."""
        return PathWatch(self.tails, path)

    async def _upstream(self, place: _Place) -> Page | ReadRejected:
        """Read from the cluster, coalescing concurrent identical reads into one request.

        A caller never joins a read that is already in flight, because that read could miss a write that was
        acknowledged before the call. The caller joins the next read instead, which starts when the current one ends.
        """
        running = self._running.get(place)
        if running is None:
            shared = self._begin(place)
        elif place in self._following:
            shared = self._following[place]
        else:
            shared = self._following[place] = _watched(self._after(running, place))
        # Avoid ``asyncio.shield``: in Python 3.14 it logs a traceback whenever a read fails after a waiter was
        # cancelled.
        await asyncio.wait({shared})
        return shared.result()

    async def _after(self, running: _Read, place: _Place) -> Page | ReadRejected:
        await asyncio.wait({running})
        del self._following[place]
        return await self._begin(place)

    def _begin(self, place: _Place) -> _Read:
        reading = self._running[place] = _watched(self._ask(place))
        reading.add_done_callback(partial(self._ended, place))
        return reading

    def _ended(self, place: _Place, reading: _Read) -> None:
        if self._running.get(place) is reading:
            del self._running[place]

    async def _ask(self, place: _Place) -> Page | ReadRejected:
        path, at, max_bytes = place
        offset = at.value if isinstance(at, From) else str(at)
        try:
            page = convert.page_of(await self._transport.read(path, offset, max_bytes or 0, self._timeout_s))
        except errors.DurableStreamError as error:
            return convert.unread_of(error)
        self.tails.hear(path, page)
        return page


def _told_of(future: "asyncio.Future[convert.Result]") -> Told:
    """Return the result of a completed write. Exceptions other than SDK errors propagate."""
    error = future.exception()
    if error is None:
        return convert.outcome_of(future.result())
    if not isinstance(error, errors.DurableStreamError):
        raise error
    return convert.told_of(error)


def _watched(read: Coroutine[Any, Any, Page | ReadRejected]) -> _Read:
    task: _Read = asyncio.ensure_future(read)
    # Retrieve the exception, because all waiters may have been cancelled.
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    return task


async def _made(command: Create, making: Awaitable[types.CreateResult]) -> types.CreateResult:
    """Await the result of a create request.

    Raises:
        OutcomeUnknownError: The request had a body, was resent, and found an existing stream, which may lack that body.
    """
    made = await making
    if made.existed and made.resent and command.body:
        raise errors.OutcomeUnknownError(
            "an earlier attempt got no response and the stream now exists; "
            "another client may have created it without this request's body"
        )
    return made
