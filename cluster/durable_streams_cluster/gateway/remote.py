"""The stream service of a standalone gateway, which sends each operation to a node through the client SDK.

Writes are batched on one gRPC call and keep their order. Non-linearizable reads are served from the stream's tail cache
if possible (see ``tailer``). For example, a live reader makes such a read after it is notified of new data. Concurrent
identical reads share one upstream request.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from functools import partial
from typing import Any, TypeVar

from durable_streams_client import errors
from durable_streams_client.transport.grpc.transport import GrpcTransport
from durable_streams_cluster.api.future import WriteFuture, WriteResult
from durable_streams_cluster.api.interface import Listing, OffsetSentinel, Page, ReadRejected, ReadStart, StreamInfo
from durable_streams_cluster.api.watch import PathWatch
from durable_streams_cluster.common.errors import OutcomeUnknown, Overloaded
from durable_streams_cluster.common.limits import Limits, transfer_time_s
from durable_streams_cluster.gateway import convert
from durable_streams_cluster.gateway.tailer import TailerPool
from durable_streams_cluster.streams.commands import Append, Create, Delete, RenewLease, ReplaceMetadata
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import NotFound, SoftDeleted
from durable_streams_cluster.telemetry.metrics import Metric, Metrics, counter, gauge, write_path_gauges

log = logging.getLogger(__name__)

WRITE_OVERHEAD_BYTES = 1024
"""Estimated memory overhead of a write, in addition to its body."""
TIMEOUT_MARGIN_S = 3.0
"""Time that the gateway waits beyond a node's proposal timeout.

The margin lets the node's own error arrive, which can state that nothing was stored. If the node is lagging or
partitioned, it also leaves time to retry a read on another node.
"""
HEARTBEAT_TIMEOUT_S = 1.5
"""Time after which a heartbeat fails, so that the writer's next one goes to another node before its lease expires."""
TAIL_CACHE_BUDGET_DIVISOR = 8
"""The tail caches together may use 1/N of the memory budget, where N is this number."""

T = TypeVar("T")
_ReadKey = tuple[str, ReadStart, int | None, int | None]
"""The path, start position, page size and limit of a read."""
_ReadTask = asyncio.Task[Page | ReadRejected]


