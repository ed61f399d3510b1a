"""Background tasks that write model responses to completion, even after the HTTP client has disconnected."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterable, AsyncIterator, Callable, Sequence
from contextlib import aclosing
from types import TracebackType
from typing import Any, Protocol, Self, cast

from durable_streams_client._internal.encoding import dumped
from durable_streams_client.ai.chunks import Chunk, chunks_of
from durable_streams_client.errors import DurableStreamError, StreamClosedError, StreamNotFoundError
from durable_streams_client.streams.stream import Stream
from durable_streams_client.types import Offset

log = logging.getLogger(__name__)

COMPACT = (",", ":")
AGAIN_S = 5.0
"""The delay before retrying a failed write of a response's final chunks."""
DRAIN_S = 20.0
FAILED = "The response was interrupted. Please try again."
"""The default error text for readers. It is generic because an exception can contain secrets."""
STOP = {"type": "CUSTOM", "name": "durable-streams.stop", "value": None}
"""The AG-UI event with which any process can stop a response without closing its stream."""
STOP_NAME = b'"durable-streams.stop"'
"""The encoded name of ``STOP``. Only pages that contain these bytes are parsed."""
GONE = (StreamClosedError, StreamNotFoundError)


class Endings(Protocol):
    """The parts of writing a response that depend on the frontend protocol."""

    def saw(self, chunk: Chunk) -> Chunk | None:
        """Return the chunk in the form to store, or None if browsers must not see it."""
        ...

    def failed(self, text: str) -> Sequence[Chunk]:
        """Return the chunks that end a failed response, with ``text`` as the error message."""
        ...

    def stopped(self) -> Sequence[Chunk]:
        """Return the chunks that end a response that was stopped."""
        ...


class Writing:
    """The owner of a process's response tasks. Use it as a context manager for the application's lifetime."""

    def __init__(self, drain_s: float = DRAIN_S, describe: Callable[[Exception], str] = lambda _: FAILED) -> None:
        """Configure shutdown and error reporting.

        Args:
            drain_s: How long exiting the context waits for responses in flight, in seconds. Responses that are still
                running are then stopped, and their streams record that.
            describe: A function that converts an exception to the error text for readers.
        """
        self._drain_s = drain_s
        self._describe = describe
        self._tasks: set[asyncio.Task[Offset]] = set()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=self._drain_s)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _begin(
        self, stream: Stream, since: Offset, source: AsyncIterable[Any], endings: Endings, *, closes: bool
    ) -> "asyncio.Task[Offset]":
        """Start a task that appends a response to a stream.

        The task stops early if another client closes the stream or appends ``STOP`` after ``since``. If ``closes`` is
        true, the stream holds only this response, and the task closes it. The task's result is the offset just after
        the response, or an empty string if that is unknown.
        """
        writing = self._write(stream, since, source, endings, closes=closes)
        task = asyncio.create_task(writing, name=f"response {stream.path}")
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: "asyncio.Task[Offset]") -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("response task failed", exc_info=error, extra={"fields": {"task": task.get_name()}})

    async def _write(
        self, stream: Stream, since: Offset, source: AsyncIterable[Any], endings: Endings, *, closes: bool
    ) -> Offset:
        producer = stream.producer()
        last: Sequence[Chunk] = ()
        # Watch the stream concurrently, so that a stop takes effect even while the model produces no output.
        stopped, task = asyncio.ensure_future(_until_stopped(stream, since)), asyncio.current_task()
        answering = True

        def stop(done: "asyncio.Future[None]") -> None:
            # A client that may append but not read cannot detect a stop. Its response continues.
            if not done.cancelled() and done.exception() is None and answering and task is not None:
                task.cancel()

        stopped.add_done_callback(stop)
        try:
            async with aclosing(cast("Any", self._told(source, endings))) as chunks:
                async for chunk in chunks:
                    if (stored := endings.saw(chunk)) is not None:
                        await producer.append(dumped(stored, COMPACT, strict=True))
        except asyncio.CancelledError:
            last = endings.stopped()
        except GONE:
            return ""  # Another client closed or deleted the stream, which already ends the response for readers.
        except Exception as error:  # A chunk cannot be serialized, or the append failed.
            log.exception("failed to store model response", extra={"fields": {"stream": stream.path}})
            answering = False
            with contextlib.suppress(DurableStreamError):
                await producer.flush()
            last, producer = endings.failed(self._describe(error)), stream.producer()
        finally:
            answering = False  # Only the final chunks remain, and a stop must not cancel them.
            stopped.cancel()
        while True:
            try:
                acknowledged = [await producer.append(dumped(chunk, COMPACT)) for chunk in last]
                if closes:
                    return (await producer.close_stream()).next_offset
                await producer.flush()
                return acknowledged[-1].result().next_offset if acknowledged else ""
            except GONE:
                return ""
            except DurableStreamError as error:
                if not (error.retryable or error.maybe_applied):
                    if closes:  # A close without data needs no disk space or quota.
                        await stream.close()
                    raise
                # Readers would wait forever without the final chunks, so retry until they are stored.
                log.warning(
                    "failed to store end of model response; retrying",
                    exc_info=error,
                    extra={"fields": {"stream": stream.path}},
                )
                await asyncio.sleep(AGAIN_S)
                last, producer = last or endings.failed(self._describe(error)), stream.producer()

    async def _told(self, source: AsyncIterable[Any], endings: Endings) -> AsyncIterator[Chunk]:
        """Yield the chunks of ``source``, followed by the protocol's error chunks if it raises."""
        try:
            async with aclosing(cast("Any", chunks_of(source))) as chunks:
                async for chunk in chunks:
                    yield chunk
        except Exception as error:
            log.exception("model response source failed")
            for chunk in endings.failed(self._describe(error)):
                yield chunk


async def _until_stopped(stream: Stream, since: Offset) -> None:
    """Wait until the stream is closed or deleted, or contains ``STOP`` after ``since``.

    Raises:
        DurableStreamError: The stream cannot be read.
    """
    with contextlib.suppress(*GONE):
        async with stream.follow(since) as pages:
            async for page in pages:
                if STOP_NAME in page.data and STOP in page.json():
                    return
