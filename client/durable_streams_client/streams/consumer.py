"""The consumer, which tails a stream and resumes after node failures, and its offset stores."""

import asyncio
import json
import os
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Protocol, Self

from durable_streams_client.streams.cursor import DeliveryCursor
from durable_streams_client.streams.fetcher import PageFetcher
from durable_streams_client.streams.handle import StreamHandle
from durable_streams_client.transport.session import Session
from durable_streams_client.types import NOW, START, Offset, Page, ReadBounds
from durable_streams_common.fsync import delete_temporary_files, open_atomic
from durable_streams_common.home import expand_home
from durable_streams_common.text_files import read_text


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

_THREAD_LOCK = threading.Lock()


@contextmanager
def _lock_file(path: Path) -> Iterator[None]:
    """Lock a file against other threads and, except on Windows, against other processes."""
    with _THREAD_LOCK:
        if sys.platform == "win32":
            yield
            return
        with path.with_name(path.name + ".lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield


class FileOffsetStore:
    """An ``OffsetStore`` in a JSON file that is replaced atomically.

    Several stores may share the file. They coordinate through a ``.lock`` file next to it. On Windows, all
    stores of one file must be in the same process.
    """

    def __init__(self, path: str | Path) -> None:
        """Configure the store without opening the file.

        Args:
            path: The file, which is created on the first save. Its directory must exist. ``~`` is expanded.

        Raises:
            ValueError: ``path`` starts with ``~/``, and the file exists in a directory that is named ``~``.
        """
        self._path = Path(expand_home(path))
        self._has_cleaned_up = False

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
        return (await asyncio.to_thread(self._load)).get(name)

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

    def _load(self) -> dict[str, Offset]:
        if sys.platform == "win32":  # Windows cannot replace a file while it is open.
            with _lock_file(self._path):
                return self._read()
        return self._read()

    def _resolve(self) -> Path:
        """Return the path without symbolic links, so that all links to one file share its lock."""
        if sys.platform == "win32":  # Resolving opens the file.
            with _lock_file(self._path):
                return Path(os.path.realpath(self._path))
        return Path(os.path.realpath(self._path))

    def _read(self) -> dict[str, Offset]:
        try:
            offsets = json.loads(read_text(self._path))
        except FileNotFoundError:
            return {}
        if not isinstance(offsets, dict) or not all(isinstance(offset, str) for offset in offsets.values()):
            raise ValueError(f"{self._path} is not an offset file: expected a JSON object of strings")
        return offsets

    def _write(self, name: str, offset: Offset) -> None:
        path = self._resolve()
        # Lock in the worker thread, which keeps running if the awaiting task is cancelled.
        with _lock_file(path):
            offsets = {**self._read(), name: offset}
            if not self._has_cleaned_up:
                delete_temporary_files(path)
                self._has_cleaned_up = True
            with open_atomic(path) as file:
                file.write(json.dumps(offsets, indent=1).encode())


class Consumer:
    """An iterator over the pages of one stream, in order and without gaps. Created by ``Stream.consume``.

    ::

        async for page in stream.consume():
            ...
            # To resume after a restart, store page.next_offset.

    Each page contains at least one append, and only complete appends. Iteration ends after the last page of a closed
    stream. After a ``break`` or a timeout, iterating again continues with the next item. ``async with`` or ``aclose``
    cancels the underlying request.

    The consumer retries transient failures on other nodes. Iteration raises ``StreamNotFoundError`` if the stream is
    missing, ``RetentionGoneError`` if the offset is no longer retained, and ``UnavailableError`` after
    ``retry_timeout_s`` seconds of failures. If the stream was deleted and created again, it raises one of the first
    two.
    """

    def __init__(
        self,
        session: Session,
        stream: StreamHandle,
        offset: Offset | None,
        max_bytes: int,
        bounds: ReadBounds,
        store: OffsetStore | None,
        name: str,
        retry_timeout_s: float | None,
    ) -> None:
        self._cursor = DeliveryCursor(offset)
        self._store = store
        self._name = name
        # A bound method would form a reference cycle, which keeps the request of a dropped consumer open.
        resolve_start = partial(_resolve_start, offset, store, name)
        self._fetcher = PageFetcher(session, stream, resolve_start, max_bytes, bounds, retry_timeout_s)

    @property
    def offset(self) -> Offset | None:
        """The offset before which all data was yielded, or None until the start offset is resolved."""
        return self._cursor.offset

    @property
    def up_to_date(self) -> bool:
        """Whether all data up to the stream's tail was yielded, as of the last response."""
        return self._cursor.up_to_date

    @property
    def lag_bytes(self) -> int | None:
        """The number of bytes after the last completely yielded page, or None if the server did not report it."""
        return self._cursor.lag_bytes

    @property
    def closed(self) -> bool:
        """Whether the stream is closed and fully consumed."""
        return self._cursor.closed

    def __aiter__(self) -> Self:
        self._fetcher.resume()
        return self

    async def __anext__(self) -> Page:
        while await self._fill_cursor():
            for page in self._cursor.take_page():
                return page
        raise StopAsyncIteration

    async def _fill_cursor(self) -> bool:
        """Fetch a page unless one awaits delivery. Return False at the end of the iteration."""
        if not self._cursor.has_page and (page := await anext(self._fetcher, None)) is not None:
            self._cursor.add(page)
        return self._cursor.has_page

    # ------------------------------------------------------------------------------------------------- other iterators

    def iter_bytes(self) -> AsyncIterator[bytes]:
        """Iterate over the raw data.

        Yields:
            The data of each page. For a JSON stream, this is an array of the page's messages.
        """
        return _ItemIterator(self, lambda: (page.data for page in self._cursor.take_page()))

    def iter_text(self, encoding: str = "utf-8") -> AsyncIterator[str]:
        """Iterate over the data as text. Characters that span two appends are decoded correctly.

        Args:
            encoding: The text encoding.

        Yields:
            The text of each page.

        Raises:
            UnicodeDecodeError: The data is invalid in this encoding, or the stream is closed within a character.
        """
        return _ItemIterator(self, lambda: self._cursor.take_text(encoding))

    def iter_json(self) -> AsyncIterator[Any]:
        """Iterate over the messages of a JSON stream.

        ``offset`` passes a page when its last message is yielded. After a ``commit`` in the middle of a page, a restart
        therefore repeats that page from its first message.

        Yields:
            Each decoded message.

        Raises:
            ValueError: The stream is not a JSON stream.
        """
        return _ItemIterator(self, self._cursor.take_messages)

    # ----------------------------------------------------------------------------------------- committing and closing

    async def commit(self) -> None:
        """Save ``offset`` in the offset store. A commit never covers data that was not yielded yet.

        Raises:
            ValueError: The consumer has no offset store.
        """
        await self.commit_offset(self.offset)

    async def commit_offset(self, offset: Offset | None) -> None:
        """Save an explicit offset in the offset store.

        Args:
            offset: The offset before which all data is processed. If it is None or ``NOW``, nothing is saved.

        Raises:
            ValueError: The consumer has no offset store.
        """
        if self._store is None:
            raise ValueError("cannot commit: this consumer has no store; pass store= to Stream.consume")
        if offset is not None and offset != NOW:  # After a restart, `NOW` would skip everything appended meanwhile.
            await self._store.save(self._name, offset)

    async def aclose(self) -> None:
        """Cancel the underlying request and end any iteration in progress. Iterating again reconnects."""
        await self._fetcher.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


async def _resolve_start(offset: Offset | None, store: OffsetStore | None, name: str) -> Offset:
    if offset is not None:
        return offset
    committed = await store.load(name) if store is not None else None
    return committed if committed is not None else START


class _ItemIterator[T](AsyncIterator[T]):
    """The items of a consumer's pages. Unlike an async generator, it continues after a cancellation.

    A ``ShieldedIterator`` would move the cursor in the background, so that a commit could cover undelivered items.
    """

    def __init__(self, consumer: Consumer, take_items: Callable[[], Iterator[T]]) -> None:
        self._consumer = aiter(consumer)
        self._take_items = take_items
        self._items: Iterator[T] = iter(())

    async def __anext__(self) -> T:
        while True:
            for item in self._items:
                return item
            if not await self._consumer._fill_cursor():
                raise StopAsyncIteration
            self._items = self._take_items()

    async def aclose(self) -> None:
        """Cancel the underlying request."""
        await self._consumer.aclose()
