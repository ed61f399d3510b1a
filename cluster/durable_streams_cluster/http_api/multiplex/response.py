"""The reads and prefixes of a multiplexed response: their limits, their errors, and the end of the response."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any

import msgspec

from durable_streams_cluster.api import prefix_watch
from durable_streams_cluster.api.interface import ListedStream, StreamInfo, StreamService
from durable_streams_cluster.api.prefix_watch import (
    Interrupted,
    Listed,
    PrefixEvent,
    StreamChanged,
    StreamCreated,
    StreamDeleted,
)
from durable_streams_cluster.api.validation import TOO_LARGE, BadRequest
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.auth.revocation import AccessRevoked
from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.common.errors import ClusterError, Forbidden, Overloaded, ShuttingDown
from durable_streams_cluster.common.fairness import FairCapacity, current_principal
from durable_streams_cluster.common.limits import MAX_ANONYMOUS_READS, MAX_READS_PER_NODE, Limits
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry, Usage
from durable_streams_cluster.common.single_flight import retrieve_exception
from durable_streams_cluster.common.work_queue import WorkQueue
from durable_streams_cluster.http_api import responses, sse
from durable_streams_cluster.http_api.auth import HttpAuthenticator
from durable_streams_cluster.http_api.bodies import BodyReservation
from durable_streams_cluster.http_api.extensions import Request
from durable_streams_cluster.http_api.live import SSE_HEADERS
from durable_streams_cluster.http_api.multiplex.outbox import Outbox
from durable_streams_cluster.http_api.multiplex.request import Include, MultiplexRequest, PrefixEntry, StreamEntry
from durable_streams_cluster.http_api.multiplex.stream_read import AuthorizeRead, ServeRead, StreamRead
from durable_streams_cluster.http_api.push import PUSH_KEY
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.resources.backpressure import ResponseBudget

MAX_OPEN_READS = 1000
"""Maximum number of streams that one response reads at a time. Further ones wait until a read ends."""
STARTS_PER_ITERATION = 16
"""Number of reads that all responses together start in one iteration of the event loop."""
ENTRIES_PER_TURN = 32
"""Number of streams that a request authorizes, rejects or adds before it waits for its next turn."""
PRESSURE_RETRY_INTERVAL_S = 1.0
"""The interval at which a response repeats one of the reads that the response budget has refused."""
RESTART_DELAY_S = 0.1
"""The pause before a read that has ended without an error starts again."""
STREAMS_PER_CHARGE = 100
PREFIXES_PER_CHARGE = 10
"""The numbers of entries that count as one more request for the rate limit.