class RemoteStreamService:
    """A ``StreamService`` implementation that forwards operations to the cluster."""

    def __init__(self, transport: GrpcTransport, limits: Limits, metrics: Metrics) -> None:
        self._transport = transport
        self._limits = limits
        self._timeout_s = limits.proposal_timeout_s + TIMEOUT_MARGIN_S
        self._commit_sampler = metrics.commit_sampler
        cache_bytes = limits.memory_budget // TAIL_CACHE_BUDGET_DIVISOR
        self.tailers = TailerPool(transport.follower, cache_bytes, metrics.delivery_sampler)
        self.inflight_bytes = 0
        """Bytes of the writes in flight, including their estimated overhead."""
        self.pending_writes = 0
        """Number of writes in flight."""
        self._inflight_reads: dict[_ReadKey, _ReadTask] = {}
        """The latest in-flight upstream read for each key."""
        self._queued_reads: dict[_ReadKey, _ReadTask] = {}
        """The read that starts when the in-flight one ends. All callers that arrive until then share it."""

    def collect_metrics(self) -> Iterator[Metric]:
        """Yield the gateway's write path and upstream metrics."""
        yield from write_path_gauges(
            inflight_bytes=self.inflight_bytes,
            proposals_pending=self.pending_writes,
            clock_untrusted=False,
            follower_disk_full=False,
        )
        yield gauge(
            "upstream_follows", "Streams followed upstream, each shared by all local readers.", len(self.tailers)
        )
        yield counter(
            "upstream_follow_errors", "Upstream follows that failed and were resumed.", self.tailers.follow_errors
        )

    async def aclose(self) -> None:
        """Stop all tailers. The caller remains responsible for closing the transport."""
        await self.tailers.aclose()

    # ---------------------------------------------------------------------------------------------------------- writes

    def last_stream_id(self, path: str) -> int:
        """Return the highest stream ID that a node has reported to this gateway."""
        return self._transport.last_stream_id(path)

    def create(self, command: Create) -> WriteFuture:
        """Submit a create command to the cluster."""
        size = len(command.body) + len(command.user_metadata or "")
        size += len(command.lease.final_message) if command.lease is not None else 0
        return self._submit(self._transport.create, convert.to_create_request(command), size)

    def append(self, command: Append) -> WriteFuture:
        """Submit an append command to the cluster."""
        return self._submit(self._transport.begin_append, convert.to_append_request(command), len(command.body))

    def delete(self, command: Delete) -> WriteFuture:
        """Submit a delete command to the cluster."""
        return self._submit(self._transport.delete, command.path, 0)

    def replace_metadata(self, command: ReplaceMetadata) -> WriteFuture:
        """Submit a metadata replacement to the cluster."""
        request = convert.to_replace_metadata_request(command)
        return self._submit(self._transport.replace_metadata, request, len(command.user_metadata))

    def renew_lease(self, command: RenewLease) -> WriteFuture:
        """Submit a lease renewal to the cluster. Heartbeats do not share a queue or a limit with other writes."""
        request = convert.to_renew_lease_request(command)
        if not command.is_heartbeat:
            return self._submit(self._transport.renew_lease, request, len(command.final_message or b""))
        if self.pending_writes >= 2 * self._limits.max_pending_proposals:
            raise Overloaded("too many heartbeats are in flight from this gateway to the cluster")
        return self._send(self._transport.renew_lease, request, WRITE_OVERHEAD_BYTES, HEARTBEAT_TIMEOUT_S)

    def _submit(
        self, send: Callable[[T, float], Awaitable[convert.Result]], request: T, body_bytes: int
    ) -> WriteFuture:
        size = body_bytes + WRITE_OVERHEAD_BYTES
        fits = self.inflight_bytes + size <= self._limits.max_inflight_bytes or not self.pending_writes
        if not fits or self.pending_writes >= self._limits.max_pending_proposals:
            raise Overloaded("too many writes are in flight from this gateway to the cluster; nothing was stored")
        # gRPC reports no progress within a message, so allow for this body and those that are queued before it.
        queued_bytes = self.inflight_bytes - self.pending_writes * WRITE_OVERHEAD_BYTES + body_bytes
        timeout_s = self._timeout_s + min(transfer_time_s(queued_bytes), self._limits.max_proposal_wait_s)
        return self._send(send, request, size, timeout_s)

    def _send(
        self, send: Callable[[T, float], Awaitable[convert.Result]], request: T, size: int, timeout_s: float
    ) -> WriteFuture:
        write_future = WriteFuture()
        try:
            future = asyncio.ensure_future(send(request, timeout_s))
        except errors.DurableStreamError as error:
            write_future.set_result(convert.to_write_failure(error))
        else:
            self.inflight_bytes += size
            self.pending_writes += 1
            future.add_done_callback(partial(self._on_write_done, write_future, size))
            if self._commit_sampler.skip:
                self._commit_sampler.skip -= 1
            else:
                write_future.add_done_callback(self._commit_sampler.start())
        return write_future

    def _on_write_done(self, write_future: WriteFuture, size: int, future: "asyncio.Future[convert.Result]") -> None:
        self.inflight_bytes -= size
        self.pending_writes -= 1
        try:
            result = _get_write_result(future)
        except (Exception, asyncio.CancelledError):  # The caller must get a result, whatever the failure.
            log.exception("forwarded write failed unexpectedly")
            result = OutcomeUnknown("internal gateway error; the write may or may not have been stored")
        write_future.set_result(result)

    # ----------------------------------------------------------------------------------------------------------- reads

    async def head(self, path: str) -> StreamInfo | NotFound | SoftDeleted:
        """Fetch a stream's metadata from the cluster."""
        try:
            return convert.to_stream_info(path, await self._transport.head(path, self._timeout_s))
        except errors.DurableStreamError as error:
            return convert.to_head_rejection(error)

    async def list_streams(self, prefix: str, after: str, limit: int) -> Listing:
        """Fetch up to ``limit`` streams whose paths start with ``prefix`` and sort after ``after``."""
        try:
            listed = await self._transport.list_streams(prefix, after, limit, self._timeout_s)
        except errors.DurableStreamError as error:
            raise convert.to_exception(error) from error
        return convert.to_listing(listed)

    async def read(
        self,
        path: str,
        at: ReadStart,
        max_bytes: int | None = None,
        *,
        limit: int | None = None,
        linearizable: bool = True,
    ) -> Page | ReadRejected:
        """Read a page from the cluster, or from the tail cache if the read need not be linearizable."""
        if not linearizable and isinstance(at, Offset) and (tailer := self.tailers.get(path)) is not None:
            if tailer.error is not None:
                raise convert.to_cluster_error(tailer.error)
            page = tailer.cache.get(at, max_bytes)
            # The cache does not count messages, so only its empty page is known to be within a limit.
            if page is not None and (limit is None or not page.records):
                return page
        return await self._read_coalesced((path, at, max_bytes, limit))

    def read_nowait(
        self, path: str, at: Offset | OffsetSentinel, max_bytes: int | None = None
    ) -> Page | ReadRejected | None:
        """Return None, because a gateway cannot serve a linearizable read without contacting a node."""
        return None

    def watch(self, path: str) -> PathWatch:
        """Return a watch on the stream. Entering it starts the stream's tailer if none is running."""
        return PathWatch(self.tailers, path)

    async def _read_coalesced(self, key: _ReadKey) -> Page | ReadRejected:
        """Read from the cluster, coalescing concurrent identical reads into one request.

        A caller never joins a read that is already in flight, because that read could miss a write that was
        acknowledged before the call. The caller joins the next read instead, which starts when the current one ends.
        """
        inflight = self._inflight_reads.get(key)
        if inflight is None:
            shared = self._start_read(key)
        elif key in self._queued_reads:
            shared = self._queued_reads[key]
        else:
            shared = self._queued_reads[key] = _create_read_task(self._read_after(inflight, key))
        # Avoid ``asyncio.shield``: in Python 3.14 it logs a traceback whenever a read fails after a waiter was
        # cancelled.
        await asyncio.wait({shared})
        return shared.result()

    async def _read_after(self, inflight: _ReadTask, key: _ReadKey) -> Page | ReadRejected:
        await asyncio.wait({inflight})
        del self._queued_reads[key]
        return await self._start_read(key)

    def _start_read(self, key: _ReadKey) -> _ReadTask:
        task = self._inflight_reads[key] = _create_read_task(self._read_upstream(key))
        task.add_done_callback(partial(self._on_read_done, key))
        return task

    def _on_read_done(self, key: _ReadKey, task: _ReadTask) -> None:
        if self._inflight_reads.get(key) is task:
            del self._inflight_reads[key]

    async def _read_upstream(self, key: _ReadKey) -> Page | ReadRejected:
        path, at, max_bytes, limit = key
        offset, bounds = convert.to_read_request(at, limit)
        try:
            page = convert.to_page(await self._transport.read(path, offset, max_bytes or 0, self._timeout_s, bounds))
        except errors.DurableStreamError as error:
            return convert.to_read_rejection(error)
        self.tailers.observe(path, page)
        return page


def _get_write_result(future: "asyncio.Future[convert.Result]") -> WriteResult:
    """Return the result of a completed write. Exceptions other than SDK errors propagate."""
    error = future.exception()
    if error is None:
        return convert.to_outcome(future.result())
    if not isinstance(error, errors.DurableStreamError):
        raise error
    return convert.to_write_failure(error)


def _create_read_task(read: Coroutine[Any, Any, Page | ReadRejected]) -> _ReadTask:
    task: _ReadTask = asyncio.ensure_future(read)
    # Retrieve the exception, because all waiters may have been cancelled.
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    return task
