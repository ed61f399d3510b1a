"""Pipelined writes on one ``Write`` stream to one node at a time.

An operation is pending until it has an outcome. When a stream breaks, operations that are idempotent or were never
sent are resent, in order, on the next stream. The others fail with ``OutcomeUnknownError``.
"""

import asyncio
import contextlib
import sys
from collections import deque
from dataclasses import replace
from random import SystemRandom
from typing import Any

import grpc

from durable_streams_client import errors
from durable_streams_client._internal.retry import Backoff, may_end_in_time
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.transport.grpc import codec
from durable_streams_client.transport.grpc.codec import failure_of
from durable_streams_client.transport.grpc.routing import Metadata, Routes, Stub
from durable_streams_client.types import AppendRequest, AppendResult, CreateRequest, CreateResult, DeleteRequest
from durable_streams_proto.v1 import streams_pb2 as pb

Request = AppendRequest | CreateRequest | DeleteRequest

MOST_BYTES = "ds-max-append-bytes"
"""The metadata key under which the server reports its append size limit."""
MOST_PATH = 16 * 1024
"""A path length that exceeds every server's limit."""
OVERHEAD_BYTES = 128
"""The estimated size of a request without its body."""
CONNECT_S = 2.5
RESTS_S = 2.0
"""The longest retry delay for which all sending pauses to preserve order.

With a longer delay, other requests go first, because one of them may be the delete that frees the needed space.
"""
SILENT_S = 5.0
"""The time after which an unresponsive node is abandoned, leaving its requests with unknown outcomes.

It is longer than an election.
"""
BATCH_BYTES = 256 * 1024
BATCH_REQUESTS = 512
"""The limits of one gRPC message. A larger append is sent in a message of its own."""


class _Open:
    """A write that has no outcome yet."""

    __slots__ = ("future", "in_flight", "may_repeat", "number", "sent_s", "size", "timer", "unknown", "waits", "wire")

    def __init__(self, number: int, request: Request, timer: asyncio.TimerHandle) -> None:
        """Encode the request.

        Raises:
            BadRequestError: A path is too long.
            TypeError, ValueError: A value does not fit its protobuf field.
        """
        source = request.fork.source if isinstance(request, CreateRequest) and request.fork is not None else ""
        if max(len(request.path), len(source)) > MOST_PATH:
            # An oversized message would fail the stream, and every request on it.
            raise errors.BadRequestError(f"path is longer than {MOST_PATH} characters", "path", "path_too_long")
        self.number, self.timer = number, timer
        self.future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self.wire = codec.write(number, request, current_traceparent())
        self.size = OVERHEAD_BYTES + (len(request.body) if not isinstance(request, DeleteRequest) else 0)
        self.may_repeat = not isinstance(request, AppendRequest) or request.is_idempotent
        """Whether the request is safe to apply twice."""
        self.in_flight = False
        """Whether the request was sent on the current stream and awaits its response."""
        self.sent_s = 0.0
        """The event loop time at which it was last sent."""
        self.unknown = False
        """Whether an earlier attempt has an unknown outcome."""
        self.waits = False
        """Whether the request is waiting for a retry delay to pass."""


