"""The consumer, which tails a stream and resumes after node failures, and its offset stores."""

import asyncio
import codecs
import contextlib
import json
import sys
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import SystemRandom
from types import TracebackType
from typing import TYPE_CHECKING, Any, Protocol, Self

from durable_streams_client._internal.retry import Backoff
from durable_streams_client.errors import DurableStreamError, StreamNotFoundError, UnavailableError
from durable_streams_client.transport.session import Session
from durable_streams_client.types import START, Offset, Page

if TYPE_CHECKING:
    from durable_streams_client.streams.stream import Stream


class OffsetStore(Protocol):
    """Storage for committed consumer offsets, keyed by consumer name.

    Implement it to keep offsets in the same database as the results of processing.
    """

    async def load(self, name: str) -> Offset | None:
        """Load a consumer's committed offset.

        Args:
            name: The consumer's name.

        Returns:
            The offset, or None if the consumer has never committed.
        """
        ...

    async def save(self, name: str, offset: Offset) -> None:
        """Store a consumer's committed offset.

        Args:
            name: The consumer's name.
            offset: The offset before which all data is processed.
        """
        ...


if sys.platform != "win32":
    import fcntl

_WRITE_LOCK = threading.Lock()


@contextmanager
def _lock_file(path: Path) -> Iterator[None]:
    """Lock a file against other threads and, except on Windows, against other processes."""
    with _WRITE_LOCK:
        if sys.platform == "win32":
            yield
            return
        with path.with_name(path.name + ".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield


class FileOffsetStore:
    """An ``OffsetStore`` in a JSON file that is replaced atomically.

    Several stores may share the file. They coordinate through a ``.lock`` file next to it.
    """

    def __init__(self, path: str | Path) -> None:
        """Configure the store without opening the file.

        Args:
            path: The file, which is created on the first save. Its directory must exist.
        """
        self._path = Path(path)

    async def load(self, name: str) -> Offset | None:
        """Load a consumer's committed offset.

        Args:
            name: The consumer's name.

        Returns:
            The offset, or None if the consumer has never committed.

        Raises:
            ValueError: The file is not an offset file.
            OSError: The file cannot be read.
        """
        return (await asyncio.to_thread(self._read)).get(name)

    async def save(self, name: str, offset: Offset) -> None:
        """Store a consumer's committed offset.

        Args:
            name: The consumer's name.
            offset: The offset before which all data is processed.

        Raises:
            ValueError: The file is not an offset file.
            OSError: The file cannot be written.
        """
        await asyncio.to_thread(self._write, name, offset)

    def _read(self) -> dict[str, Offset]:
        try:
            offsets = json.loads(self._path.read_text(encoding="utf-8"))
        except FileNotFoundError:
            return {}
        if not isinstance(offsets, dict) or not all(isinstance(offset, str) for offset in offsets.values()):
            raise ValueError(f"{self._path} is not an offset file: expected a JSON object of strings")
        return offsets

    def _write(self, name: str, offset: Offset) -> None:
        # Lock in the worker thread, which keeps running if the awaiting task is cancelled.
        with _lock_file(self._path):
            temporary = self._path.with_name(self._path.name + ".new")
            temporary.write_text(json.dumps({**self._read(), name: offset}, indent=1), encoding="utf-8")
            temporary.replace(self._path)


class Consumer:
    """An iterator over the pages of one stream, in order and without gaps. Created by ``Stream.consume``.

    ::

        async for page in stream.consume():
            ...
            # To resume after a restart, store page.next_offset.

    Each page contains at least one append, and only complete appends. Iteration ends after the last page of a closed
    stream. After a ``break``, iterating again continues at the next page. ``async with`` or ``aclose`` cancels the
    underlying request.

    The consumer retries transient failures on other nodes. Iteration raises ``StreamNotFoundError`` if the stream is
    missing or was replaced, ``RetentionGoneError`` if the offset is no longer retained, and ``UnavailableError`` after
    ``retry_timeout_s`` seconds of failures.
    """

    def __init__(
        self,
        session: Session,
        stream: "Stream",
        offset: Offset | None,
        max_bytes: int,
        store: OffsetStore | None,
        name: str,
        retry_timeout_s: float | None,
    ) -> None:
        self._session = session
        self._stream = stream
        self.offset = offset
        """The offset of the next page, or None until the start offset is resolved."""
        self.up_to_date = False
        """Whether the last response reached the stream's tail."""
        self.lag_bytes: int | None = None
        """The number of bytes after ``offset`` as of the last response, or None if the server did not report it."""
        self.closed = False
        """Whether the stream is closed and fully consumed."""
        self._max_bytes = max_bytes
        self._store = store
        self._name = name
        self._retry_timeout_s = retry_timeout_s
        self._stream_id = ""
        self._pages: AsyncGenerator[Page, None] | None = None
        self._fetch: asyncio.Future[Page] | None = None
        self._stopped = False
        """Set by ``aclose`` to end an iteration that runs in another task."""
        self._backoff = Backoff(SystemRandom().random)

    def __aiter__(self) -> Self:
        self._stopped = False
        return self

    async def __anext__(self) -> Page:
        if self.offset is None:
            committed = await self._store.load(self._name) if self._store is not None else None
            self.offset = committed if committed is not None else START
        loop = asyncio.get_running_loop()
        failing_since_s: float | None = None
        while not self.closed and not self._stopped:
            try:
                page = await self._fetch_page(self.offset)
            except DurableStreamError as error:
                await self._disconnect()
                if not error.retryable:
                    raise
                wait_s = self._backoff.next_delay_s(getattr(error, "retry_after_s", 0.0))
                # Measure from the first failure: the stream may have been idle for hours before it.
                failing_since_s = failing_since_s if failing_since_s is not None else loop.time()
                if self._retry_timeout_s is not None and loop.time() + wait_s - failing_since_s > self._retry_timeout_s:
                    raise UnavailableError(f"{error}; waited for {self._retry_timeout_s:g} s") from None
                await asyncio.sleep(wait_s)
                continue
            self._backoff.reset()
            failing_since_s = None
            if page is not None and self._advance(page):
                return page
        await self._disconnect()
        raise StopAsyncIteration

    async def _fetch_page(self, offset: Offset) -> Page | None:
        if self._pages is None:
            self._pages = self._session.transport.follow(self._stream.path, offset, self._max_bytes)
        pages = self._pages
        fetch = self._fetch = asyncio.ensure_future(anext(pages))
        try:
            return await fetch
        except StopAsyncIteration:  # The server ended this call normally.
            self._pages = None
            return None
        except asyncio.CancelledError:
            # A page arrived as the task was cancelled. Reconnect to fetch it again.
            if fetch.done() and not fetch.cancelled():
                fetch.exception()
                await self._disconnect()
            task = asyncio.current_task()
            if not self._stopped or (task is not None and task.cancelling()):
                raise
            return None
        except DurableStreamError:
            self._pages = None
            raise
        finally:
            self._fetch = None

    def _advance(self, page: Page) -> bool:
        """Update the position from a page, and return whether the page contains data."""
        if self._stream_id and page.stream_id and page.stream_id != self._stream_id:
            raise StreamNotFoundError(f"stream {self._stream.path!r} was deleted and recreated")
        self._stream_id = page.stream_id or self._stream_id
        self._stream.content_type = page.content_type or self._stream.content_type
        self.offset, self.up_to_date, self.closed = page.next_offset, page.up_to_date, page.closed
        self.lag_bytes = page.lag_bytes
        return bool(page.bodies)

    # ------------------------------------------------------------------------------------------------- other iterators

    async def iter_bytes(self) -> AsyncIterator[bytes]:
        """Iterate over the raw data.

        Yields:
            The data of each page. For a JSON stream, this is an array of the page's messages.
        """
        async for page in self:
            yield page.data

    async def iter_text(self, encoding: str = "utf-8") -> AsyncIterator[str]:
        """Iterate over the data as text. Characters that span two appends are decoded correctly.

        Args:
            encoding: The text encoding.

        Yields:
            The text of each page.

        Raises:
            UnicodeDecodeError: The data is invalid in this encoding.
        """
        decoder = codecs.getincrementaldecoder(encoding)()
        async for page in self:
            if text := decoder.decode(page.data):
                yield text

    async def iter_json(self) -> AsyncIterator[Any]:
        """Iterate over the messages of a JSON stream.

        ``offset`` advances by pages, not by messages. Calling ``commit`` in the middle of a page therefore also commits
        the page's remaining messages, and a restart skips them. To commit safely, iterate over pages.

        Yields:
            Each decoded message.

        Raises:
            ValueError: The stream is not a JSON stream.
        """
        async for page in self:
            for message in page.json():
                yield message

    # ----------------------------------------------------------------------------------------- committing and closing

    async def commit(self) -> None:
        """Save the current offset in the offset store.

        This marks the entire last page as processed, including messages that ``iter_json`` has not yet yielded.

        Raises:
            ValueError: The consumer has no offset store.
        """
        await self.commit_offset(self.offset)

    async def commit_offset(self, offset: Offset | None) -> None:
        """Save an explicit offset in the offset store.

        Args:
            offset: The offset before which all data is processed. If None, nothing is saved.

        Raises:
            ValueError: The consumer has no offset store.
        """
        if self._store is None:
            raise ValueError("cannot commit: this consumer has no store; pass store= to Stream.consume")
        if offset is not None:
            await self._store.save(self._name, offset)

    async def aclose(self) -> None:
        """Cancel the underlying request and end any iteration in progress. Iterating again reconnects."""
        self._stopped = True
        while (fetch := self._fetch) is not None:
            fetch.cancel()
            await asyncio.wait({fetch})
            await asyncio.sleep(0)  # Let the iterating task observe the cancellation.
        await self._disconnect()

    async def _disconnect(self) -> None:
        pages, self._pages = self._pages, None
        if pages is not None:
            with contextlib.suppress(DurableStreamError):
                await pages.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.aclose()
