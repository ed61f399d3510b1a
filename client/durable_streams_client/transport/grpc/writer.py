"""Pipelined writes on one bidirectional streaming ``Write`` RPC per shard, to one node at a time.

An operation is pending until it has an outcome. When the RPC fails, producer batches and operations that were never
sent are resent, in order, on the next RPC. The others fail with ``OutcomeUnknownError`` (see ``_internal.retry``).

A stream that was recreated between two attempts rejects a producer's later batches as a sequence gap, but it would
store the first batch again. Every attempt of a first batch therefore carries ``max_stream_id``, the highest stream ID
that the writer knows of on that shard, and the value is frozen once an attempt has an unknown outcome.

A stream's pending writes always belong to one ``Writer``, which changes nodes only when it has nothing in flight or its
RPC has ended. Together, these two rules keep the writes in order.
"""

import asyncio
import contextlib
import sys
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import grpc

from durable_streams_client import errors
from durable_streams_client._internal.retry import (
    MAX_RESTARTS,
    SLOW_ATTEMPT_S,
    Backoff,
    has_time_to_retry,
    to_unknown_outcome,
)
from durable_streams_client._internal.tenants import find_tenant
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.advice import with_advice
from durable_streams_client.transport.deployment import DEPLOYMENT_KEY, is_other_deployment
from durable_streams_client.transport.grpc import codec
from durable_streams_client.transport.grpc.liveness import HeartbeatCall
from durable_streams_client.transport.grpc.routing import MetadataProvider, Routes, RoutingTable, StubFactory
from durable_streams_client.transport.grpc.turn_timer import CALL_TURNS, RESPONSE_TURNS, TurnTimer
from durable_streams_client.types import AppendRequest, AppendResult, CreateRequest, RenewLeaseRequest
from durable_streams_proto.slots import SlotMap
from durable_streams_proto.v1 import streams_pb2 as pb

MAX_APPEND_BYTES_KEY = "ds-max-append-bytes"
"""The metadata key under which the server reports its append size limit."""
LAST_STREAM_ID_KEY = "ds-last-stream-id"
"""The metadata key under which the server reports the highest stream ID of each shard."""
OVERHEAD_BYTES = 128
"""The estimated size of a request without its body and user metadata."""
CONNECT_TIMEOUT_S = 2.5
MAX_PAUSE_S = 2.0
"""The longest retry delay during which the writer sends nothing else to the stream, so that its requests stay in order.

With a longer delay, other requests go first, because one of them may be the delete that frees the needed space.
"""
UNRESPONSIVE_TIMEOUT_S = 5.0
"""The time after which an unresponsive node is abandoned, leaving its requests with unknown outcomes.

It is longer than an election.
"""
MAX_BATCH_BYTES = 256 * 1024
MAX_BATCH_REQUESTS = 512
"""The limits of one gRPC message. A larger append is sent in a message of its own."""
MAX_TENANT_BYTES = 8 * 1024 * 1024
"""The size of one tenant's larger appends in flight above which the next one waits, so that others can overtake it."""
TIMER_DELAY_S = 0.25
"""An operation's timeout timer is created up to this long after its submission. Most finish sooner and need none."""
BODY_LIMIT_HINT = (
    "a proxy may have reset the call because it limits the size of request bodies (in nginx, set "
    "client_max_body_size 0)"
)
"""A proxy sees all requests of a ``Write`` RPC as one body, and gives no reason when it resets the call."""
MIN_BODY_LIMIT_BYTES = 1_000_000
"""A call that has sent less gets no ``BODY_LIMIT_HINT``. This is slightly below nginx's default limit of 1 MiB."""
MESSAGE_PREFIX_BYTES = 5
"""The size of gRPC's framing of one message."""


