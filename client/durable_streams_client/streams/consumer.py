"""A reader that goes on: whatever node dies, it resumes where it was."""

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
    """Keeps how far readers came, by name: in a file, or where what they make of the data is kept, too."""

    async def load(self, name: str) -> Offset | None:
        """Where the reader was; None: it never said."""
        ...

    async def save(self, name: str, offset: Offset) -> None:
        """The reader has done with everything before ``offset``."""
        ...


if sys.platform != "win32":
    import fcntl

_WRITING = threading.Lock()


@contextmanager
def _alone(path: Path) -> Iterator[None]:
    """Be the only one who changes a file, of all threads and, but on Windows, of all processes."""
    with _WRITING:
        if sys.platform == "win32":
            yield
            return
        with path.with_name(path.name + ".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield


class FileOffsetStore:
    """In one JSON file, which is replaced as a whole; several stores may share it. A file ``.lock`` is beside it."""

    def __init__(self, path: str | Path) -> None:
        """``path`` need not be there; its folder must."""
        self._path = Path(path)

    async def load(self, name: str) -> Offset | None:
        """See ``OffsetStore``. Raises ValueError when the file is none of these."""
        return (await asyncio.to_thread(self._read)).get(name)

    async def save(self, name: str, offset: Offset) -> None:
        """See ``OffsetStore``. Raises OSError."""
        await asyncio.to_thread(self._write, name, offset)

    def _read(self) -> dict[str, Offset]:
        try:
            found = json.loads(self._path.read_text(encoding="utf-8"))
        except FileNotFoundError:
            return {}
        if not isinstance(found, dict) or not all(isinstance(offset, str) for offset in found.values()):
            raise ValueError(f"{self._path} holds no offsets: name another file")
        return found

    def _write(self, name: str, offset: Offset) -> None:
        with _alone(self._path):  # In the thread: whoever waits for it may be called off, and it goes on.
            fresh = self._path.with_name(self._path.name + ".new")
            fresh.write_text(json.dumps({**self._read(), name: offset}, indent=1), encoding="utf-8")
            fresh.replace(self._path)


class Follower:
    """Pages of one stream, in order and without gap; ends behind the last one of a closed stream.

    ::

        async for page in stream.follow():
            ...
            # where to go on after a restart: page.next_offset

    A page has whole appends, never none. Whoever breaks out of the loop may go on later; ``async with`` or ``aclose``
    ends the call.
    """

    def __init__(
        self,
        session: Session,
        stream: "Stream",
        offset: Offset | None,
        max_bytes: int,
        store: OffsetStore | None,
        name: str,
        patience_s: float | None,
    ) -> None:
        self._session = session
        self._stream = stream
        self.offset = offset
        """Where the next page begins; None: it is not known yet."""
        self.up_to_date = False
        """Nothing more was there when the server last said something."""
        self.lag_bytes: int | None = None
        """Bytes of the stream behind ``offset``, as far as the server said; None: it did not."""
        self.closed = False
        """The stream is closed, and all of it was read."""
        self._max_bytes = max_bytes
        self._store = store
        self._name = name
        self._patience_s = patience_s
        self._identity = ""
        self._pages: AsyncGenerator[Page, None] | None = None
        self._waiting: asyncio.Future[Page] | None = None
        self._left = False
        """Somebody ended it while another task iterated."""
        self._backoff = Backoff(SystemRandom().random)

    def __aiter__(self) -> Self:
        self._left = False
        return self

    async def __anext__(self) -> Page:
        if self.offset is None:
            found = await self._store.load(self._name) if self._store is not None else None
            self.offset = found if found is not None else START
        loop = asyncio.get_running_loop()
        failing_s: float | None = None
        while not self.closed and not self._left:
            try:
                page = await self._next(self.offset)
            except DurableStreamError as error:
                await self._hang_up()
                if not error.retryable:
                    raise
                wait_s = self._backoff.wait_s(getattr(error, "retry_after_s", 0.0))
                failing_s = failing_s if failing_s is not None else loop.time()  # Nothing may have come for hours.
                if self._patience_s is not None and loop.time() + wait_s - failing_s > self._patience_s:
                    raise UnavailableError(f"{error}; waited for {self._patience_s:g} s") from None
                await asyncio.sleep(wait_s)
                continue
            self._backoff.reset()
            failing_s = None
            if page is not None and self._takes(page):
                return page
        await self._hang_up()
        raise StopAsyncIteration

    async def _next(self, offset: Offset) -> Page | None:
        if self._pages is None:
            self._pages = self._session.transport.follow(self._stream.path, offset, self._max_bytes)
        pages = self._pages
        waiting = self._waiting = asyncio.ensure_future(anext(pages))
        try:
            return await waiting
        except StopAsyncIteration:  # The server has said all that it wanted to on one call.
            self._pages = None
            return None
        except asyncio.CancelledError:
            if waiting.done() and not waiting.cancelled():  # It came at that very moment, and nobody got it.
                waiting.exception()
                await self._hang_up()
            task = asyncio.current_task()
            if not self._left or (task is not None and task.cancelling()):
                raise
            return None
        except DurableStreamError:
            self._pages = None
            raise
        finally:
            self._waiting = None

    def _takes(self, page: Page) -> bool:
        """Whether there is something on it; what it says is known afterwards."""
        if self._identity and page.stream and page.stream != self._identity:
            raise StreamNotFoundError(f"the stream at {self._stream.path!r} is gone, and another one has its place")
        self._identity = page.stream or self._identity
        self._stream.content_type = page.content_type or self._stream.content_type
        self.offset, self.up_to_date, self.closed = page.next_offset, page.up_to_date, page.closed
        self.lag_bytes = page.lag_bytes
        return bool(page.bodies)

    # ------------------------------------------------------------------------------------------------- other iterators

    async def iter_bytes(self) -> AsyncIterator[bytes]:
        """The data, page by page."""
        async for page in self:
            yield page.data

    async def iter_text(self, encoding: str = "utf-8") -> AsyncIterator[str]:
        """The data as text; a character that is in two appends comes whole."""
        decoder = codecs.getincrementaldecoder(encoding)()
        async for page in self:
            if text := decoder.decode(page.data):
                yield text

    async def iter_json(self) -> AsyncIterator[Any]:
        """Messages, one by one. ``offset`` is behind the page that they are of."""
        async for page in self:
            for message in page.json():
                yield message

    # ------------------------------------------------------------------------------------------------------------ ends

    async def commit(self) -> None:
        """Keep that everything before ``offset`` is done with.

        Raises:
            ValueError: there is no store.
        """
        await self.save(self.offset)

    async def save(self, offset: Offset | None) -> None:
        """``commit`` up to another place; raises as that."""
        if self._store is None:
            raise ValueError("this follower has no store: give one to Stream.follow")
        if offset is not None:
            await self._store.save(self._name, offset)

    async def aclose(self) -> None:
        """End the call, and whoever iterates; iterating again begins another one."""
        self._left = True
        while (waiting := self._waiting) is not None:
            waiting.cancel()
            await asyncio.wait({waiting})
            await asyncio.sleep(0)  # Whoever waited goes on now.
        await self._hang_up()

    async def _hang_up(self) -> None:
        pages, self._pages = self._pages, None
        if pages is not None:
            with contextlib.suppress(DurableStreamError):
                await pages.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()
