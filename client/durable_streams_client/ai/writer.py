"""Answers are written to their end, also when nobody waits for them: tasks that belong to the application."""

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
"""Before the end of an answer is told again that could not be stored."""
DRAIN_S = 20.0
FAILED = "The answer broke off. Please try again."
"""What readers are told: an exception may say more than they should know."""
STOP = {"type": "CUSTOM", "name": "durable-streams.stop", "value": None}
"""An event of AG-UI by which any process stops an answer in a stream that goes on."""
STOP_NAME = b'"durable-streams.stop"'
"""As it stands in a page; only a page that has it is looked at."""
GONE = (StreamClosedError, StreamNotFoundError)


class Endings(Protocol):
    """How a protocol says that an answer did not come to its end."""

    def saw(self, chunk: Chunk) -> Chunk | None:
        """A chunk on its way, as it is to be stored; None: it is not for pages."""
        ...

    def failed(self, text: str) -> Sequence[Chunk]:
        """What made it broke off."""
        ...

    def stopped(self) -> Sequence[Chunk]:
        """Somebody wanted no more of it."""
        ...


class Writing:
    """The answers that a process writes. A context manager, for the life of the application."""

    def __init__(self, drain_s: float = DRAIN_S, describe: Callable[[Exception], str] = lambda _: FAILED) -> None:
        """How it ends.

        Args:
            drain_s: so long (seconds) the end of the application waits for answers that are under way; then they are
                stopped, and say so.
            describe: what readers are told of an exception.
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
        """Write an answer to the end of a stream; with ``closes`` the stream is of it alone.

        Whoever closes the stream, or adds ``STOP`` to it behind ``since``, stops it. The task ends with the offset
        behind the answer.
        """
        writing = self._write(stream, since, source, endings, closes=closes)
        task = asyncio.create_task(writing, name=f"answer {stream.path}")
        self._tasks.add(task)
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: "asyncio.Task[Offset]") -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("an answer could not be stored: %s", task.get_name(), exc_info=error)

    async def _write(
        self, stream: Stream, since: Offset, source: AsyncIterable[Any], endings: Endings, *, closes: bool
    ) -> Offset:
        producer = stream.producer()
        last: Sequence[Chunk] = ()
        # A model may think for long: that nobody wants its answer any more is known before it says something.
        stopped, task = asyncio.ensure_future(_until_stopped(stream, since)), asyncio.current_task()
        answering = True

        def stop(done: "asyncio.Future[None]") -> None:
            # Whoever may write and not read cannot see it: the answer goes on.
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
            return ""  # It was stopped elsewhere, which is said there.
        except Exception as error:  # A chunk is nothing that can be stored, or nobody stored it.
            log.exception("an answer could not be stored")
            answering = False
            with contextlib.suppress(DurableStreamError):
                await producer.flush()
            last, producer = endings.failed(self._describe(error)), stream.producer()
        finally:
            answering = False  # What is left is to say how it ended: nobody stops that.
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
                    if closes:  # Without a word: that takes no room.
                        await stream.close()
                    raise
                # Readers would wait for ever: it is said as soon as it can be.
                log.warning("how an answer ended could not be stored, and is tried again: %s", error)
                await asyncio.sleep(AGAIN_S)
                last, producer = last or endings.failed(self._describe(error)), stream.producer()

    async def _told(self, source: AsyncIterable[Any], endings: Endings) -> AsyncIterator[Chunk]:
        """The chunks of the answer; of one that breaks off, that it did."""
        try:
            async with aclosing(cast("Any", chunks_of(source))) as chunks:
                async for chunk in chunks:
                    yield chunk
        except Exception as error:
            log.exception("an answer broke off")
            for chunk in endings.failed(self._describe(error)):
                yield chunk


async def _until_stopped(stream: Stream, since: Offset) -> None:
    """Until nobody may add to it, or somebody wants no more. Raises DurableStreamError: it cannot be read."""
    with contextlib.suppress(*GONE):
        async with stream.follow(since) as pages:
            async for page in pages:
                if STOP_NAME in page.data and STOP in page.json():
                    return
