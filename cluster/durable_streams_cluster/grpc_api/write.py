"""The ``Write`` RPC. It submits each stream's requests in arrival order and responds as their outcomes arrive."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

from durable_streams_cluster.api.future import WriteFuture, WriteResult
from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.auth.principal import Principal
from durable_streams_cluster.common.errors import ClusterError, OutcomeUnknown, Unauthenticated, Unavailable
from durable_streams_cluster.common.fairness import current_principal
from durable_streams_cluster.common.limits import MIB
from durable_streams_cluster.common.named_limits import LimitRegistry
from durable_streams_cluster.grpc_api.auth import Caller
from durable_streams_cluster.grpc_api.codec import WriteOperation, body_size, encode_write_responses, is_heartbeat
from durable_streams_cluster.grpc_api.errors import RequestError, RpcFailure, encode_error
from durable_streams_cluster.grpc_api.fields import MAX_FIELD_LENGTH, PARSED_REQUEST_BYTES, check_fields
from durable_streams_cluster.grpc_api.sender import ResponseSender
from durable_streams_cluster.grpc_api.write_order import WriteOrder
from durable_streams_cluster.streams.commands import WriteCommand
from durable_streams_cluster.streams.outcomes import Appended, Created, Outcome
from durable_streams_cluster.telemetry.metrics import LatencySampler, Metrics
from durable_streams_proto.v1 import streams_pb2 as pb

log = logging.getLogger(__name__)

DRAIN_TIMEOUT_S = 0.5
"""Grace period for further requests after the ``draining`` notice asks the client to reconnect.

It must be shorter than ``server.SHUTDOWN_GRACE_S``, so that the last responses can still be sent at shutdown.
"""
MAX_UNANSWERED = 4096
"""Maximum number of unanswered requests per call. Above it, reading pauses until some are answered."""
MAX_UNANSWERED_WITHOUT_CREDENTIALS = 32
"""Replaces ``MAX_UNANSWERED`` for an anonymous call. Hundreds may be open, and an unread error takes about 1 KiB."""
MAX_DEFERRED_BYTES = 8 * MIB
"""Maximum size of a call's requests that wait for a lookup or behind one. Above it, reading pauses."""
MAX_BATCH_RESPONSES = 1000
"""Maximum number of responses in one message."""
QUEUED_RESPONSE_BYTES = 512
"""Estimated average memory of a response that has not been sent yet."""
YIELD_INTERVAL = 256
"""Number of requests that are submitted before yielding to the event loop."""

Lookup = Callable[[], Awaitable[WriteCommand | Created]]
"""The rest of a request's decoding. It needs a stream's metadata, so it waits for seconds if that shard is down.

It returns the command to submit, or the outcome of a create request that only confirms an existing stream.
"""


class CommandHandler(Protocol):
    """The part of ``StreamsHandlers`` that decodes requests and proposes commands."""

    def authorize(self, request: WriteOperation, principal: Principal) -> None:
        """Validate the paths of a request, and check the principal's scopes for them."""
        ...

    @property
    def last_stream_ids(self) -> list[int]:
        """The highest known stream ID of each shard."""
        ...

    def decode_nowait(self, request: WriteOperation, body_bytes: int) -> WriteCommand | None:
        """Return the result of :meth:`decode` if it is a command that is available without waiting, otherwise None."""
        ...

    async def decode(self, principal: Principal, request: WriteOperation) -> WriteCommand | Lookup:
        """Validate an authorized request without waiting for any shard. Raises BadRequest."""
        ...

    def submit(self, command: WriteCommand, traceparent: str) -> WriteFuture:
        """Submit a command within the given trace and return the future of its outcome. Raises ClusterError."""
        ...


