"""Background tasks that write model responses to completion, even after the HTTP client has disconnected.

Each response is written under a writer lease. If its process dies or its producer fails, the cluster appends the
lease's final message, so this module has no cleanup or retries of its own. A stop closes the stream or fences the
producer, which the producer notices with its next append or heartbeat.
"""

import asyncio
import inspect
import logging
import math
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import aclosing
from typing import Any, Protocol, cast

from durable_streams_client.ai.chats.chunks import Chunk, ResponseSource, iter_chunks
from durable_streams_client.ai.chats.remote_calls import REMOTE_CALLS, RemoteCall
from durable_streams_client.errors import (
    DurableStreamError,
    LeaseExpiredError,
    LeaseNotHeldError,
    ModelError,
    OutcomeUnknownError,
    ProducerFencedError,
    SequenceGapError,
    StreamClosedError,
    StreamNotFoundError,
    UnsupportedPartError,
)
from durable_streams_client.streams.producer import Producer, ProducerConfig
from durable_streams_client.transport.clock import loop_time

log = logging.getLogger(__name__)

DELIVERY_TIMEOUT_S = 3600.0
"""The timeout outlasts an outage, because only the producer that sent a batch can resend it safely."""
DRAIN_TIMEOUT_S = 20.0
FLUSH_INTERVAL_S = 0.05
LEASE_DURATION_S = 30.0
"""The lease outlasts a blocking call or an overload, which are more common than a crash."""
HEARTBEAT_INTERVAL_S = 1.5
"""The longest time between two renewals. A heartbeat tells a silent response that another process has stopped it."""
FAILURE_TIMEOUT_S = 5.0
"""The time for which a shutdown tries to store the failure of a response. After that, the lease ends the response."""
CHUNKS_PER_YIELD = 8
"""The number of chunks after which a response yields to the event loop.

A source with a backlog never suspends, so it would otherwise block the appends and heartbeats of all responses.
"""
DEFAULT_ERROR_TEXT = "The answer was interrupted."
"""The default error text for readers. It is generic because an exception can contain secrets."""
SHUTDOWN_MESSAGE = "a shutdown interrupted the response"

OpenSource = Callable[[], ResponseSource]
"""A function that returns the chunks of a response. If it raises an exception, the response fails."""


def format_default_error(error: Exception) -> str:
    """Return the error text for readers. It is generic unless the user has to change a message."""
    return str(error) if isinstance(error, UnsupportedPartError) else DEFAULT_ERROR_TEXT


async def resolve[T](result: T | Awaitable[T]) -> T:
    """Return the result of a callback that may be asynchronous."""
    if inspect.isawaitable(result):
        return cast("T", await result)
    return result


class ResponseEndedError(Exception):
    """A sink's refusal of further chunks. The writer closes the source, and then calls the sink's ``finish``."""


class ResponseSink(Protocol):
    """The destination of one response, in the protocol of one frontend.

    ``finish`` and ``fail`` write the last chunks and end the lease in one append, which follows all earlier chunks.
    """

    producer: Producer

    async def append(self, chunk: Chunk) -> None:
        """Write a chunk of the source."""
        ...

    def require_complete(self) -> None:
        """Raise ``ModelError`` if the chunks of an exhausted source show that it was truncated."""
        ...

    async def finish(self) -> None:
        """End a response whose source is exhausted."""
        ...

    async def fail(self, text: str) -> None:
        """End a response with an error message."""
        ...

    def is_abort(self, chunk: Chunk) -> bool:
        """Return whether the application ends its response as stopped with this chunk."""
        ...


