"""One remote shard as a ``StreamService``.

The client keeps one link to the shard, preferably to its leader (``connector``). When it changes links, reads and live
reads move at once. Calls that are in flight stay on the old link until they have a result. Writes are resolved, and
resent if necessary, through the new link (``write_queue``).

Every read that reaches the shard is linearizable, so a change of members never moves a reader backwards. A read that
need not be linearizable is served from the stream's tail cache if possible (``tailer``).
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from random import Random, SystemRandom
from typing import Any

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.api.incarnation import IncarnationBinder
from durable_streams_cluster.api.interface import (
    Listing,
    ListingChanges,
    OffsetSentinel,
    Page,
    PrefixShard,
    ReadRejected,
    ReadStart,
    StreamInfo,
)
from durable_streams_cluster.api.shards import Method
from durable_streams_cluster.api.watch import PathWatch
from durable_streams_cluster.common.errors import OutcomeUnknown, ShuttingDown, Unavailable, UnknownFormat
from durable_streams_cluster.common.formats import decode_msgpack
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.common.named_limits import Limit
from durable_streams_cluster.resources.page_budget import PageBudget
from durable_streams_cluster.resources.write_shares import WriteShares
from durable_streams_cluster.routing.channel import Dialer
from durable_streams_cluster.routing.client_link import ClientLink, Interrupted, OnFollowEnd
from durable_streams_cluster.routing.connector import Connector
from durable_streams_cluster.routing.endpoint import TICK_S, call_at_next_tick
from durable_streams_cluster.routing.messages import (
    ANY_SHARD,
    Call,
    Head,
    ListStreams,
    Read,
    ReadLastStreamId,
    Request,
    ResolveWrites,
    ShardStatus,
    WaitForChanges,
    encode,
)
from durable_streams_cluster.routing.read_coalescer import ReadCoalescer, ReadKey
from durable_streams_cluster.routing.tailer import TailerPool
from durable_streams_cluster.routing.write_queue import WriteQueue
from durable_streams_cluster.storage.codecs import Session
from durable_streams_cluster.streams.commands import CloseSession, WriteCommand
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.outcomes import NotFound, SoftDeleted
from durable_streams_cluster.telemetry.metrics import Metrics

QUEUE_TIMEOUT_S = 5.0
"""Time for which a call waits for a usable link. Reads and writes wait as long as they would for a leader on a node."""


class ShardClient:
    """The ``ShardService`` of a shard that runs in other processes.

    Attributes:
        tailers: The live reads, one for each watched stream.
        routed_reads: The number of reads, ``head`` requests, listings and bindings that needed the shard.
    """

    def __init__(
        self,
        shard: int,
        members: Callable[[], Sequence[str]],
        dial: Dialer,
        limits: Limits,
        metrics: Metrics,
        *,
        is_only_shard: bool = False,
        cache_bytes: int | None = None,
        traceparent: Callable[[], str] | None = None,
        on_status_change: Callable[[], None] = lambda: None,
        rng: Random | None = None,
    ) -> None:
        """Create the client. It connects on ``start`` or on first use.

        Args:
            shard: The shard's number.
            members: Returns the addresses to dial if the leader is unknown or unreachable.
            dial: The carrier.
            limits: The limits on the writes in flight to this shard, and their timeouts.
            metrics: The metrics of this process.
            is_only_shard: Whether the deployment has no other shard. Error messages then do not mention shards.
            cache_bytes: The budget of the tail caches. The default is the budget of the whole process. The pages that
                requests hold may use as much again.
            traceparent: Returns the W3C ``traceparent`` of the current span, if tracing is enabled.
            on_status_change: Called when ``is_connected``, the leader or the term may have changed.
            rng: The source of session IDs. The default is that of the operating system.
        """
        self._name = "the cluster" if is_only_shard else f"shard {shard}"
        self._is_control_link = shard == ANY_SHARD
        self._on_status_change = on_status_change
        self._reported_status: tuple[bool, str, int] | None = None
        self._writes = WriteQueue(
            name=self._name,
            limits=limits,
            sampler=metrics.commit_sampler,
            binder=IncarnationBinder(self.read_last_stream_id),
            rng=rng or SystemRandom(),
            close_session=self.close_session,
            on_queued=self.start,
        )
        self._request_timeout_s = limits.proposal_timeout_s
        self._writes.traceparent = traceparent
        self._write_shares = WriteShares(limits, metrics.limit_registry, self._writes.submit)
        self.on_write_result = self._writes.on_result
        self.on_link_flushed = self._writes.advance_backlog
        self._connector = Connector(shard, self._name, members, dial, self)
        self._reads = ReadCoalescer(self._read_upstream)
        cache_bytes = limits.shares.tail_cache_bytes if cache_bytes is None else cache_bytes
        self.tailers = TailerPool(self._follow, cache_bytes, metrics.delivery_sampler)
        self._page_budget = PageBudget(cache_bytes // 2, limits.write_timeout_s)  # Two size classes can wait.
        metrics.limit_registry.register(Limit.PAGE_BYTES, self._page_budget.measure)
        metrics.limit_registry.register(Limit.WRITES, self._writes.measure_count)
        metrics.limit_registry.register(Limit.WRITE_BYTES, self._writes.measure_bytes)
        metrics.limit_registry.register(Limit.WRITE_QUEUE, self._writes.measure_backlog)
        self._links: dict[ClientLink, None] = {}
        """The connector's link, and its predecessors that still have writes or calls in flight."""
        self._link: ClientLink | None = None
        """The connector's link while it is usable."""
        self._link_changed = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        self.routed_reads = 0
        self._close_reason = ""

    def start(self) -> None:
        """Connect to the shard, and stay connected until ``aclose``. This method is idempotent."""
        if self._close_reason:
            self._writes.fail_all(self._close_reason)
        elif self._timer is None:
            self._timer = call_at_next_tick(self._tick)
            self._connector.improve()

    async def aclose(self, reason: str = "this process is shutting down") -> None:
        """Close all links, and fail the pending requests with ``reason``."""
        self._close_reason = reason
        if self._timer is not None:
            self._timer.cancel()
        self.tailers.close()
        await self._connector.aclose()
        for link in tuple(self._links):
            link.close(self._close_reason)
        self._writes.fail_all(self._close_reason)
        self._link_changed.set()

    @property
    def is_connected(self) -> bool:
        """Whether a member that knows a leader serves this client."""
        return self._link is not None

    @property
    def status(self) -> ShardStatus | None:
        """The latest status of the member that serves or last served this client."""
        return self._connector.link.status if self._connector.link is not None else None

    @property
    def problem(self) -> str:
        """The reason why the shard is unavailable, if it is."""
        return f"{self._name} is unavailable: {self._connector.last_error}"

    @property
    def inflight_bytes(self) -> int:
        """The size of the pending writes, including their estimated overhead."""
        return self._writes.inflight_bytes

    @property
    def pending_writes(self) -> int:
        """The number of writes that are queued or in flight."""
        return len(self._writes)

    @property
    def routed_writes(self) -> int:
        """The number of writes so far."""
        return self._writes.submitted

    # ---------------------------------------------------------------------------------------------------------- writes

    def last_stream_id(self, path: str) -> int:
        """Return the highest stream ID that the shard has reported."""
        return status.last_stream_id if (status := self.status) is not None else 0

    async def read_last_stream_id(self, path: str) -> int:
        """Return the highest stream ID of the shard of ``path``, with a linearizable read."""
        stream_id: int = await self._query(lambda new: ReadLastStreamId(new, path), _now_s())
        return stream_id

    def submit(self, command: WriteCommand) -> WriteFuture:
        """Send a write to the shard. A heartbeat shares neither a queue nor a limit with other writes."""
        return self._write_shares.submit(command)

    async def close_session(self, command: CloseSession) -> Session | None:
        """Close the session of this client, or of a gateway that writes through it."""
        session: Session | None = await self._request(lambda new: ResolveWrites(new, command), _now_s())
        return session

    # ----------------------------------------------------------------------------------------------------------- reads

    async def head(self, path: str) -> StreamInfo | NotFound | SoftDeleted:
        """Return a stream's metadata without renewing its TTL."""
        info: StreamInfo | NotFound | SoftDeleted = await self._query(lambda new: Head(new, path), _now_s())
        return info

    async def list_streams(
        self, prefix: str, after: str, limit: int, forks_of: str = "", *, descending: bool = False
    ) -> Listing:
        """Return up to ``limit`` streams whose paths start with ``prefix`` and follow ``after`` in the listing."""
        listing: Listing = await self._query(
            lambda new: ListStreams(new, prefix, after, limit, forks_of, descending), _now_s()
        )
        return listing

    def prefix_shards(self, prefix: str) -> Sequence[PrefixShard]:
        """Return this shard."""
        return [PrefixShard(partial(self.list_streams, prefix), partial(self._wait_for_changes, prefix))]

    async def _wait_for_changes(self, prefix: str, after: int | None) -> ListingChanges:
        changes: ListingChanges = await self._query(lambda new: WaitForChanges(new, prefix, after), _now_s())
        return changes

    async def read(
        self,
        path: str,
        at: ReadStart,
        max_bytes: int | None = None,
        *,
        limit: int | None = None,
        linearizable: bool = True,
    ) -> Page | ReadRejected:
        """Read a page from the shard, or from the tail cache if the read need not be linearizable."""
        if not linearizable and isinstance(at, Offset) and (tailer := self.tailers.get(path)) is not None:
            if tailer.error is not None:
                raise Unavailable(str(tailer.error))
            page = tailer.cache.get(at, max_bytes)
            # The cache does not count messages, so only its empty page is known to be within a limit.
            if page is not None and (limit is None or not page.records):
                return page
        return await self._page_budget.fetch(partial(self._reads.read, (path, at, max_bytes, limit)))

    def read_nowait(
        self, path: str, at: Offset | OffsetSentinel, max_bytes: int | None = None
    ) -> Page | ReadRejected | None:
        """Return None, because a linearizable read needs a round trip."""
        return None

    def watch(self, path: str) -> PathWatch:
        """Return a watch on the stream. Entering it starts the stream's tailer if none is running."""
        return PathWatch(self.tailers, path)

    async def _read_upstream(self, key: ReadKey, arrived_s: float) -> Page | ReadRejected:
        result: Page | ReadRejected = await self._query(lambda new: Read.create(new, *key), arrived_s)
        if isinstance(result, Page):
            self.tailers.observe(key[0], result)
        return result

    async def _query(self, build: Callable[[int], Request], arrived_s: float) -> Any:
        """Count a request that has no effect, and return its result."""
        self.routed_reads += 1
        return await self._request(build, arrived_s)

    async def _request(self, build: Callable[[int], Request], arrived_s: float) -> Any:
        """Return the result of an idempotent request, repeating it whenever the link changes."""
        while True:
            link = await self._wait_for_link(arrived_s + self._request_timeout_s)
            with suppress(Interrupted):
                return await link.request(build)

    def _follow(
        self, path: str, at: Offset | None, on_page: Callable[[Page], None], on_end: OnFollowEnd
    ) -> Callable[[], None]:
        self.start()
        if self._link is None:
            raise Interrupted(self.problem)
        return self._link.follow(path, at, on_page, on_end)

    # ----------------------------------------------------------------------------------------------------------- calls

    async def call[RequestT, ResponseT](
        self, method: Method[RequestT, ResponseT], request: RequestT, *, timeout_s: float
    ) -> ResponseT:
        """Send a call once, and return its response. See ``ShardCalls.call`` for the errors."""
        now_s = _now_s()
        body = encode(request)
        link = await self._wait_for_link(now_s + min(timeout_s, QUEUE_TIMEOUT_S))
        try:
            async with asyncio.timeout_at(now_s + timeout_s):
                response: bytes = await link.request(lambda new: Call(new, method.name, body, False))
        except TimeoutError:
            raise OutcomeUnknown(f"{self._name} did not answer {method.name} within {timeout_s:g} s") from None
        try:
            return decode_msgpack(response, method.response_type, f"the response to {method.name}")
        except UnknownFormat as error:
            raise OutcomeUnknown(f"{error}; the call may or may not have taken effect") from error

    async def stream[RequestT, ResponseT](
        self, method: Method[RequestT, ResponseT], request: RequestT
    ) -> AsyncGenerator[ResponseT]:
        """Yield the responses to a streaming call. See ``ShardCalls.stream`` for the errors."""
        link = await self._wait_for_link(_now_s() + QUEUE_TIMEOUT_S)
        async with aclosing(link.stream(method.name, encode(request))) as responses:
            async for response in responses:
                yield decode_msgpack(response, method.response_type, f"the response to {method.name}")

    # ----------------------------------------------------------------------------------------------------------- links

    def on_link_changed(self, link: ClientLink) -> None:
        """Direct new requests to the best link, and end those that ``link`` can no longer serve."""
        best = self._connector.link
        if link is best and link.close_reason is None:
            self._links[link] = None
        elif link not in self._links:
            return
        previous = self._link
        self._link = best if best is not None and best.is_usable else None
        self._writes.set_link(self._link if self._link is not None and not self._link.is_suspect else None)
        if link.have_writes_ended:
            self._writes.resend_writes_of(link)
        if link.close_reason is not None:
            del self._links[link]
        if self._link is not previous:
            self._link_changed.set()
            if previous is not None:
                # A gateway must receive broadcasts on the link that it publishes on, or it would receive its own.
                reason = previous.close_reason or "the member cannot serve it"
                previous.interrupt(reason, streaming_calls=self._is_control_link)
            if self._link is not None:
                self.tailers.resume()
        self._report_status_change()
        self._connector.improve()

    def _report_status_change(self) -> None:
        if (status := self.status) is None:
            return
        summary = self.is_connected, status.leader, status.term
        if summary != self._reported_status:
            self._reported_status = summary
            self._on_status_change()

    async def _wait_for_link(self, deadline_s: float) -> ClientLink:
        self.start()
        while self._link is None:
            if self._close_reason:
                raise ShuttingDown(self._close_reason)
            self._link_changed.clear()
            try:
                async with asyncio.timeout_at(deadline_s):
                    await self._link_changed.wait()
            except TimeoutError:
                raise Unavailable(self.problem) from None
        return self._link

    def _tick(self) -> None:
        self._timer = call_at_next_tick(self._tick)
        self._connector.improve()
        # Fail a write at the last tick before its deadline, so that it never waits longer than promised.
        self._writes.expire(_now_s() + TICK_S, self.problem)
        for link in tuple(self._links):
            if link is self._link:
                continue
            # A streaming call cannot be resumed, so it stays with its member for as long as that member works.
            if not link.is_usable or link.is_suspect:
                link.interrupt("the member cannot serve it", streaming_calls=True)
            is_needed = link is self._connector.link and not link.is_draining
            if not (is_needed or link.has_requests or self._writes.has_writes_on(link)):
                link.close("the client has moved to another member")


def _now_s() -> float:
    return asyncio.get_running_loop().time()