class WriteCall:
    """The state of one ``Write`` call."""

    def __init__(
        self,
        handler: CommandHandler,
        caller: Caller,
        send: Callable[[pb.WriteResponseBatch], Awaitable[None]],
        sampler: LatencySampler,
        sender: ResponseSender,
        limit_registry: LimitRegistry,
    ) -> None:
        """Initialize the call. ``send`` blocks while flow control applies backpressure."""
        self.disconnected = False
        """Whether the call has ended. Its writes that are still queued are then dropped."""
        self._handler = handler
        self._caller = caller
        self._send = send
        self._sampler = sampler
        self._sender = sender
        self._limit_registry = limit_registry
        self._principal_name = current_principal.get()
        self._paused_batch_bytes = 0
        """The memory of the current batch if its submission has had to pause, and otherwise 0."""
        self._charged_bytes = 0
        """The bytes that the paused batch and the queued responses add to the response budget."""
        self._is_discarding = False
        """Whether submission has stopped. The client treats unanswered requests as not applied and resends them."""
        self._responses: list[tuple[int, Outcome | pb.Error]] = []
        """The request IDs and results that have not been sent yet."""
        self._in_flight = 0
        """The number of deferred or submitted requests that have no outcome yet."""
        self._tasks = asyncio.TaskGroup()
        self._order = WriteOrder(self._tasks)
        self._deferred_bytes = 0
        self._max_unanswered = MAX_UNANSWERED_WITHOUT_CREDENTIALS if caller.lacks_credentials else MAX_UNANSWERED
        # A deferred request keeps its batch in memory, which counts as unauthenticated input only until the next read.
        self._max_deferred_bytes = 0 if caller.lacks_credentials else MAX_DEFERRED_BYTES
        self._is_submitting = False
        """Whether a batch of requests is being submitted."""
        self._is_input_closed = False
        """Whether the client has finished sending."""
        self._is_stopped = False
        """Whether the call ends as soon as the submitted requests are answered. This implies ``_is_discarding``."""
        self._drain_notice_sent: bool | None = None
        """Whether the ``draining`` notice has been sent. None if the call is not draining."""
        self._state_changed = asyncio.Event()
        """Set when there is something to send or the input has ended."""
        self._has_capacity = asyncio.Event()

    def end(self) -> None:
        """Tell the client to open a new call. Requests that it sends before it sees the notice are still accepted.

        If the server simply ended the call while the client was writing, gRPC would fail it on the client side.
        Requests in flight, and responses that the client had not read yet, would then have an unknown outcome.
        """
        if self._drain_notice_sent is None:
            self._drain_notice_sent = False
            self._state_changed.set()
            asyncio.get_running_loop().call_later(DRAIN_TIMEOUT_S, self._stop_submitting)

    def _stop_submitting(self) -> None:
        self._is_stopped = self._is_discarding = True
        self._has_capacity.set()
        self._state_changed.set()

    async def run(self, read: Callable[[], Awaitable[object]]) -> None:
        """Serve the call until the input ends or the call is drained, and every submitted request is answered.

        Raises:
            BadRequest: A batch is malformed or exceeds the limits. The requests before it have been answered.
        """
        invalid_batch: BadRequest | None = None
        try:
            async with self._tasks as tasks:
                read_task = tasks.create_task(self._read_loop(read))
                send_task = tasks.create_task(self._send_loop())
                await asyncio.wait({read_task, send_task}, return_when=asyncio.FIRST_COMPLETED)
                if read_task.done():
                    invalid_batch = read_task.result()  # Raises CancelledError if the client has disconnected.
                read_task.cancel()
        finally:
            self.disconnected = True
            self._sender.budget.charge(self._principal_name, -self._charged_bytes)
        if invalid_batch is not None:
            raise invalid_batch

    async def _read_loop(self, read: Callable[[], Awaitable[object]]) -> BadRequest | None:
        """Submit requests until the input ends. Return the error if an invalid batch ends it."""
        try:
            # Keep reading to the end, even after submission has stopped. A client that is cut off while sending cannot
            # know the outcome of any request that it has sent.
            while isinstance(batch := await read(), pb.WriteRequestBatch):
                self._is_submitting = True
                await self._submit_batch(batch)
                self._is_submitting = False
                self._paused_batch_bytes = 0
                self._update_charge()
                del batch  # Release it, because the wait for the next one may be long.
                if self._is_stopped:
                    self._state_changed.set()
        except BadRequest as error:
            self._stop_submitting()
            return error
        self._is_input_closed = True
        self._state_changed.set()
        return None

    async def _submit_batch(self, batch: pb.WriteRequestBatch) -> None:
        handler = self._handler
        caller = self._caller
        sampler = self._sampler
        order = self._order
        for count, request in enumerate(batch.requests, 1):
            if self._is_discarding:
                return
            try:
                operation = _get_operation(request)
                body_bytes = body_size(operation)
                principal = caller.authenticate_nowait() or await caller.authenticate()
                caller.charge(principal, 1, body_bytes, is_heartbeat=not body_bytes and is_heartbeat(operation))
                handler.authorize(operation, principal)
                command = handler.decode_nowait(operation, body_bytes) or await handler.decode(principal, operation)
                if callable(command) or (order.last_by_path and order.must_wait(operation.path, _source(operation))):
                    future = self._defer(request, operation, command)
                else:
                    future = handler.submit(command, request.traceparent)
            except (BadRequest, ClusterError, RpcFailure) as error:
                self._enqueue_response(request.request_id, self._encode_rejection(error))
            else:
                self._in_flight += 1
                future.client = self
                future.add_done_callback(partial(self._on_result, request.request_id))
                if sampler.skip:
                    sampler.skip -= 1
                else:
                    future.add_done_callback(sampler.start())
            if count % YIELD_INTERVAL == 0:
                await asyncio.sleep(0)
            while not self._is_discarding and (
                self._in_flight + len(self._responses) > self._max_unanswered
                or self._deferred_bytes > self._max_deferred_bytes
            ):
                await self._pause(batch)

    async def _pause(self, batch: pb.WriteRequestBatch) -> None:
        """Wait until requests have been answered. If the budget has no room for the batch, drain the call instead."""
        if not self._paused_batch_bytes:
            size = batch.ByteSize() + len(batch.requests) * PARSED_REQUEST_BYTES
            if not self._sender.budget.can_send(size):
                self._is_discarding = True
                self.end()
                return
            self._paused_batch_bytes = size
        self._update_charge()
        self._has_capacity.clear()
        await self._has_capacity.wait()

    def _update_charge(self) -> None:
        """Charge the response budget for the memory that a client can occupy by not reading its responses."""
        size = self._paused_batch_bytes + len(self._responses) * QUEUED_RESPONSE_BYTES
        self._sender.budget.charge(self._principal_name, size - self._charged_bytes)
        self._charged_bytes = size

    def _defer(
        self, request: pb.WriteRequest, operation: WriteOperation, command: WriteCommand | Lookup
    ) -> WriteFuture:
        """Submit a request outside the read loop, and return the future of its outcome."""
        future = WriteFuture()
        size = request.ByteSize()
        traceparent = request.traceparent

        async def submit(outage: Unavailable | None) -> Unavailable | None:
            try:
                if outage is None:
                    decoded = await command() if callable(command) else command
                    if isinstance(decoded, Created):
                        future.set_result(decoded)
                    else:
                        future.follow(self._handler.submit(decoded, traceparent))
                else:  # Otherwise each write to the path would wait for the shard in turn.
                    future.set_result(outage)
            except (BadRequest, ClusterError, RpcFailure) as error:
                outage = error if isinstance(error, Unavailable) else None
                future.set_result(error)
            self._deferred_bytes -= size
            self._has_capacity.set()
            return outage

        self._deferred_bytes += size
        self._order.defer(operation.path, _source(operation), submit)
        return future

    def _encode_rejection(self, error: RequestError) -> pb.Error:
        """Return the error for a request that was not submitted."""
        if isinstance(error, Unauthenticated) and self._drain_notice_sent is not None:
            # A call keeps the token that it started with. If the call is draining, report a retryable error, because
            # the client may have a newer token for its next call.
            return encode_error(Unavailable(f"{error}; retry on a new call"), self._limit_registry)
        return encode_error(error, self._limit_registry)

    def _on_result(self, request_id: int, result: WriteResult) -> None:
        self._in_flight -= 1
        if isinstance(result, Exception):
            self._enqueue_response(request_id, _encode_exception(result, self._limit_registry))
        else:
            self._enqueue_response(request_id, result)

    def _enqueue_response(self, request_id: int, result: Outcome | pb.Error) -> None:
        if not self._responses:
            self._state_changed.set()
        self._responses.append((request_id, result))

    @property
    def _is_done(self) -> bool:
        return (self._is_input_closed or self._is_stopped) and not (
            self._is_submitting or self._in_flight or self._responses
        )

    async def _send_loop(self) -> None:
        while not self._is_done:
            await self._state_changed.wait()
            self._state_changed.clear()
            while self._responses:  # Responses that arrive during a send are batched into the next message.
                batch = encode_write_responses(self._responses[:MAX_BATCH_RESPONSES])
                del self._responses[:MAX_BATCH_RESPONSES]
                self._update_charge()
                await self._send_batch(batch)
            self._has_capacity.set()
            if self._drain_notice_sent is False:
                self._drain_notice_sent = True
                await self._send_batch(pb.WriteResponseBatch(draining=True))

    async def _send_batch(self, batch: pb.WriteResponseBatch) -> None:
        stream_ids = self._handler.last_stream_ids
        if len(stream_ids) == 1:
            batch.last_stream_id = stream_ids[0]
        else:
            batch.last_stream_ids.extend(stream_ids)
        await self._sender.send(batch.ByteSize(), self._send(batch))


def _source(operation: WriteOperation) -> str | None:
    """Return the path that a request forks, if any."""
    return operation.fork.source if isinstance(operation, pb.CreateRequest) and operation.HasField("fork") else None


def count_append(metrics: Metrics, body_bytes: int, result: WriteResult) -> None:
    """Count an append if its result says that it stored data."""
    if type(result) is Appended and body_bytes and not result.duplicate:
        metrics.appends += 1
        metrics.append_bytes += body_bytes


def _encode_exception(error: Exception, registry: LimitRegistry) -> pb.Error:
    if isinstance(error, RequestError):
        return encode_error(error, registry)
    log.error("write failed unexpectedly", exc_info=error)
    return encode_error(OutcomeUnknown("internal error; the write may or may not have been stored"), registry)


def _get_operation(request: pb.WriteRequest) -> WriteOperation:
    """Return the operation of a request. Raises BadRequest if it has none, or if a field is too long."""
    if request.ByteSize() > MAX_FIELD_LENGTH:
        check_fields(request)
    kind = request.WhichOneof("operation")
    if kind is None:
        raise BadRequest("operation", "is missing or not supported by this server")
    operation: WriteOperation = getattr(request, kind)
    return operation