class _Operation:
    """A write that has no outcome yet."""

    __slots__ = (
        "body_bytes",
        "cancellations",
        "deadline_s",
        "fork_source",
        "future",
        "has_waited_for_first_batch",
        "in_flight",
        "is_backing_off",
        "is_deduplicated",
        "is_first_batch",
        "may_have_hit_body_limit",
        "maybe_applied",
        "message",
        "path",
        "request_id",
        "sent_s",
        "size",
        "timeout_s",
        "timer",
        "was_retried_after_not_found",
    )

    def __init__(
        self, request_id: int, request: codec.WriteRequest, timeout_s: float, loop: asyncio.AbstractEventLoop
    ) -> None:
        """Encode the request.

        Raises:
            BadRequestError: A field is too long.
            TypeError, ValueError: A value does not fit its protobuf field.
        """
        fork = request.fork if isinstance(request, CreateRequest) else None
        self.request_id = request_id
        self.path = request.path
        self.fork_source = fork.source if fork is not None else None
        self.timeout_s = timeout_s
        self.deadline_s = loop.time() + timeout_s
        self.timer: asyncio.Handle | None = None
        self.future: asyncio.Future[Any] = loop.create_future()
        self.message = codec.encode_write(request_id, request, current_traceparent())
        self.body_bytes = len(request.body) if isinstance(request, AppendRequest) else _payload_size(request)
        self.size = OVERHEAD_BYTES + self.body_bytes + len(getattr(request, "metadata_json", None) or "")
        self.is_deduplicated = (
            request.producer is not None
            if isinstance(request, AppendRequest)
            else isinstance(request, RenewLeaseRequest)
        )
        """Whether a second attempt has no further effect."""
        self.is_first_batch = isinstance(request, AppendRequest) and request.is_first_batch
        self.may_have_hit_body_limit = False
        self.was_retried_after_not_found = False
        """Whether this first batch was already retried with a higher ``max_stream_id``."""
        self.has_waited_for_first_batch = False
        """Whether the request has waited for another request's first batch."""
        self.in_flight = False
        """Whether the request was sent on the current RPC and awaits its response."""
        self.sent_s = 0.0
        """The event loop time at which it was last sent."""
        self.maybe_applied = False
        """Whether an earlier attempt has an unknown outcome."""
        self.is_backing_off = False
        """Whether the request is waiting for a retry delay to pass."""
        self.cancellations = 0
        """The number of times that other code has cancelled the writer's task while this request was pending."""


def _payload_size(request: codec.WriteRequest) -> int:
    """Return the size of the initial data and the final message of a request other than an append."""
    if isinstance(request, CreateRequest):
        return len(request.body) + (len(request.lease.final_message) if request.lease is not None else 0)
    return len(request.final_message or b"") if isinstance(request, RenewLeaseRequest) else 0


class WriterPool:
    """The writers of one client, one for each shard in use, so that a slow shard delays no other.

    A single writer takes all paths until its node reports several shards. A node does so when it accepts the RPC, so
    that writer normally hands over its operations before it has sent any. Gateways report the shard count too.

    If the shard count changes again, a stream stays with its writer until it has no pending write. Any node serves any
    path, so that costs only a hop.
    """

    def __init__(self, table: RoutingTable, create_writer: Callable[[Routes], Writer]) -> None:
        self._table = table
        self._create_writer = create_writer
        self._initial: Writer | None = create_writer(table.default)
        """The writer for all paths, until it has handed over its operations."""
        self._initial.on_sharded = self._split
        self._writers: dict[Routes, Writer] = {}
        self._slots = table.slots
        self._previous_writers: dict[str, Writer] = {}
        """The writer of each path that had pending writes when ``_slots`` was last replaced."""
        self._closed = False

    def writer_for(self, path: str) -> Writer:
        """Return the writer of the stream at ``path``. Raises ClientClosedError if the pool is closed."""
        if self._closed:
            raise errors.ClientClosedError("this client was closed")
        if self._initial is not None:
            return self._initial
        if self._slots is not self._table.slots:
            self._slots = self._table.slots
            self._previous_writers = {
                each: writer for writer in self._writers.values() for each in writer.pending_paths()
            }
        if path in self._previous_writers:
            if path in self._previous_writers[path].pending_paths():
                return self._previous_writers[path]
            del self._previous_writers[path]
        routes = self._table.routes_for(path)
        if routes not in self._writers:
            self._writers[routes] = self._create_writer(routes)
        return self._writers[routes]

    async def aclose(self) -> None:
        """Cancel all RPCs and fail all pending operations."""
        self._closed = True
        if self._initial is not None:
            self._initial.on_sharded = None
            await self._initial.aclose()
        await asyncio.gather(*(writer.aclose() for writer in self._writers.values()))

    def _split(self, slots: SlotMap, operations: list[_Operation]) -> None:
        self._table.slots = slots
        self._initial = None
        for operation in operations:
            self.writer_for(operation.path).enqueue(operation)


