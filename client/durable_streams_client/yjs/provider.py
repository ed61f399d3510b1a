"""Keeps a document the same as everybody else's, for as long as it is open."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from math import inf
from types import TracebackType
from typing import Any, Self

from pycrdt import Awareness, Doc, TransactionEvent

from durable_streams_client._internal import lib0 as frames
from durable_streams_client.client import Client
from durable_streams_client.errors import ClientClosedError, DurableStreamError, UnavailableError
from durable_streams_client.transport.http.codec import RequestHeaders
from durable_streams_client.transport.tls import Tls
from durable_streams_client.types import START, Offset, Token
from durable_streams_client.yjs.awareness import Presence
from durable_streams_client.yjs.document import BINARY, TRY_S, all_pages, batches, ensure, insist, store, url_of
from durable_streams_client.yjs.updates import Placing, missing

LINGER_S = 0.005
"""What is changed within this time is sent together."""
EMPTY = b"\0"
"""The state of a document in which nobody wrote anything."""
LEAVE_S = 5.0
"""For so long the end waits for what is not stored yet."""

log = logging.getLogger(__name__)


class YjsProvider:
    """Sends what changes in a document, and gives it what others change: ``async with``, or ``open`` and ``aclose``.

    What is changed while nobody can be reached is sent as soon as somebody can; so is what the document had before this
    was opened, and the server has not.
    """

    def __init__(
        self,
        doc: Doc[Any],
        base_url: str,
        name: str,
        *,
        awareness: Awareness | None = None,
        token: Token | None = None,
        headers: RequestHeaders | None = None,
        tls: Tls | None = None,
    ) -> None:
        """Nothing is asked yet.

        Args:
            doc: is changed on the event loop on which this was opened, by whoever wants to. What comes from others has
                the origin ``merging.OTHERS``.
            base_url: ``http(s)://HOST/v1/yjs/SERVICE``, as browsers have it.
            name: of the document; it is made if it is not there.
            awareness: who else is there, and what they say of themselves; None: nobody is told of this one.
            token: see ``Client``.
            headers: see ``Client``.
            tls: see ``Client``.
        """
        self._doc = doc
        url = url_of(base_url)
        self._client = Client(url, token=token, headers=headers, tls=tls, timeout_s=TRY_S)
        self._stream = self._client.stream(name, content_type=BINARY)
        self._presence = Presence(awareness, url, name, token, headers, tls) if awareness is not None else None
        self._placing = Placing(doc)
        self._is_placing = False
        self._unsent: list[bytes] = []
        self._some = asyncio.Event()
        self._current = False
        """All that was there when this was opened has come."""
        self._offset: Offset = START
        self._moved = asyncio.Event()
        """Something came, was stored, or ended."""
        self._watching: Any = None
        self._running: asyncio.Task[None] | None = None
        self._error: BaseException | None = None
        """Why it ended by itself."""
        self._closing: asyncio.Task[None] | None = None

    def open(self) -> None:
        """Begin; on a running event loop. Raises ClientClosedError: it was closed, and another one has to be made."""
        if self._closing is not None:
            raise ClientClosedError("this provider was closed: make another one")
        if self._running is None:
            self._watching = self._doc.observe(self._changed)
            self._running = asyncio.create_task(self._run())
            self._running.add_done_callback(self._ended)

    async def synced(self) -> None:
        """Return when the document has all that others had stored before, and all that was changed here is stored.

        Raises:
            DurableStreamError: that will never be, as of a document that was deleted, or that this may not change.
        """
        await self._until(self._is_stored)
        self._check()
        end = (await insist(self._stream.head, inf)).offset
        await self._until(lambda: self._offset >= end)

    async def aclose(self) -> None:
        """End. Waits up to five seconds for what is not stored yet.

        Raises:
            DurableStreamError: some of what was changed here could not be stored.
        """
        if self._closing is None:  # In a task of its own: whoever is called off while he waits leaves nothing open.
            self._closing = asyncio.create_task(self._close())
        await asyncio.shield(self._closing)

    async def ended(self) -> None:
        """Return when it is closed.

        Raises:
            DurableStreamError: why it ended by itself, as when the document was deleted, or a token has expired.
        """
        with suppress(ClientClosedError):
            await self._until(lambda: False)

    async def __aenter__(self) -> Self:
        self.open()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            await self.aclose()
        except DurableStreamError as lost:
            if error is None:
                raise
            log.warning("%s", lost)  # What the block raised comes first.

    async def _close(self) -> None:
        try:
            async with asyncio.timeout(LEAVE_S):
                if self._running is not None:
                    await self._until(lambda: self._is_stored() or self._doc.get_state() == EMPTY)
        except TimeoutError:
            raise UnavailableError(f"not all changes of {self._stream.path} could be stored") from None
        finally:
            running, self._running = self._running, None
            if running is not None:
                self._doc.unobserve(self._watching)
                running.cancel()
                await asyncio.wait({running})
            if self._presence is not None:
                await self._presence.aclose()
            await self._client.aclose()

    def _ended(self, running: asyncio.Task[None]) -> None:
        if not running.cancelled():
            self._error = running.exception()
            known = isinstance(self._error, DurableStreamError)
            why = None if known else self._error
            log.error("the document %s is no longer kept the same: %s", self._stream.path, self._error, exc_info=why)
        self._moved.set()

    async def _until(self, holds: Callable[[], bool]) -> None:
        while not holds():
            self._check()
            self._moved.clear()
            await self._moved.wait()

    def _check(self) -> None:
        if self._error is not None:
            raise self._error
        if self._running is None:
            raise ClientClosedError("this provider is not open")

    def _is_stored(self) -> bool:
        return self._current and not self._unsent

    def _changed(self, event: TransactionEvent) -> None:
        if not self._is_placing:
            self._send(event.update)

    def _send(self, update: bytes) -> None:
        self._unsent.append(update)
        self._some.set()

    async def _run(self) -> None:
        await ensure(self._stream)
        theirs: Doc[Any] = Doc()
        before = Placing(theirs)
        async for page in all_pages(self._stream):
            self._place(page.data, page.next_offset)
            before.place(frames.split(page.data))
        if (lacks := missing(self._doc, theirs)) is not None:
            self._send(lacks)
        self._current = True
        self._moved.set()
        del theirs, before
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._follow())
                tasks.create_task(self._write())
                if self._presence is not None:
                    tasks.create_task(self._presence.run())
        except ExceptionGroup as errors:  # One of them ends all.
            raise errors.exceptions[0] from None

    async def _follow(self) -> None:
        async for page in self._stream.follow(self._offset):
            self._place(page.data, page.next_offset)

    def _place(self, data: bytes, upto: Offset) -> None:
        self._is_placing = True
        try:
            self._placing.place(frames.split(data))
        except ExceptionGroup:  # So pycrdt reports callbacks that raised, when the updates are in.
            log.exception("what observes the document %s failed", self._stream.path)
        finally:
            self._is_placing = False
        self._offset = upto
        self._moved.set()

    async def _write(self) -> None:
        while True:
            await self._some.wait()
            await asyncio.sleep(LINGER_S)
            self._some.clear()
            for batch in batches(list(self._unsent)):
                await store(self._stream, batch)
                del self._unsent[: len(batch)]
            self._moved.set()
