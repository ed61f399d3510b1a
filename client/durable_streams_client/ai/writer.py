"""Background tasks that write model responses to completion, even after the HTTP client has disconnected."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterable, AsyncIterator, Callable, Sequence
from contextlib import aclosing
from types import TracebackType
from typing import Any, Protocol, Self, cast

from durable_streams_client._internal.encoding import dump_json
from durable_streams_client.ai.chunks import Chunk, iter_chunks
from durable_streams_client.errors import (
    DurableStreamError,
    OutcomeUnknownError,
    SequenceGapError,
    StreamClosedError,
    StreamNotFoundError,
)
from durable_streams_client.streams.producer import Producer, ProducerConfig
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import Offset

log = logging.getLogger(__name__)

COMPACT_SEPARATORS = (",", ":")
RETRY_DELAY_S = 5.0
"""The delay before retrying a response's final chunks after an attempt that stored nothing."""
PRODUCER_CONFIG = ProducerConfig(delivery_timeout_s=3600.0)
"""The timeout outlasts an outage, because only the producer that sent a batch can resend it safely."""
DRAIN_TIMEOUT_S = 20.0
DEFAULT_ERROR_TEXT = "The response was interrupted. Please try again."
"""The default error text for readers. It is generic because an exception can contain secrets."""
STOP_EVENT = {"type": "CUSTOM", "name": "durable-streams.stop", "value": None}
"""The AG-UI event with which any process can stop a response without closing its stream."""
STOP_EVENT_NAME = b'"durable-streams.stop"'
"""The encoded name of ``STOP_EVENT``. Only pages that contain these bytes are parsed."""
STREAM_ENDED_ERRORS = (StreamClosedError, StreamNotFoundError)


class FrontendProtocol(Protocol):
    """The parts of writing a response that depend on the frontend protocol."""

    def process(self, chunk: Chunk) -> Chunk | None:
        """Return the chunk in the form to store, or None if browsers must not see it."""
        ...

    def error_chunks(self, text: str) -> Sequence[Chunk]:
        """Return the chunks that end a failed response, with ``text`` as the error message."""
        ...

    def stop_chunks(self) -> Sequence[Chunk]:
        """Return the chunks that end a response that was stopped."""
        ...