class Writer:
    """The sender of the writes to one shard, which batches, retries and fails over.

    Attributes:
        on_sharded: If set, the writer stops once its node reports several shards and nothing is in flight. It passes
            the slot map and its pending operations, in order, to this function.
    """

    def __init__(
        self,
        routes: Routes,
        stub: StubFactory,
        metadata: MetadataProvider,
        random: Callable[[], float],
    ) -> None:
        """Initialize the writer. The RPC starts with the first request."""
        self.on_sharded: Callable[[SlotMap, list[_Operation]], None] | None = None
        self._routes = routes
        self._stub = stub
        self._metadata = metadata
        self._pending: dict[int, _Operation] = {}
        self._unsent: deque[_Operation] = deque()
        self._held: dict[str, list[_Operation]] = {}
        """By path, the requests that wait for a first batch in flight. They would overtake its retry."""
        self._paused: dict[str, list[_Operation]] = {}
        """By path, the requests that wait after an overload or for ``MAX_TENANT_BYTES``. Other streams continue."""
        self._large_in_flight: dict[_Operation, str] = {}
        """The requests in flight that count against ``MAX_TENANT_BYTES``, with their tenants."""
        self._deferred_paths: list[str] = []
        """The paused paths that wait for one of those requests."""
        self._last_stream_ids: Sequence[int] = (0,)
        """The highest stream ID of each shard, as the current node has reported it."""
        self._slots = SlotMap.even(1)
        """The slot map that selects an entry of ``_last_stream_ids``."""
        self._last_request_id = 0
        self._wakeup = asyncio.Event()
        """Set when there may be requests to send."""
        self._task: asyncio.Task[None] | None = None
        self._timer_sweep: asyncio.TimerHandle | None = None
        """The next call of ``_start_timers``, if an operation may lack a timer."""
        self._backoff = Backoff(random)
        self._retry_queue: list[_Operation] = []
        """Requests with an unknown outcome that await a retry. Nothing is sent meanwhile, so none is overtaken."""
        self._retry_timer: asyncio.TimerHandle | None = None
        self._is_draining = False
        """Whether the RPC is draining: nothing more is sent, and it is cancelled once no request is in flight."""
        self._is_planned_switch = False
        """Whether the drain is planned, as after a leader change, so that the node does not count as failed."""
        self._disconnect = asyncio.Event()
        """Set to cancel the current RPC now."""
        self._connecting: TurnTimer | None = None
        """The timeout of the current RPC's start, until the node has accepted it."""
        self._abandoning: TurnTimer | None = None
        """Cancels the RPC of an unresponsive node, unless the event loop still delivers a response. Nothing is sent."""
        self._last_response_s = 0.0
        """The time of the last response on the current RPC, or the start time of the RPC if there was none."""
        self._unresponsive_since_s = 0.0
        """The send time of the first request that has timed out since the node's last response, or 0."""
        self._sent_bytes = 0
        """The size of the batches on the current RPC, including the one that is being sent."""
        self._last_error = ""
        """The most recent problem, for error messages."""
        self._max_append_bytes: int | None = None
        """The current node's append size limit, or None until it is known."""
        self._closed = False

    def send(self, request: codec.WriteRequest, timeout_s: float) -> asyncio.Future[Any]:
        """Queue a request. The returned future resolves within ``timeout_s`` seconds.

        Raises:
            ClientClosedError: The writer is closed.
            BadRequestError: A field is too long.
            TypeError, ValueError: A value does not fit its protobuf field.
        """
        if self._closed:
            raise errors.ClientClosedError("this client was closed")
        operation = _Operation(self._last_request_id + 1, request, timeout_s, asyncio.get_running_loop())
        self.enqueue(operation)
        return operation.future

    def enqueue(self, operation: _Operation) -> None:
        """Queue a new operation, or one from another writer. Its request ID must exceed those of all earlier ones."""
        loop = asyncio.get_running_loop()
        self._last_request_id = operation.request_id
        self._pending[operation.request_id] = operation
        if operation.timeout_s < TIMER_DELAY_S or operation.timer is not None:
            operation.timer = loop.call_at(operation.deadline_s, self._on_timeout, operation)
        elif self._timer_sweep is None:
            self._timer_sweep = loop.call_later(TIMER_DELAY_S, self._start_timers)
        self._unsent.append(operation)
        self._wakeup.set()
        if self._task is None:
            self._start_task()

    def _start_task(self) -> None:
        self._task = asyncio.create_task(self._run(), name="durable-streams-writer")
        self._task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        """Treat a cancellation by other code, such as ``asyncio.run`` at its end, as a broken RPC.

        ``enqueue`` cannot do this, because the application's ``finally`` blocks may run before the task is done.
        """
        if self._closed or not task.cancelled():
            return
        self._task = None
        self._last_error = "the client's tasks were cancelled"
        for operation in list(self._pending.values()):
            operation.cancellations += 1
            if operation.cancellations > MAX_RESTARTS:
                self._abort(operation, f"{self._last_error} {operation.cancellations} times", errors.UnavailableError)
        self._on_stream_end(ended_cleanly=False)
        if any(not operation.future.cancelled() for operation in self._pending.values()):
            self._start_task()

    def pending_paths(self) -> Iterator[str]:
        """Return the path of each operation that has no outcome yet."""
        return (operation.path for operation in self._pending.values())

    def _last_stream_id(self, path: str) -> int:
        """Return the highest stream ID that the current node has reported for the shard of ``path``."""
        return self._last_stream_ids[self._slots.shard_of(path)]

    def _set_last_stream_ids(self, stream_ids: Sequence[int]) -> None:
        self._last_stream_ids = stream_ids
        if self._slots.shard_count != len(stream_ids):
            self._slots = SlotMap.even(len(stream_ids))

    async def aclose(self) -> None:
        """Cancel the RPC and fail all pending operations."""
        self._closed = True
        if self._timer_sweep is not None:
            self._timer_sweep.cancel()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})
        for operation in list(self._pending.values()):
            self._abort(operation, "the client was closed", errors.ClientClosedError)

    # -------------------------------------------------------------------------------------------------------- outcomes

    def _complete(self, operation: _Operation, outcome: codec.WriteOutcome) -> None:
        self._pending.pop(operation.request_id, None)
        if operation.timer is not None:
            operation.timer.cancel()
        if operation.in_flight:
            self._end_attempt(operation)
        if operation.future.done():
            return  # The caller cancelled it.
        if isinstance(outcome, DurableStreamError):
            operation.future.set_exception(to_unknown_outcome(outcome) if operation.maybe_applied else outcome)
        elif isinstance(outcome, AppendResult) and operation.maybe_applied:
            operation.future.set_result(replace(outcome, resent=True))
        else:
            operation.future.set_result(outcome)

    def _end_attempt(self, operation: _Operation) -> None:
        """Record that an operation is no longer in flight, and release the requests that waited for it."""
        operation.in_flight = False
        if operation.is_first_batch and (held := self._held.pop(operation.path, None)):
            self._requeue(held)
        if operation in self._large_in_flight:
            del self._large_in_flight[operation]
            self._resume_deferred_paths()

    def _abort(self, operation: _Operation, reason: str, error_type: type[DurableStreamError]) -> None:
        # The reason may quote the rejection of an earlier attempt, which says nothing about the outcome of this one.
        reason = reason.removesuffix("; nothing was stored")
        if operation.may_have_hit_body_limit:
            reason += f"; {BODY_LIMIT_HINT}"
        if operation.in_flight or operation.maybe_applied:
            self._complete(
                operation, errors.OutcomeUnknownError(f"{reason}; the request may or may not have taken effect")
            )
        else:
            self._complete(operation, error_type(f"{reason}; nothing was stored"))

    def _start_timers(self) -> None:
        self._timer_sweep = None
        loop = asyncio.get_running_loop()
        for operation in self._pending.values():
            if operation.timer is None:
                operation.timer = loop.call_at(operation.deadline_s, self._on_timeout, operation)

    def _on_timeout(self, operation: _Operation) -> None:
        if operation.in_flight and operation.sent_s >= self._last_response_s:
            # The node has sent no response since this request was sent. It may be waiting for an election, or its
            # process may be hung while gRPC still answers pings.
            self._unresponsive_since_s = self._unresponsive_since_s or operation.sent_s
            silence_s = asyncio.get_running_loop().time() - self._unresponsive_since_s
            if silence_s >= self._unresponsive_timeout_s(operation):
                self._last_error = "the node is unresponsive"
                self._abandoning = self._abandoning or TurnTimer(0, RESPONSE_TURNS, self._disconnect.set)
        reason = f"no response within {operation.timeout_s:g} s{f': {self._last_error}' if self._last_error else ''}"
        self._abort(operation, reason, errors.UnavailableError)
        self._disconnect_if_drained()

    def _stop_abandoning(self) -> None:
        if self._abandoning is not None:
            self._abandoning.cancel()
            self._abandoning = None
            self._wakeup.set()

    def _on_response(self, response: pb.WriteResponse) -> None:
        operation = self._pending.get(response.request_id)
        if operation is None:
            return
        self._end_attempt(operation)
        outcome = codec.decode_write(response)
        if isinstance(outcome, DurableStreamError):
            self._on_error(operation, outcome)
        else:
            self._backoff.reset()
            self._complete(operation, outcome)

    def _on_error(self, operation: _Operation, outcome: DurableStreamError) -> None:
        """Retry or fail an operation that the node has answered with an error."""
        match outcome:
            case errors.StorageFullError() | errors.UpgradeIncompleteError():
                self._complete(operation, outcome)
            case errors.UnavailableError():
                self._on_unavailable(operation, outcome)
            case errors.OverloadedError():
                self._last_error = str(outcome)
                self._on_overloaded(operation, outcome.retry_after_s)
            case errors.OutcomeUnknownError() if operation.is_deduplicated:
                operation.maybe_applied = True
                self._last_error = str(outcome)
                self._schedule_retry(operation)
            case errors.StreamNotFoundError() if self._should_retry_not_found(operation):
                operation.was_retried_after_not_found = True
                self._advance_max_stream_id(operation)
                self._requeue([operation])
            case _:
                self._backoff.reset()
                self._complete(operation, outcome)

    def _on_unavailable(self, operation: _Operation, outcome: errors.UnavailableError) -> None:
        self._last_error = str(outcome)
        now_s = asyncio.get_running_loop().time()
        attempt_s = now_s - operation.sent_s
        if not (operation.maybe_applied or has_time_to_retry(attempt_s, operation.deadline_s - now_s)):
            self._complete(operation, outcome)
        # A fork also waits for the shard of its source. An outage there must not pause the writes to this shard.
        if attempt_s >= SLOW_ATTEMPT_S and self._has_remote_source(operation):
            self._requeue([operation])
        else:
            self._is_draining = True  # A pending operation is resent, in order, on the next RPC.

    def _has_remote_source(self, operation: _Operation) -> bool:
        source = operation.fork_source
        return source is not None and self._slots.shard_of(source) != self._slots.shard_of(operation.path)

    def _should_retry_not_found(self, operation: _Operation) -> bool:
        """Return whether to retry a first batch that may have been rejected for an outdated ``max_stream_id``.

        The writer retries only once, with the ID from the rejection. If the stream's ID is higher still, the stream
        was created while this request was pending. The path had no stream just before that, so "not found" is correct.
        """
        return (
            operation.is_first_batch
            and not (operation.maybe_applied or operation.was_retried_after_not_found)
            and operation.message.append.max_stream_id < self._last_stream_id(operation.path)
        )

    def _advance_max_stream_id(self, operation: _Operation) -> None:
        """Let a first batch reach every known stream. Never lower the ID, because the current node may be lagging."""
        append = operation.message.append
        append.max_stream_id = max(append.max_stream_id, self._last_stream_id(operation.path))

    def _on_overloaded(self, operation: _Operation, after_s: float) -> None:
        """Retry after at least ``after_s`` seconds. Other streams continue, because this one may be the cause."""
        loop = asyncio.get_running_loop()
        if after_s > MAX_PAUSE_S:
            operation.is_backing_off = True
            loop.call_later(after_s, self._requeue, [operation])
            return
        if operation.path not in self._paused:
            loop.call_later(self._backoff.next_delay_s(after_s), self._resume, operation.path)
        self._pause(operation)

    def _pause(self, operation: _Operation) -> None:
        """Set an operation aside until ``_resume``, and with it all later ones of its stream."""
        operation.is_backing_off = True
        self._paused.setdefault(operation.path, []).append(operation)

    def _resume(self, *paths: str) -> None:
        self._requeue([operation for path in paths for operation in self._paused.pop(path)])

    def _resume_deferred_paths(self) -> None:
        if paths := self._deferred_paths:
            self._deferred_paths = []
            self._resume(*paths)

    def _admit_large(self, operation: _Operation) -> bool:
        """Count a large operation against its tenant's limit, or pause its stream and return False."""
        tenant = find_tenant(operation.path)
        if tenant is None:
            return True
        if sum(other.size for other, owner in self._large_in_flight.items() if owner == tenant) >= MAX_TENANT_BYTES:
            self._pause(operation)
            self._deferred_paths.append(operation.path)
            return False
        self._large_in_flight[operation] = tenant
        return True

    def _schedule_retry(self, operation: _Operation) -> None:
        """Retry after a backoff, together with the other operations whose outcome is unknown."""
        operation.is_backing_off = True
        self._retry_queue.append(operation)
        if self._retry_timer is None:
            loop = asyncio.get_running_loop()
            self._retry_timer = loop.call_later(self._backoff.next_delay_s(), self._on_retry_timer)

    def _on_retry_timer(self) -> None:
        self._retry_timer = None
        operations = self._retry_queue
        self._retry_queue = []
        self._requeue(operations)

    def _requeue(self, operations: list[_Operation]) -> None:
        remaining = [pending for pending in operations if pending.request_id in self._pending]
        for operation in remaining:
            operation.is_backing_off = False
        self._unsent = deque(sorted([*remaining, *self._unsent], key=lambda pending: pending.request_id))
        self._wakeup.set()

    def _fail_all(self, failure: DurableStreamError) -> None:
        """Fail all pending operations after the node has rejected the client's credentials or deployment ID."""
        for operation in list(self._pending.values()):
            if operation.in_flight or operation.maybe_applied:
                self._abort(operation, str(failure), type(failure))
            else:
                self._complete(operation, failure)

    # ---------------------------------------------------------------------------------------------------------- calls

    def _connect_timeout_s(self) -> float:
        return CONNECT_TIMEOUT_S

    def _unresponsive_timeout_s(self, _expired: _Operation) -> float:
        return UNRESPONSIVE_TIMEOUT_S

    async def _run(self) -> None:
        now = asyncio.get_running_loop().time
        while True:
            while not self._unsent:
                self._wakeup.clear()
                await self._wakeup.wait()
            target = self._routes.choose_for_writes(now())
            self._is_draining = self._is_planned_switch = False
            self._stop_abandoning()
            self._disconnect.clear()
            self._last_response_s = started_s = now()
            self._unresponsive_since_s = 0.0
            self._sent_bytes = 0
            connect_timeout_s = self._connect_timeout_s()
            ended_cleanly = False
            try:
                async with self._routes.interrupt_if_stale(target):
                    ended_cleanly = await self._run_stream(target, connect_timeout_s)
            except grpc.aio.AioRpcError as error:
                self._last_error = with_advice(f"{target}: {error.details()}")
                failure = self._routes.endpoint(target).decode_status(error)
                if not failure.retryable:
                    self._last_error = str(failure)
                elif codec.was_reset(error) and self._sent_bytes >= MIN_BODY_LIMIT_BYTES:
                    for operation in self._pending.values():
                        operation.may_have_hit_body_limit = True
                is_denied = isinstance(failure, errors.AuthenticationError | errors.PermissionDeniedError)
                if is_denied or is_other_deployment(failure):
                    self._fail_all(failure)
            except TimeoutError:
                self._last_error = f"{target}: no connection within {connect_timeout_s:g} s"
            except errors.UnavailableError as error:  # The node is stale, or the token provider failed.
                self._last_error = str(error)
            self._on_stream_end(ended_cleanly=ended_cleanly)
            if self.on_sharded is not None and self._slots.shard_count > 1:
                self.on_sharded(self._slots, self._take_pending())
                return
            if self._is_planned_switch:
                continue
            self._routes.mark_failed(target, now())
            if self._is_draining or self._last_response_s == started_s:
                await asyncio.sleep(self._backoff.next_delay_s())

    def _take_pending(self) -> list[_Operation]:
        """Remove and return all operations. None is in flight. Their retry delays end."""
        operations = list(self._pending.values())
        self._pending = {}
        for operation in operations:
            operation.is_backing_off = False
            if operation.timer is not None:
                operation.timer.cancel()
        return operations

    async def _run_stream(self, target: str, connect_timeout_s: float) -> bool:
        """Run one ``Write`` RPC until it ends, drains or times out.

        Return whether the node ended it cleanly, in which case it responded to every request that it accepted.
        """
        call = HeartbeatCall[pb.WriteResponseBatch](
            self._routes.endpoint(target), self._stub(target).Write, self._metadata(), pb.WriteRequestBatch
        )
        tasks: list[asyncio.Future[Any]] = []
        try:
            metadata = await self._wait_until_accepted(call, connect_timeout_s)
            if metadata is None:
                return False
            if not self._routes.pin.accept(str(metadata.get(DEPLOYMENT_KEY, ""))):
                return False  # The call began before the client was pinned. The next one carries the pin.
            self._max_append_bytes = int(metadata[MAX_APPEND_BYTES_KEY])
            self._set_last_stream_ids([int(text) for text in str(metadata.get(LAST_STREAM_ID_KEY, 0)).split(",")])
            reader = asyncio.ensure_future(self._read_all(call))
            tasks += [
                reader,
                asyncio.ensure_future(self._disconnect.wait()),
                asyncio.ensure_future(self._send_all(call, target)),
            ]
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if reader.done():
                reader.result()  # Raises the call's status if it failed.
            return reader.done()
        finally:
            call.cancel()
            for task in tasks:
                task.cancel()
            if tasks:
                await asyncio.wait(tasks)
                for task in tasks:
                    if not task.cancelled():
                        task.exception()

    async def _wait_until_accepted(
        self, call: HeartbeatCall[pb.WriteResponseBatch], timeout_s: float
    ) -> dict[str, Any] | None:
        """Return the call's initial metadata, or None if the node has ended the call with OK instead of accepting it.

        Raises:
            AioRpcError: The call failed.
            TimeoutError: The node did not respond in time.
        """
        async with asyncio.timeout(None) as timeout:
            self._connecting = TurnTimer(timeout_s, CALL_TURNS, partial(timeout.reschedule, 0))
            try:
                metadata = await call.initial_metadata()
                if MAX_APPEND_BYTES_KEY in metadata:
                    return metadata
                await call.read()  # The node rejected the call. This raises its status.
                return None
            finally:
                self._connecting.cancel()
                self._connecting = None

    def _disconnect_if_drained(self) -> None:
        if self._is_draining and not any(pending.in_flight for pending in self._pending.values()):
            self._disconnect.set()

    async def _read_all(self, call: HeartbeatCall[pb.WriteResponseBatch]) -> None:
        """Handle responses until the node ends the RPC. Raises AioRpcError if the RPC fails."""
        now = asyncio.get_running_loop().time
        async for batch in call:
            self._last_response_s = now()
            self._unresponsive_since_s = 0.0
            self._stop_abandoning()
            self._set_last_stream_ids(tuple(batch.last_stream_ids) or (batch.last_stream_id,))
            for response in batch.responses:
                self._on_response(response)
            if batch.draining:
                self._is_draining = self._is_planned_switch = True
            self._disconnect_if_drained()

    async def _send_all(self, call: HeartbeatCall[pb.WriteResponseBatch], target: str) -> None:
        """Send batches until a write fails, then give the reader time to receive the call's status."""
        now = asyncio.get_running_loop().time
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            while True:
                is_paused = self._is_draining or self._retry_timer is not None or self._abandoning is not None
                if is_paused or not self._unsent:
                    self._wakeup.clear()
                    await self._wakeup.wait()
                elif self._should_switch(target, now()):
                    self._is_draining = self._is_planned_switch = True
                    self._disconnect_if_drained()
                elif batch := self._next_batch(now()):
                    await self._send_batch(call, pb.WriteRequestBatch(requests=batch))
        timer = TurnTimer(CONNECT_TIMEOUT_S, CALL_TURNS, self._disconnect.set)
        try:
            await self._disconnect.wait()
        finally:
            timer.cancel()

    async def _send_batch(self, call: HeartbeatCall[pb.WriteResponseBatch], batch: pb.WriteRequestBatch) -> None:
        self._sent_bytes += MESSAGE_PREFIX_BYTES + batch.ByteSize()
        await call.write(batch)

    def _should_switch(self, target: str, now_s: float) -> bool:
        """Return whether further requests belong to the writers of their shards, or should go to a new leader."""
        must_hand_over = self.on_sharded is not None and self._slots.shard_count > 1
        return must_hand_over or self._routes.has_better_writer(target, now_s)

    def _next_batch(self, now_s: float) -> list[pb.WriteRequest]:
        batch: list[pb.WriteRequest] = []
        size = 0
        while self._unsent and len(batch) < MAX_BATCH_REQUESTS:
            operation = self._unsent[0]
            if operation.request_id not in self._pending:
                self._unsent.popleft()
                continue
            if operation.future.cancelled():
                self._unsent.popleft()
                self._complete(operation, False)
                continue
            if self._max_append_bytes is not None and operation.body_bytes > self._max_append_bytes:
                # Reject it locally: an oversized message would fail the RPC, and every request on it.
                self._unsent.popleft()
                self._complete(
                    operation, errors.TooLargeError(f"body is larger than {self._max_append_bytes} bytes", "body")
                )
                continue
            if operation.path in self._held:
                operation.has_waited_for_first_batch = True
                self._held[operation.path].append(self._unsent.popleft())
                continue
            if operation.path in self._paused:
                self._pause(self._unsent.popleft())
                continue
            if batch and size + operation.size > MAX_BATCH_BYTES:
                break
            self._unsent.popleft()
            if operation.size > MAX_BATCH_BYTES and not self._admit_large(operation):
                continue
            size += operation.size
            operation.in_flight = True
            operation.sent_s = now_s
            if operation.is_first_batch and not operation.maybe_applied:
                self._advance_max_stream_id(operation)
                # Hold later requests for this path, so that they cannot overtake a retry of this batch. Skip that if
                # this batch was held itself: the response that released it brought a current ``last_stream_id``, and
                # holding requests again would admit only one new producer per round trip.
                if not operation.has_waited_for_first_batch:
                    self._held[operation.path] = []
            batch.append(operation.message)
        return batch

    def _on_stream_end(self, *, ended_cleanly: bool) -> None:
        """After an RPC ends, requeue deduplicated and unaccepted operations in order, and fail the rest."""
        self._held.clear()
        self._large_in_flight.clear()
        self._resume_deferred_paths()
        for operation in list(self._pending.values()):
            if not operation.in_flight:
                continue
            if ended_cleanly:
                operation.in_flight = False
            elif operation.is_deduplicated:
                operation.in_flight = False
                operation.maybe_applied = True
            else:
                self._abort(operation, f"the connection broke: {self._last_error}", errors.UnavailableError)
        self._unsent = deque(pending for pending in self._pending.values() if not pending.is_backing_off)


class HeartbeatWriter(Writer):
    """A writer for lease heartbeats, which must not wait behind appends.

    It fails over from an unresponsive node within one request's timeout, so it can try several nodes before a lease
    expires. A unary call per heartbeat is too expensive for a process with a thousand idle leases.
    """

    def enqueue(self, operation: _Operation) -> None:
        """Queue a heartbeat, and limit a connection attempt in progress to the heartbeat's deadline."""
        super().enqueue(operation)
        if self._connecting is not None:
            self._connecting.shorten(operation.deadline_s)

    def _connect_timeout_s(self) -> float:
        return min(UNRESPONSIVE_TIMEOUT_S, *(operation.timeout_s for operation in self._unsent))

    def _unresponsive_timeout_s(self, expired: _Operation) -> float:
        # A request that has spent most of its time on another node says nothing about this one.
        return expired.timeout_s / 2


def current_traceparent() -> str:
    """Return the W3C ``traceparent`` of the current span, or an empty string if there is no sampled span.

    This never imports OpenTelemetry: a program that creates spans has already done so.
    """
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None:
        return ""
    span = trace.get_current_span().get_span_context()
    return f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}" if span.trace_flags.sampled else ""
