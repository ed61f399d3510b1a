"""Live synchronization of a local Yjs document with the server."""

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
"""Local updates within this time are sent as one batch."""
EMPTY = b"\0"
"""The state vector of an empty document."""
LEAVE_S = 5.0
"""How long closing waits for unsent updates."""

log = logging.getLogger(__name__)


class YjsProvider:
    """A Yjs provider: it sends a document's local updates to the server and applies remote updates.

    Use it with ``async with``, or call ``open`` and ``aclose``. Changes made while the cluster is unreachable are sent
    when it is available again. Content that the document already had and that the server lacks is also sent.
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
        """Configure the provider. It sends no request until it is opened.

        Args:
            doc: The document. Modify it only on the event loop that opens the provider. Remote updates are applied in
                transactions with the origin ``"durable-streams"``.
            base_url: The URL of the Yjs service, ``http(s)://HOST/v1/yjs/SERVICE``, as used by browsers.
            name: The document name. The document is created if it does not exist.
            awareness: The awareness state (names and cursors, for example) to synchronize. If None, other participants
                do not see this one.
            token: A bearer token, or a function that returns one; see ``Client``.
            headers: Extra headers for every request, or a function that returns them.
            tls: The CA and client certificate. If None, ``https://`` URLs use the system's CAs.

        Raises:
            ValueError: The URL, the token or a header is invalid.
            OSError: A TLS file cannot be read.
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
        """True once the initial download has finished."""
        self._offset: Offset = START
        self._moved = asyncio.Event()
        """An event that is set when updates are applied or stored, and when the provider stops."""
        self._watching: Any = None
        self._running: asyncio.Task[None] | None = None
        self._error: BaseException | None = None
        """The exception that stopped synchronization, if any."""
        self._closing: asyncio.Task[None] | None = None

    def open(self) -> None:
        """Start synchronizing in the background. Requires a running event loop. Repeated calls have no effect.

        Raises:
            ClientClosedError: The provider was closed. It cannot be reopened.
        """
        if self._closing is not None:
            raise ClientClosedError("the provider is closed; create a new one")
        if self._running is None:
            self._watching = self._doc.observe(self._changed)
            self._running = asyncio.create_task(self._run())
            self._running.add_done_callback(self._ended)

    async def synced(self) -> None:
        """Wait until all local changes are stored, and all remote changes committed before this call are applied.

        There is no timeout: this keeps waiting while the cluster is unavailable.

        Raises:
            ClientClosedError: The provider is not open.
            DurableStreamError: Synchronization failed permanently, for example because the document was deleted or the
                client may not write to it.
        """
        await self._until(self._is_stored)
        self._check()
        end = (await insist(self._stream.head, inf)).offset
        await self._until(lambda: self._offset >= end)

    async def aclose(self) -> None:
        """Stop synchronizing and close all connections. Waits up to 5 seconds for unsent changes.

        Raises:
            DurableStreamError: Some local changes could not be stored.
        """
        if self._closing is None:  # Use a separate task, so that cleanup completes even if the caller is cancelled.
            self._closing = asyncio.create_task(self._close())
        await asyncio.shield(self._closing)

    async def ended(self) -> None:
        """Wait until the provider is closed or fails.

        Raises:
            DurableStreamError: Synchronization failed permanently, for example because the document was deleted or the
                token expired.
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
            # The exception from the block takes precedence.
            log.warning(
                "failed to close Yjs provider", exc_info=lost, extra={"fields": {"document": self._stream.path}}
            )

    async def _close(self) -> None:
        try:
            async with asyncio.timeout(LEAVE_S):
                if self._running is not None:
                    await self._until(lambda: self._is_stored() or self._doc.get_state() == EMPTY)
        except TimeoutError:
            raise UnavailableError(f"timed out while storing local changes of document {self._stream.path!r}") from None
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
            log.error("Yjs provider failed", exc_info=self._error, extra={"fields": {"document": self._stream.path}})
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
            raise ClientClosedError("the provider is not open")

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
        except ExceptionGroup as errors:  # The first failure cancels the other tasks.
            raise errors.exceptions[0] from None

    async def _follow(self) -> None:
        async for page in self._stream.follow(self._offset):
            self._place(page.data, page.next_offset)

    def _place(self, data: bytes, upto: Offset) -> None:
        self._is_placing = True
        try:
            self._placing.place(frames.split(data))
        except ExceptionGroup:  # pycrdt reports observer exceptions this way, after it has applied the updates.
            log.exception("document observer failed", extra={"fields": {"document": self._stream.path}})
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
