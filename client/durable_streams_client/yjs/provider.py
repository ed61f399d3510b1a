"""Live synchronization of a local Yjs document with the server."""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from types import TracebackType
from typing import Any, Self

from pycrdt import Awareness, Doc, TransactionEvent

from durable_streams_client.client import Client
from durable_streams_client.errors import ClientClosedError, DurableStreamError, StreamNotFoundError, UnavailableError
from durable_streams_client.transport.http.codec import RequestHeaders
from durable_streams_client.transport.tls import Tls
from durable_streams_client.types import START, Offset, Token
from durable_streams_client.yjs.awareness import AwarenessSync
from durable_streams_client.yjs.document import (
    ATTEMPT_TIMEOUT_S,
    BINARY_TYPE,
    append_updates,
    call_with_retries,
    documents_url,
    ensure_document,
    read_all_pages,
    split_batches,
)
from durable_streams_client.yjs.sources import document_path, encode_source, read_sources
from durable_streams_client.yjs.updates import UpdateApplier, diff_update
from durable_streams_proto import lib0

LINGER_S = 0.005
"""Local updates within this time are sent as one batch."""
EMPTY_STATE_VECTOR = b"\0"
"""The state vector of an empty document."""
CLOSE_TIMEOUT_S = 5.0
"""The maximum time that closing waits for unsent updates."""

log = logging.getLogger(__name__)