class ResponseWriter:
    """The owner of a process's response tasks. Use it as a context manager for the application's lifetime."""

    def __init__(
        self,
        drain_timeout_s: float = DRAIN_TIMEOUT_S,
        format_error: Callable[[Exception], str] = lambda _: DEFAULT_ERROR_TEXT,
    ) -> None:
        """Configure shutdown and error reporting.

        Args:
            drain_timeout_s: How long exiting the context waits for responses in flight, in seconds. Responses that are
                still running are then stopped, and their streams record that.
            format_error: A function that converts an exception to the error text for readers.
        """
        self._drain_timeout_s = drain_timeout_s
        self._format_error = format_error
        self._tasks: set[asyncio.Task[Offset]] = set()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=self._drain_timeout_s)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _start_writing(
        self,
        stream: Stream,
        start_offset: Offset,
        source: AsyncIterable[Any],
        protocol: FrontendProtocol,
        *,
        close_stream: bool,
    ) -> "asyncio.Task[Offset]":
        """Start a task that appends a response to a stream.

        The task stops early if another client closes the stream or appends ``STOP_EVENT`` after ``start_offset``. If
        ``close_stream`` is true, the stream holds only this response, and the task closes it. The task's result is the
        offset just after the response, or an empty string if that is unknown.
        """
        coroutine = self._write(stream, start_offset, source, protocol, close_stream=close_stream)
        task = asyncio.create_task(coroutine, name=f"response {stream.path}")
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: "asyncio.Task[Offset]") -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("response task failed", exc_info=error, extra={"fields": {"task": task.get_name()}})

    async def _write(
        self,
        stream: Stream,
        start_offset: Offset,
        source: AsyncIterable[Any],
        protocol: FrontendProtocol,
        *,
        close_stream: bool,
    ) -> Offset:
        producer = stream.producer(config=PRODUCER_CONFIG)
        final_chunks: Sequence[Chunk] = ()
        # Watch the stream concurrently, so that a stop takes effect even while the model produces no output.
        stop_watcher, task = asyncio.ensure_future(_wait_for_stop(stream, start_offset)), asyncio.current_task()
        is_streaming = True

        def on_stop(done: "asyncio.Future[None]") -> None:
            # A client that may append but not read cannot detect a stop. Its response continues.
            if not done.cancelled() and done.exception() is None and is_streaming and task is not None:
                task.cancel()

        stop_watcher.add_done_callback(on_stop)
        try:
            async with aclosing(cast("Any", self._iter_source(source, protocol))) as chunks:
                async for chunk in chunks:
                    if (stored := protocol.process(chunk)) is not None:
                        await producer.append(dump_json(stored, COMPACT_SEPARATORS, strict=True))
        except asyncio.CancelledError:
            final_chunks = protocol.stop_chunks()
        except STREAM_ENDED_ERRORS:
            return ""  # Another client closed or deleted the stream, which already ends the response for readers.
        except Exception as error:  # A chunk cannot be serialized, or the append failed.
            log.exception("failed to store model response", extra={"fields": {"stream": stream.path}})
            final_chunks = protocol.error_chunks(self._format_error(error))
        finally:
            is_streaming = False  # Only the final chunks remain, and a stop must not cancel them.
            stop_watcher.cancel()
        try:
            return await self._finish(stream, producer, protocol, final_chunks, close_stream=close_stream)
        except DurableStreamError as error:
            if _has_stream_ended(error):
                return ""
            if close_stream and not error.maybe_applied:  # A close without data needs no disk space or quota.
                await stream.close()
            raise

    async def _finish(
        self,
        stream: Stream,
        producer: Producer,
        protocol: FrontendProtocol,
        final_chunks: Sequence[Chunk],
        *,
        close_stream: bool,
    ) -> Offset:
        """Flush the response and store its final chunks at most once. Return the end offset, if it is known.

        The response's producer is replaced only if it has failed, because a recreated stream accepts a new producer.
        """
        try:
            await producer.flush()
        except DurableStreamError as error:
            if _has_stream_ended(error) or not (final_chunks or error.retryable or error.maybe_applied):
                raise
            final_chunks = final_chunks or protocol.error_chunks(self._format_error(error))
            producer = stream.producer(config=PRODUCER_CONFIG)
        while True:
            try:
                acks = [await producer.append(dump_json(chunk, COMPACT_SEPARATORS)) for chunk in final_chunks]
                await producer.flush()
                final_chunks = ()  # If the close fails, only the close is retried.
                if close_stream:
                    return (await producer.close_stream()).next_offset
                return acks[-1].result().next_offset if acks else ""
            except DurableStreamError as error:
                if error.maybe_applied or not error.retryable:
                    raise
                # Readers would wait forever without the final chunks, so retry until they are stored.
                log.warning(
                    "failed to store end of model response (retrying): %s",
                    error,
                    extra={"fields": {"stream": stream.path}},
                )
            await asyncio.sleep(RETRY_DELAY_S)
            producer = stream.producer(config=PRODUCER_CONFIG)

    async def _iter_source(self, source: AsyncIterable[Any], protocol: FrontendProtocol) -> AsyncIterator[Chunk]:
        """Yield the chunks of ``source``, followed by the protocol's error chunks if it raises."""
        try:
            async with aclosing(cast("Any", iter_chunks(source))) as chunks:
                async for chunk in chunks:
                    yield chunk
        except Exception as error:
            log.exception("model response source failed")
            for chunk in protocol.error_chunks(self._format_error(error)):
                yield chunk


def _has_stream_ended(error: DurableStreamError) -> bool:
    """Return whether a producer failed because its stream was closed, deleted or recreated."""
    rejection = error.last_error if isinstance(error, OutcomeUnknownError) else error
    if isinstance(rejection, SequenceGapError):
        return rejection.expected_seq == 0  # The stream at this path has never seen the producer.
    return isinstance(rejection, STREAM_ENDED_ERRORS)


async def _wait_for_stop(stream: Stream, start_offset: Offset) -> None:
    """Wait until the stream is closed or deleted, or contains ``STOP_EVENT`` after ``start_offset``.

    Raises:
        DurableStreamError: The stream cannot be read.
    """
    with contextlib.suppress(*STREAM_ENDED_ERRORS):
        async with stream.consume(start_offset) as pages:
            async for page in pages:
                if STOP_EVENT_NAME in page.data and STOP_EVENT in page.json():
                    return