class Writer:
    """The sender of all of a client's writes, which batches, retries and fails over."""

    def __init__(
        self,
        routes: Routes,
        stub: Stub,
        metadata: Metadata,
        *,
        waits_for_room: bool = True,
    ) -> None:
        """Initialize the writer. The stream opens with the first request."""
        self._waits_for_room = waits_for_room
        self._routes = routes
        self._stub = stub
        self._metadata = metadata
        self._open: dict[int, _Open] = {}
        self._unsent: deque[_Open] = deque()
        self._last = 0
        self._wake = asyncio.Event()
        """Set when there may be requests to send."""
        self._running: asyncio.Task[None] | None = None
        self._backoff = Backoff(SystemRandom().random)
        self._refused: list[_Open] = []
        """Requests that await a short retry delay. Nothing is sent meanwhile, so that they are not overtaken."""
        self._resting: asyncio.TimerHandle | None = None
        self._leaves = False
        """Whether the stream is draining: nothing more is sent, and it closes once no request is in flight."""
        self._moves = False
        """Whether the drain is planned, as after a leader change, so that the node does not count as failed."""
        self._target: str | None = None
        """The node that the current stream is connected to."""
        self._left = asyncio.Event()
        """Set to close the current stream now."""
        self._answered_s = 0.0
        """The time of the last response on this stream, or of its start."""
        self._silent_s = 0.0
        """The send time of the first request that timed out with no response of any kind since, or 0."""
        self._trouble = ""
        """The most recent problem, for error messages."""
        self._most_bytes: int | None = None
        """The current node's append size limit, or None until it is known."""
        self._closed = False

    def send(self, request: Request, timeout_s: float) -> "asyncio.Future[Any]":
        """Queue a request. The returned future resolves within ``timeout_s`` seconds.

        Raises:
            ClientClosedError: The writer is closed.
            BadRequestError: A path is too long.
            TypeError, ValueError: A value does not fit its protobuf field.
        """
        if self._closed:
            raise errors.ClientClosedError("this client was closed")
        loop = asyncio.get_running_loop()
        number = self._last + 1
        timer = loop.call_later(timeout_s, self._too_late, number, timeout_s)
        try:
            operation = _Open(number, request, timer)
        except BaseException:
            timer.cancel()
            raise
        self._last = number
        self._open[number] = operation
        self._unsent.append(operation)
        self._wake.set()
        if self._running is None:
            self._running = loop.create_task(self._run(), name="durable-streams-writer")
        return operation.future

    def lead(self, target: str) -> None:
        """Switch to a new leader once the requests in flight have their responses."""
        if self._target is not None and self._target != target:
            self._leaves = self._moves = True
            self._leave_if_done()

    async def aclose(self) -> None:
        """Close the stream and fail all pending operations."""
        self._closed = True
        if self._running is not None:
            self._running.cancel()
            await asyncio.wait({self._running})
        for operation in list(self._open.values()):
            self._give_up(operation, "the client was closed", errors.ClientClosedError)

    # -------------------------------------------------------------------------------------------------------- outcomes

    def _settle(self, operation: _Open, outcome: codec.Written) -> None:
        self._open.pop(operation.number, None)
        operation.timer.cancel()
        if operation.future.done():
            return  # The caller cancelled it.
        if isinstance(outcome, DurableStreamError):
            operation.future.set_exception(outcome.after_another() if operation.unknown else outcome)
        elif isinstance(outcome, AppendResult | CreateResult) and operation.unknown:
            operation.future.set_result(replace(outcome, resent=True))
        else:
            operation.future.set_result(outcome)

    def _give_up(self, operation: _Open, why: str, otherwise: type[DurableStreamError]) -> None:
        if operation.in_flight or operation.unknown:
            self._settle(operation, errors.OutcomeUnknownError(f"{why}; it may or may not have happened"))
        else:
            self._settle(operation, otherwise(f"{why}; nothing was stored"))

    def _too_late(self, number: int, timeout_s: float) -> None:
        operation = self._open[number]
        if operation.in_flight and operation.sent_s >= self._answered_s:
            # The node has not responded since. It may be waiting for an election, or its process may be hung while gRPC
            # still answers pings.
            self._silent_s = self._silent_s or operation.sent_s
            if asyncio.get_running_loop().time() - self._silent_s >= SILENT_S:
                self._trouble = "the node is unresponsive"
                self._left.set()
        why = f"no response within {timeout_s:g} s{f': {self._trouble}' if self._trouble else ''}"
        self._give_up(operation, why, errors.UnavailableError)
        self._leave_if_done()

    def _answered(self, reply: pb.WriteResponse) -> None:
        operation = self._open.get(reply.request_id)
        if operation is None:
            return
        operation.in_flight = False
        outcome = codec.written(reply)
        match outcome:
            case errors.UnavailableError():
                self._leaves, self._trouble = True, str(outcome)
                now = asyncio.get_running_loop().time()
                if not (operation.unknown or may_end_in_time(now - operation.sent_s, operation.timer.when() - now)):
                    self._settle(operation, outcome)  # Otherwise it is resent, in order, on the next stream.
            case errors.StorageFullError():
                self._settle(operation, outcome)
            case errors.OverloadedError() if not self._waits_for_room:
                self._settle(operation, outcome)
            case errors.OverloadedError():
                self._trouble = str(outcome)
                self._again(operation, outcome.retry_after_s)
            case errors.OutcomeUnknownError() if operation.may_repeat:
                operation.unknown, self._trouble = True, str(outcome)
                self._again(operation)
            case errors.StreamNotFoundError() if operation.unknown and operation.wire.HasField("delete"):
                self._settle(operation, False)  # The earlier attempt deleted it.
            case _:
                self._backoff.reset()
                self._settle(operation, outcome)

    def _again(self, operation: _Open, after_s: float = 0.0) -> None:
        """Retry after a backoff of at least ``after_s`` seconds, together with other rejected operations."""
        operation.waits = True
        loop = asyncio.get_running_loop()
        if after_s > RESTS_S:
            loop.call_later(after_s, self._requeue, [operation])
            return
        self._refused.append(operation)
        if self._resting is not None:
            if self._resting.when() >= loop.time() + after_s:
                return
            self._resting.cancel()
        self._resting = loop.call_later(self._backoff.wait_s(after_s), self._rested)

    def _rested(self) -> None:
        self._resting = None
        again, self._refused = self._refused, []
        self._requeue(again)

    def _requeue(self, again: list[_Open]) -> None:
        for operation in again:
            operation.waits = False
        still = [each for each in again if each.number in self._open]
        self._unsent = deque(sorted([*still, *self._unsent], key=lambda each: each.number))
        self._wake.set()

    def _refuse_all(self, failure: DurableStreamError) -> None:
        """Fail all pending operations after an authentication or authorization error, which would affect each."""
        for operation in list(self._open.values()):
            if operation.in_flight or operation.unknown:
                self._give_up(operation, str(failure), type(failure))
            else:
                self._settle(operation, failure)

    # ---------------------------------------------------------------------------------------------------------- calls

    async def _run(self) -> None:
        now = asyncio.get_running_loop().time
        while True:
            while not self._unsent:
                self._wake.clear()
                await self._wake.wait()
            target = self._target = self._routes.choose_for_writes(now())
            self._leaves = self._moves = False
            self._left.clear()
            self._answered_s = begun_s = now()
            self._silent_s = 0.0
            all_told = False
            try:
                all_told = await self._converse(target)
            except grpc.aio.AioRpcError as error:
                self._trouble = f"{target}: {error.details()}"
                if error.code() in (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED):
                    self._refuse_all(failure_of(target, error))
            except TimeoutError:
                self._trouble = f"{target}: no connection within {CONNECT_S:g} s"
            except errors.UnavailableError as error:  # The token provider failed.
                self._trouble = str(error)
            self._target = None
            self._break(all_told=all_told)
            if self._moves:
                continue
            self._routes.failed(target, now())
            if self._leaves or self._answered_s == begun_s:
                await asyncio.sleep(self._backoff.wait_s())

    async def _converse(self, target: str) -> bool:
        """Run one ``Write`` stream until it ends, drains or times out.

        Return whether the node ended it cleanly, in which case it responded to every request that it accepted.
        """
        call = self._stub(target).Write(metadata=self._metadata())
        tasks: list[asyncio.Future[Any]] = []
        try:
            async with asyncio.timeout(CONNECT_S):
                told = dict(await call.initial_metadata() or ())
                if MOST_BYTES not in told:
                    await call.read()  # The node rejected the call. This raises its status.
                    return False
            self._most_bytes = int(told[MOST_BYTES])
            reading = asyncio.ensure_future(self._read_all(call))
            tasks += [reading, asyncio.ensure_future(self._left.wait()), asyncio.ensure_future(self._send_all(call))]
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if reading.done():
                reading.result()  # Raises the call's status if it failed.
            return reading.done()
        finally:
            call.cancel()
            for task in tasks:
                task.cancel()
            if tasks:
                await asyncio.wait(tasks)
                for task in tasks:
                    if not task.cancelled():
                        task.exception()

    def _leave_if_done(self) -> None:
        if self._leaves and not any(each.in_flight for each in self._open.values()):
            self._left.set()

    async def _read_all(self, call: Any) -> None:
        """Handle responses until the node ends the stream. Raises AioRpcError if the stream fails."""
        now = asyncio.get_running_loop().time
        while isinstance(replies := await call.read(), pb.WriteResponseBatch):
            self._answered_s, self._silent_s = now(), 0.0
            for reply in replies.responses:
                self._answered(reply)
            if replies.draining:
                self._leaves = self._moves = True
            self._leave_if_done()

    async def _send_all(self, call: Any) -> None:
        """Send batches until a write fails, then give the reader time to receive the call's status."""
        now = asyncio.get_running_loop().time
        with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):
            while True:
                if not self._unsent or self._leaves or self._resting is not None:
                    self._wake.clear()
                    await self._wake.wait()
                elif batch := self._batch(now()):
                    await call.write(pb.WriteRequestBatch(requests=batch))
        await asyncio.sleep(CONNECT_S)

    def _batch(self, now_s: float) -> list[pb.WriteRequest]:
        batch: list[pb.WriteRequest] = []
        size = 0
        while self._unsent and len(batch) < BATCH_REQUESTS:
            operation = self._unsent[0]
            if operation.number not in self._open:
                self._unsent.popleft()
                continue
            if operation.future.cancelled():
                self._unsent.popleft()
                self._settle(operation, False)
                continue
            if self._most_bytes is not None and operation.size > self._most_bytes + OVERHEAD_BYTES:
                # Reject it locally: an oversized message would fail the stream, and every request on it.
                self._unsent.popleft()
                self._settle(operation, errors.TooLargeError(f"body is larger than {self._most_bytes} bytes", "body"))
                continue
            size += operation.size
            if batch and size > BATCH_BYTES:
                break
            self._unsent.popleft()
            operation.in_flight, operation.sent_s = True, now_s
            batch.append(operation.wire)
        return batch

    def _break(self, *, all_told: bool) -> None:
        """After a stream ends, requeue idempotent and unaccepted operations in order, and fail the rest."""
        for operation in list(self._open.values()):
            if not operation.in_flight:
                continue
            if all_told:
                operation.in_flight = False
            elif operation.may_repeat:
                operation.in_flight, operation.unknown = False, True
            else:
                self._give_up(operation, f"the connection broke: {self._trouble}", errors.UnavailableError)
        self._unsent = deque(each for each in self._open.values() if not each.waits)


def current_traceparent() -> str:
    """Return the W3C ``traceparent`` of the current span, or an empty string if there is no sampled span.

    This never imports OpenTelemetry: a program that creates spans has already done so.
    """
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None:
        return ""
    span = trace.get_current_span().get_span_context()
    return f"00-{span.trace_id:032x}-{span.span_id:016x}-{span.trace_flags:02x}" if span.trace_flags.sampled else ""