class YjsProvider:
    """A Yjs provider: it sends a document's local updates to the server and applies remote updates.

    Use it with ``async with``, or call ``open`` and ``aclose``. Changes made while the cluster is unreachable are sent
    when it is available again. Content that the document already had and that the server lacks is also sent.

    The provider records in ``doc`` which document it has loaded. A copy of a deleted document keeps its content, but
    is not uploaded: the provider fails with ``StreamNotFoundError``, even if the name is in use again.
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
            name: The document name. A missing document is created, unless ``doc`` is a copy of it.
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
        url = documents_url(base_url)
        self._client = Client(url, token=token, headers=headers, tls=tls, timeout_s=ATTEMPT_TIMEOUT_S)
        self._stream = self._client.stream(name, content_type=BINARY_TYPE)
        self._awareness_sync = (
            AwarenessSync(awareness, url, name, token, headers, tls) if awareness is not None else None
        )
        self._applier = UpdateApplier(doc)
        self._is_applying_remote = False
        self._unsent: list[bytes] = []
        self._has_unsent = asyncio.Event()
        self._is_loaded = False
        """True once the initial download has finished."""
        self._offset: Offset = START
        self._stream_id = ""
        """The stream ID of the downloaded document. Local updates are stored only in that document."""
        self._path = document_path(base_url, name)
        self._server_sources: set[str] = set()
        """The sources of the server's document. The local document must have no others."""
        self._progress = asyncio.Event()
        """An event that is set when updates are applied or stored, and when the provider stops."""
        self._subscription: Any = None
        self._task: asyncio.Task[None] | None = None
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
        if self._task is None:
            self._subscription = self._doc.observe(self._on_update)
            self._start_task()

    async def wait_synced(self) -> None:
        """Wait until all local changes are stored, and all remote changes committed before this call are applied.

        There is no timeout: this keeps waiting while the cluster is unavailable.

        Raises:
            ClientClosedError: The provider is not open.
            DurableStreamError: Synchronization failed permanently, for example because the document was deleted or the
                client may not write to it.
        """
        await self._wait_until(self._is_flushed)
        self._check_open()
        tail = (await call_with_retries(self._stream.head, inf)).offset
        await self._wait_until(lambda: self._offset >= tail)

    async def aclose(self) -> None:
        """Stop synchronizing and close all connections. Waits up to 5 seconds for unsent changes.

        Raises:
            DurableStreamError: Some local changes could not be stored.
        """
        if self._closing is None:  # Use a separate task, so that cleanup completes even if the caller is cancelled.
            self._closing = asyncio.create_task(self._close())
        await asyncio.shield(self._closing)

    async def wait_closed(self) -> None:
        """Wait until the provider is closed or fails.

        Raises:
            DurableStreamError: Synchronization failed permanently, for example because the document was deleted or the
                token expired.
        """
        with suppress(ClientClosedError):
            await self._wait_until(lambda: False)

    async def __aenter__(self) -> Self:
        self.open()
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            await self.aclose()
        except DurableStreamError as close_error:
            if exc is None:
                raise
            # The exception from the block takes precedence.
            log.warning(
                "failed to close Yjs provider: %s", close_error, extra={"fields": {"document": self._stream.path}}
            )

    async def _close(self) -> None:
        try:
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                if self._task is not None:
                    await self._wait_until(lambda: self._is_flushed() or self._doc.get_state() == EMPTY_STATE_VECTOR)
        except TimeoutError:
            raise UnavailableError(f"timed out while storing local changes of document {self._stream.path!r}") from None
        finally:
            task = self._task
            self._task = None
            if task is not None:
                self._doc.unobserve(self._subscription)
                task.cancel()
                await asyncio.wait({task})
            if self._awareness_sync is not None:
                await self._awareness_sync.aclose()
            await self._client.aclose()

    def _start_task(self) -> None:
        self._task = asyncio.create_task(self._run())
        self._task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            self._error = task.exception()
            log.error("Yjs provider failed", exc_info=self._error, extra={"fields": {"document": self._stream.path}})
        self._progress.set()

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._check_open()
            if self._task is not None and self._task.cancelled():
                self._start_task()  # Other code has cancelled it, such as `asyncio.run` at its end.
            self._progress.clear()
            await self._progress.wait()

    def _check_open(self) -> None:
        if self._error is not None:
            raise self._error
        if self._task is None:
            raise ClientClosedError("the provider is not open")

    def _is_flushed(self) -> bool:
        return self._is_loaded and not self._unsent

    def _on_update(self, event: TransactionEvent) -> None:
        if not self._is_applying_remote:
            self._enqueue(event.update)

    def _enqueue(self, update: bytes) -> None:
        self._unsent.append(update)
        self._has_unsent.set()

    async def _run(self) -> None:
        if not self._is_loaded:
            await self._create_and_load()
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._receive_loop())
                tasks.create_task(self._send_loop())
                if self._awareness_sync is not None:
                    tasks.create_task(self._awareness_sync.run())
        except ExceptionGroup as errors:  # The first failure cancels the other tasks.
            raise errors.exceptions[0] from None

    async def _create_and_load(self) -> None:
        if not read_sources(self._doc, self._path):
            # An unknown outcome is not final here: the provider starts over, as a new provider would.
            await call_with_retries(partial(ensure_document, self._stream), inf)
        try:
            await self._load()
        except StreamNotFoundError:
            self._check_sources()  # The server's advice to create the document does not apply to a copy.
            raise

    async def _load(self) -> None:
        """Download the document, and exchange the differences between it and the local document."""
        server_doc: Doc[Any] = Doc()
        server_applier = UpdateApplier(server_doc)
        pages = []
        async for page in read_all_pages(self._stream):
            server_applier.apply(lib0.split(page.data))
            pages.append(page)
            self._stream_id = page.stream_id
        record = encode_source(self._path, self._stream_id)
        server_applier.apply([record])
        self._server_sources = read_sources(server_doc, self._path)
        # The record comes first, so that a store never holds remote content without it.
        self._apply_remote(lib0.frame(record), START)
        for page in pages:
            self._apply_remote(page.data, page.next_offset)
        if (diff := diff_update(self._doc, server_doc)) is not None:
            self._enqueue(diff)
        self._is_loaded = True
        self._progress.set()

    def _check_sources(self) -> None:
        """Raise StreamNotFoundError if the local document has content from another document of the same name."""
        if not read_sources(self._doc, self._path) <= self._server_sources:
            raise StreamNotFoundError(
                f"cannot synchronize document {self._path!r}: the local copy came from another document of this "
                "name, which the server does not have; to save its content, open it under another name"
            )

    async def _receive_loop(self) -> None:
        async with self._stream.consume(self._offset) as pages:
            async for page in pages:
                self._apply_remote(page.data, page.next_offset)

    def _apply_remote(self, data: bytes, next_offset: Offset) -> None:
        self._check_sources()
        self._is_applying_remote = True
        try:
            self._applier.apply(lib0.split(data))
        except ExceptionGroup:  # pycrdt reports observer exceptions this way, after it has applied the updates.
            log.exception("document observer failed", extra={"fields": {"document": self._stream.path}})
        finally:
            self._is_applying_remote = False
        self._server_sources |= read_sources(self._doc, self._path)
        self._offset = next_offset
        self._progress.set()

    async def _send_loop(self) -> None:
        while True:
            while not self._unsent:
                self._has_unsent.clear()
                await self._has_unsent.wait()
            await asyncio.sleep(LINGER_S)
            self._check_sources()  # An update can be a stored copy that has loaded late.
            for batch in split_batches(list(self._unsent)):
                await append_updates(self._client, self._stream.path, self._stream_id, batch)
                del self._unsent[: len(batch)]
            self._progress.set()