A client sends all its streams again whenever it adds one. A charge for each stream would starve some of them.
"""
RETRY_STATUSES = (429, 503)

KEEP_ALIVE_INTERVAL_S = 5.0
"""The interval between comments, from whose absence a client detects a dead network."""


class MultiplexedReads:
    """Serves the multiplexed reads of one application, and holds the limits that they share."""

    def __init__(
        self,
        *,
        streams: StreamService,
        serve_read: ServeRead,
        authorize_read: AuthorizeRead,
        auth: HttpAuthenticator,
        budget: ResponseBudget,
        limits: Limits,
        registry: LimitRegistry,
        clock: Clock,
    ) -> None:
        self.streams = streams
        self.serve_read = serve_read
        self._authorize_read = authorize_read
        self.auth = auth
        self.starts = WorkQueue(STARTS_PER_ITERATION)
        self._turns = WorkQueue()
        self.known_streams = prefix_watch.KnownStreamsLimit(limits, registry)
        self.registry = registry
        self.budget = budget
        self._limits = limits
        self.clock = clock
        self._reads = FairCapacity(Limit.MULTIPLEXED_READS, MAX_READS_PER_NODE, registry)
        self._anonymous_reads = FairCapacity(Limit.UNAUTHENTICATED_READS, MAX_ANONYMOUS_READS, registry)
        self._responses: set[_Response] = set()
        self._is_draining = False
        registry.register(Limit.READS_PER_REQUEST, self._measure_open_reads)

    def _measure_open_reads(self) -> Usage:
        return Usage(max((response.open_read_count for response in self._responses), default=0), MAX_OPEN_READS)

    def drain(self) -> None:
        """End all responses and reject new requests, so that their clients resume on another node."""
        self._is_draining = True
        for response in self._responses:
            response.end()

    async def serve(
        self, request: MultiplexRequest, http_request: Request, principal: Principal, body: BodyReservation
    ) -> None:
        """Stream the response. Raises BadRequest, Overloaded or ShuttingDown before it has started.

        Only authorized entries count against the limits on reads. The others remain part of the request's ``body``,
        which is released as soon as their errors have been reported.
        """
        if extra_requests := len(request.streams) // STREAMS_PER_CHARGE + len(request.prefixes) // PREFIXES_PER_CHARGE:
            self.auth.charge(principal, requests=extra_requests)
        denied = await self._remove_denied_streams(request, http_request, principal)
        if self._is_draining:
            raise ShuttingDown("this node is shutting down; resume on another node")
        reads = self._anonymous_reads if principal.is_anonymous and self.auth.is_enabled else self._reads
        outbox = Outbox(http_request.send, http_request.scope.get(PUSH_KEY), self.budget)
        response = _Response(self, http_request, principal, outbox, reads)
        lifetime_s = min(self._limits.sse_lifetime_s, principal.remaining_ms(self.clock.wall_ms()) / 1000)
        request_bytes = prefix_watch.estimate_known_bytes(stream.url for stream in request.streams)
        if self.auth.is_enabled and request_bytes > self.known_streams.max_request:
            rule = "need more memory than one principal may use; name fewer streams, or raise memory-budget"
            raise BadRequest("streams", rule, TOO_LARGE)
        prefix_count = sum(principal.scopes.allows_listing(entry.prefix) for entry in request.prefixes)
        with reads.hold(prefix_count), self.known_streams.hold(request_bytes):
            self._responses.add(response)
            try:
                await response.run(request, denied, body, lifetime_s)
            finally:
                self._responses.remove(response)

    async def _remove_denied_streams(
        self, request: MultiplexRequest, http_request: Request, principal: Principal
    ) -> list[StreamEntry]:
        """Remove the streams that the principal may not read from the request, and return them."""
        if not self.auth.is_enabled:
            return []
        allowed = []
        denied = []
        for number, entry in enumerate(request.streams, 1):
            if self.authorize(entry, http_request, principal) is None:
                allowed.append(entry)
            else:
                denied.append(entry)
            if number % ENTRIES_PER_TURN == 0:
                await self.wait_for_turn()
        request.streams = allowed
        return denied

    async def wait_for_turn(self) -> None:
        """Wait until a request may process its next batch of streams.

        One request proceeds in each iteration of the event loop. Otherwise, a client could make every iteration long by
        sending many requests, and each step of another client's write would wait for one.
        """
        async with self._turns.permit(0):
            await asyncio.sleep(0)

    def authorize(self, entry: StreamEntry, outer: Request, principal: Principal) -> Response | None:
        """Return the error of a stream that the principal may not read, or else None."""
        path, query = entry.resolve(entry.offset)
        request = Request("GET", path, query, {}, outer.origin, outer.scope, outer.receive, outer.send)
        return self._authorize_read(request, principal)


class _Response:
    """The tasks of one response: one for each prefix, and one for each stream that is being read."""

    def __init__(
        self, shared: MultiplexedReads, http_request: Request, principal: Principal, outbox: Outbox, reads: FairCapacity
    ) -> None:
        self._shared = shared
        self._http_request = http_request
        self._principal = principal
        self._principal_name = current_principal.get()
        self._outbox = outbox
        self._capacity = reads
        self._group = asyncio.TaskGroup()
        self._sources: set[asyncio.Task[None]] = set()
        """The tasks that can add further reads."""
        self._open_reads: dict[str, tuple[StreamRead, asyncio.Task[bool]]] = {}
        self._waiting_reads: dict[str, StreamRead] = {}
        """The reads that a limit keeps from starting, in order. Like ``_open_reads``, they are keyed by label."""
        self._may_retry_prefixes = asyncio.Event()
        """Wakes the prefixes that the principal's limit on live reads has refused."""
        self._pressure_queue = asyncio.Lock()
        """Queues the reads that the response budget has refused. Each attempt loads a large page."""
        self._has_ended = False

    async def run(
        self, request: MultiplexRequest, denied: list[StreamEntry], body: BodyReservation, lifetime_s: float
    ) -> None:
        """Send the response until it ends or the client disconnects."""
        deadline = asyncio.get_running_loop().call_later(lifetime_s, self.end)
        async with self._group:
            monitors = [self._group.create_task(job) for job in (self._watch_client(), self._tick())]
            try:
                await self._http_request.send({"type": "http.response.start", "status": 200, "headers": [*SSE_HEADERS]})
                self._outbox.add(sse.KEEP_ALIVE)  # The server sends the head with the first part of the body.
                if not self._has_ended:
                    self._add_source(self._report_denied(denied, body))
                    self._add_source(self._add_streams(request.streams))
                    for prefix in request.prefixes:
                        self._add_source(self._follow_prefix(prefix))
                await self._outbox.run()
            finally:
                deadline.cancel()
                self.end()
                for monitor in monitors:
                    monitor.cancel()

    def end(self) -> None:
        """Stop all reads, and end the response after the buffered events."""
        self._has_ended = True
        self._outbox.close()
        self._waiting_reads.clear()
        for task in (*self._sources, *(task for _, task in self._open_reads.values())):
            task.cancel()

    async def _watch_client(self) -> None:
        while (await self._http_request.receive())["type"] != "http.disconnect":
            pass
        self._outbox.on_disconnect()
        self.end()

    async def _tick(self) -> None:
        while True:
            await asyncio.sleep(KEEP_ALIVE_INTERVAL_S)
            self._outbox.add(sse.KEEP_ALIVE)
            self._start_waiting_reads(MAX_OPEN_READS)  # Other responses may have freed capacity.
            if self._principal.count_free_live_reads() != 0:
                self._may_retry_prefixes.set()
                self._may_retry_prefixes.clear()

    def _add_source(self, job: Coroutine[Any, Any, None]) -> None:
        task = self._group.create_task(job)
        self._sources.add(task)
        task.add_done_callback(retrieve_exception)
        task.add_done_callback(self._sources.remove)
        task.add_done_callback(lambda _: self._end_if_complete())

    def _end_if_complete(self) -> None:
        if not (self._sources or self._open_reads or self._waiting_reads):
            self.end()

    async def _report(self, label: str, error: Response) -> None:
        """Send an error event, or end the response if its credentials have expired or were revoked."""
        if error.status == 401 and not self._principal.is_anonymous:
            self.end()  # The client's next request gets the status.
            return
        if error.limit is not None:
            self._shared.registry.rejections[error.limit] += 1
        fields = {"status": error.status, **_error_fields(error), "retrying": error.status in RETRY_STATUSES}
        await self._outbox.put("error", label, fields)

    async def _retry(self, label: str, attempt: Callable[[], Awaitable[Response | None]]) -> Response | None:
        """Repeat an attempt while it has transient errors, and return its last result. Report each new error.

        The principal's limit on live reads can stay full indefinitely, so its error is returned instead of retried.
        """
        reported: tuple[int, Limit | None] | None = None
        while (error := await attempt()) is not None and error.status in RETRY_STATUSES:
            if (error.status, error.limit) != reported:
                reported = error.status, error.limit
                await self._report(label, error)
            if error.limit is Limit.LIVE_READS:
                break
            await asyncio.sleep(int(dict(error.headers).get(b"retry-after", 1)))
            if error.limit is Limit.RESPONSE_BYTES:
                async with self._pressure_queue:
                    if self._shared.budget.is_under_pressure:
                        await asyncio.sleep(PRESSURE_RETRY_INTERVAL_S)
        return error

    # --- Streams.

    @property
    def open_read_count(self) -> int:
        """The number of streams that are being read."""
        return len(self._open_reads)

    async def _report_denied(self, entries: list[StreamEntry], body: BodyReservation) -> None:
        """Report and discard the entries. Their errors are built again, because storing them takes more memory."""
        for number, entry in enumerate(entries, 1):
            error = self._shared.authorize(entry, self._http_request, self._principal)
            assert error is not None, "the scopes of a principal never change"
            await self._report(entry.id, error)
            if number % ENTRIES_PER_TURN == 0:
                await self._shared.wait_for_turn()
        entries.clear()
        body.release()

    async def _add_streams(self, entries: list[StreamEntry]) -> None:
        for number, entry in enumerate(entries, 1):
            await self._add_read(StreamRead(entry, self._outbox))
            if number % ENTRIES_PER_TURN == 0:
                await self._shared.wait_for_turn()

    async def _add_read(self, read: StreamRead) -> None:
        try:
            self._start_read(read)
        except Overloaded as error:
            self._waiting_reads[read.label] = read
            await self._report(read.label, responses.from_error(error))

    def _start_read(self, read: StreamRead) -> None:
        if len(self._open_reads) >= MAX_OPEN_READS:
            raise Overloaded(
                Limit.READS_PER_REQUEST, f"too many open streams in one request: the limit is {MAX_OPEN_READS}"
            )
        self._capacity.reserve(self._principal_name)
        task = self._group.create_task(self._read(read))
        self._open_reads[read.label] = read, task
        task.add_done_callback(partial(self._on_read_ended, read))
        task.add_done_callback(retrieve_exception)  # The task group still reports a failure.

    def _start_waiting_reads(self, max_count: int) -> None:
        free_count = self._principal.count_free_live_reads()
        if free_count is not None:
            max_count = min(max_count, free_count)
        with suppress(Overloaded):
            for read in list(islice(self._waiting_reads.values(), max_count)):
                self._start_read(read)
                del self._waiting_reads[read.label]

    def _stop_read(self, label: str) -> None:
        self._waiting_reads.pop(label, None)
        if label in self._open_reads:
            read, task = self._open_reads.pop(label)
            read.has_ended = True  # Its cursor can still push a page until the task has run.
            task.cancel()

    def _on_read_ended(self, read: StreamRead, task: asyncio.Task[bool]) -> None:
        self._capacity.release(self._principal_name)
        if not task.cancelled() and task.exception() is not None:
            return  # The task group is failing the response.
        if self._open_reads.get(read.label) == (read, task):  # The label may belong to a recreated stream.
            del self._open_reads[read.label]
            if not self._has_ended and not task.cancelled() and task.result():
                self._waiting_reads[read.label] = read
                return
        self._start_waiting_reads(1)
        self._end_if_complete()

    async def _read(self, read: StreamRead) -> bool:
        """Run a read. Return whether it must wait for the principal's limit on live reads, and then start again."""

        async def attempt() -> Response | None:
            async with self._shared.starts.permit(0):
                await asyncio.sleep(0)
            return await read.attempt(self._http_request, self._shared.serve_read)

        # An SSE read ends without giving a reason. If the cause lasts, the next attempt has it as its error.
        while (error := await self._retry(read.label, attempt)) is None:
            if read.has_ended:
                return False
            await asyncio.sleep(RESTART_DELAY_S)
        if error.limit is Limit.LIVE_READS:
            return True
        is_under_prefix = " " in read.label
        is_reported_by_prefix = is_under_prefix and _error_fields(error)["code"] in ("not_found", "deleted")
        if not is_reported_by_prefix:
            await self._report(read.label, error)
        return False

    # --- Prefixes.

    async def _follow_prefix(self, entry: PrefixEntry) -> None:
        if entry.offset == "now":
            entry.offset = f"now:{self._shared.clock.wall_ms()}"
            await self._outbox.put("started", entry.id, {"offset": entry.offset})
        watch = partial(self._watch_prefix, entry)
        while (error := await self._retry(entry.id, watch)) is not None and error.limit is Limit.LIVE_READS:
            await self._may_retry_prefixes.wait()
        for label in [*self._open_reads, *self._waiting_reads]:
            if label.startswith(f"{entry.id} "):
                self._stop_read(label)
        if error is None:
            self.end()
        else:
            await self._report(entry.id, error)

    async def _watch_prefix(self, entry: PrefixEntry) -> Response | None:
        """Follow a prefix until it fails. Return the error, or None if the client must send a new request."""
        shared = self._shared
        principal = self._principal

        def authorize(current: Principal) -> None:
            current.check_list(entry.prefix)

        try:
            authorize(principal)
            with principal.live_read():
                await shared.auth.cancel_on_revocation(principal, authorize, self._run_watch(entry))
        except ShuttingDown:
            return None
        except AccessRevoked as error:
            return responses.from_error(error.denial) if isinstance(error.denial, Forbidden) else None
        except (BadRequest, ClusterError) as error:
            return responses.from_error(error)
        raise AssertionError("a prefix watch has returned")

    async def _run_watch(self, entry: PrefixEntry) -> None:
        known: dict[str, str] | None = None if entry.include is Include.CHANGES else {}
        watch = prefix_watch.PrefixWatch(self._shared.streams, entry.prefix, known, self._shared.known_streams)
        await watch.run(partial(self._on_prefix_event, entry))

    async def _on_prefix_event(self, entry: PrefixEntry, event: PrefixEvent) -> None:
        match event:
            case StreamCreated(info):
                await self._add_discovered_stream(entry, info)
            case StreamChanged(info):
                state: dict[str, object] = {"closed": info.closed, "leaseExpired": info.lease_expired}
                if info.job_marker is not None:
                    state["jobMarker"] = msgspec.Raw(info.job_marker)
                await self._outbox.put("changed", entry.label(info.path), _stream_fields(info) | state)
            case StreamDeleted(path):
                self._stop_read(entry.label(path))
                await self._outbox.put("deleted", entry.label(path), {})
            case Listed():
                entry.offset = "-1"
                entry.last_reported_at = 0
                await self._outbox.put("listed", entry.id, {})
            case Interrupted(error):
                await self._report(entry.id, responses.from_error(error))

    async def _add_discovered_stream(self, entry: PrefixEntry, info: StreamInfo) -> None:
        """Report a stream, and read it unless the client probably knows it from an earlier response.

        The clocks only save work. The client ignores the data of a stream that it knows, and names a skipped stream
        that it does not know in its next request.
        """
        offset = "-1"
        is_skipped = False
        if isinstance(info, ListedStream):
            started_ms = int(entry.offset.partition(":")[2] or 0)
            if info.created_at_ms < started_ms:
                offset = str(info.next_offset)
            is_skipped = info.created_at_ms <= entry.last_reported_at
        fields = {
            **_stream_fields(info),
            "offset": offset,
            "reportedAt": self._shared.clock.wall_ms(),
            "skipped": is_skipped,
        }
        await self._outbox.put("created", entry.label(info.path), fields)
        if entry.include is Include.DATA and not is_skipped:
            await self._add_read(StreamRead(entry.stream_entry(info.path, info.stream_id, offset), self._outbox))


def _stream_fields(info: StreamInfo) -> dict[str, object]:
    return {"streamId": info.stream_id, "contentType": info.content_type, "metadata": msgspec.Raw(info.user_metadata)}


def _error_fields(error: Response) -> dict[str, object]:
    fields: dict[str, object] = msgspec.json.decode(error.body)["error"]
    return fields