class ResponseWriter:
    """The owner of a process's response tasks."""

    def __init__(
        self,
        flush_interval_s: float,
        drain_timeout_s: float,
        lease_duration_s: float,
        format_error: Callable[[Exception], str],
        *,
        require_finish_reason: bool = True,
    ) -> None:
        if not 0 <= flush_interval_s < math.inf:
            raise ValueError(f"flush_interval_s must be finite and not negative, got {flush_interval_s}")
        self._flush_interval_s = flush_interval_s
        self._drain_timeout_s = drain_timeout_s
        self._require_finish_reason = require_finish_reason
        self.lease_duration_s = lease_duration_s
        self.format_error = format_error
        self.is_shutting_down = False
        self._tasks: set[asyncio.Task[Any]] = set()
        self._stop_events: dict[tuple[str, str], asyncio.Event] = {}
        """An event for each response in flight, by path and ID. It is set when this process stops the response."""

    async def close(self) -> None:
        """Wait for the responses in flight, and fail those that outlast the drain timeout."""
        self.is_shutting_down = True
        # The first cancellation fails a response. The second abandons it to its lease, if the cluster is unreachable.
        for timeout_s in (self._drain_timeout_s, FAILURE_TIMEOUT_S):
            await self._wait_for_tasks(timeout_s)
            for task in self._tasks:
                task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _wait_for_tasks(self, timeout_s: float) -> None:
        deadline_s = loop_time() + timeout_s
        while self._tasks:  # A request that is in progress can start another response.
            _, pending = await asyncio.wait(self._tasks, timeout=deadline_s - loop_time())
            if pending:
                return

    def run_in_background[T](self, work: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
        """Start a task for which a shutdown waits."""
        task = asyncio.create_task(work, name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def producer_config(self, ticks_per_append: int) -> ProducerConfig:
        """Return the configuration of a response's producer."""
        return ProducerConfig(
            linger_s=self._flush_interval_s * ticks_per_append,
            delivery_timeout_s=DELIVERY_TIMEOUT_S,
            max_heartbeat_interval_s=HEARTBEAT_INTERVAL_S,
        )

    def format_expiry(self) -> str:
        """Return the error text that readers see if the lease expires."""
        return self.format_error(LeaseExpiredError("the backend stopped writing the response"))

    def start_writing(
        self,
        path: str,
        response_id: str,
        open_source: OpenSource,
        sink: ResponseSink,
        finalize: Callable[[], Awaitable[None]] | None = None,
    ) -> asyncio.Task[None]:
        """Start a task that writes a response to the stream at ``path``.

        The task awaits ``finalize`` after the writer has ended, and logs its exception. If the writer has failed, the
        response may still be open then, until its lease expires.
        """

        async def run() -> None:
            try:
                await self._run(path, open_source, sink, stopped)
            except Exception:
                await run_finalize()
                raise
            await run_finalize()

        async def run_finalize() -> None:
            if finalize is None:
                return
            sink.producer.abort()  # Its heartbeats would keep the response open.
            try:
                await finalize()
            except Exception:
                log.exception("failed to finalize model response", extra={"fields": {"stream": path}})

        def on_done(task: asyncio.Task[None]) -> None:
            del self._stop_events[path, response_id]
            sink.producer.abort()  # If the lease is still held, it now expires and ends the response.
            if not task.cancelled() and (error := task.exception()) is not None:
                log.error("failed to store model response", exc_info=error, extra={"fields": {"stream": path}})

        stopped = self._stop_events[path, response_id] = asyncio.Event()
        task = self.run_in_background(run(), f"response {path}")
        task.add_done_callback(on_done)
        return task

    def report_failure(self, path: str, error: Exception) -> str:
        """Log the failure of a response, and return the error text for its readers."""
        log.error("model response failed", exc_info=error, extra={"fields": {"stream": path}})
        return self.format_error(error)

    def notify_stopped(self, path: str, response_id: str) -> None:
        """Close the source of a response that was stopped in its stream, if this process writes the response."""
        if stopped := self._stop_events.get((path, response_id)):
            stopped.set()

    async def _run(self, path: str, open_source: OpenSource, sink: ResponseSink, stopped: asyncio.Event) -> None:
        """Write a response. If it ends early, abort the model calls that the durable proxy would continue."""
        calls: list[RemoteCall] = []
        REMOTE_CALLS.set(calls)
        has_written_end = await self._write(path, open_source, sink, stopped)
        if not has_written_end:
            await asyncio.gather(*(call.abort() for call in calls))
        elif self.is_shutting_down:
            await asyncio.gather(*(call.abort() for call in calls if not call.is_resumable))

    async def _write(self, path: str, open_source: OpenSource, sink: ResponseSink, stopped: asyncio.Event) -> bool:
        """Write a response, and return False if another client has ended it."""
        copying = asyncio.create_task(self._copy(open_source, sink))
        # A stop must end the model call even while the model produces no output.
        producer_stopped = asyncio.create_task(sink.producer.wait_stopped())
        tasks = (copying, producer_stopped, asyncio.create_task(stopped.wait()))
        is_interrupted = False
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            # The application is shutting down, and the response is marked as failed below. The source may suppress its
            # cancellation and end normally. If all tasks were cancelled at once, it may already have done so.
            is_interrupted = not copying.done() or copying.cancelling() > 0
            # If the cluster is unreachable, no acknowledgement arrives, and the lease ends the response.
            writing = cast("asyncio.Task[None]", asyncio.current_task())
            asyncio.get_running_loop().call_later(FAILURE_TIMEOUT_S, writing.cancel)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        if stopped.is_set():
            return False
        try:
            if not producer_stopped.cancelled():
                raise producer_stopped.result()
            error = ModelError(SHUTDOWN_MESSAGE) if is_interrupted else _get_source_error(copying)
            if isinstance(error, ProducerFencedError):
                raise error  # The sink has noticed a stop before its producer did. The model has not failed.
            if isinstance(error, Exception):
                await sink.fail(self.report_failure(path, error))
            else:
                await sink.finish()
        except DurableStreamError as failure:
            if was_ended_by_other_client(failure):
                return False
            raise
        return True

    async def _copy(self, open_source: OpenSource, sink: ResponseSink) -> None:
        copied_chunks = 0
        async with aclosing(cast("Any", iter_chunks(open_source()))) as chunks:
            async for chunk in chunks:
                if self.is_shutting_down and sink.is_abort(chunk):
                    raise ModelError(SHUTDOWN_MESSAGE)
                try:
                    await sink.append(chunk)
                except ResponseEndedError:
                    return
                copied_chunks += 1
                if copied_chunks % CHUNKS_PER_YIELD == 0:
                    await asyncio.sleep(0)
        if self._require_finish_reason:
            sink.require_complete()


def _get_source_error(copying: asyncio.Task[None]) -> BaseException | None:
    if copying.cancelled():
        return ModelError("the source of the response was cancelled without a stop request")
    return copying.exception()


def was_ended_by_other_client(error: DurableStreamError) -> bool:
    """Return whether a producer failed because it was fenced, or its stream was closed, deleted or recreated."""
    rejection = error.last_error if isinstance(error, OutcomeUnknownError) else error
    if isinstance(rejection, SequenceGapError):
        return rejection.expected_seq == 0  # The stream at this path has never seen the producer.
    return isinstance(rejection, ProducerFencedError | LeaseNotHeldError | StreamClosedError | StreamNotFoundError)
