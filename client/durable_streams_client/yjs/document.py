"""One-off reads and edits of a Yjs document, and the stream helpers that ``YjsProvider`` shares."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from math import inf
from typing import Any, Self, TypeVar

from pycrdt import Doc, TransactionEvent

from durable_streams_client._internal import lib0 as frames
from durable_streams_client.client import Client
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.streams.stream import Stream
from durable_streams_client.transport.http.codec import RequestHeaders
from durable_streams_client.transport.tls import Tls
from durable_streams_client.types import START, Page, Token
from durable_streams_client.yjs.updates import Placing, joined

BINARY = "application/octet-stream"
AGAIN_S = 0.5
TRY_S, PATIENCE_S = 10.0, 20.0
"""The timeout of one attempt, and the time after which no further attempt is started."""
MOST_BYTES = 1 << 20
"""The maximum total size of the updates in one append. A larger update is sent alone."""

T = TypeVar("T")
log = logging.getLogger(__name__)


class YjsDocument:
    """A handle for occasional reads and edits of a document, without live synchronization.

    Each request is retried for about 30 seconds while the cluster is unavailable. Use ``YjsProvider`` to stay in sync.
    """

    def __init__(
        self,
        base_url: str,
        name: str,
        *,
        token: Token | None = None,
        headers: RequestHeaders | None = None,
        tls: Tls | None = None,
    ) -> None:
        """Configure the handle. Connections are opened on first use.

        Args:
            base_url: The URL of the Yjs service, ``http(s)://HOST/v1/yjs/SERVICE``, as used by browsers.
            name: The document name.
            token: A bearer token, or a function that returns one; see ``Client``.
            headers: Extra headers for every request, or a function that returns them.
            tls: The CA and client certificate. If None, ``https://`` URLs use the system's CAs.

        Raises:
            ValueError: The URL, the token or a header is invalid.
            OSError: A TLS file cannot be read.
        """
        self._client = Client(url_of(base_url), token=token, headers=headers, tls=tls, timeout_s=TRY_S)
        self._stream = self._client.stream(name, content_type=BINARY)

    async def read(self) -> Doc[Any]:
        """Download the current document.

        Returns:
            A local copy. Changes to it are not sent to the server.

        Raises:
            StreamNotFoundError: The document does not exist; call ``create`` first.
            DurableStreamError: A read was rejected, or the cluster stayed unavailable.
        """
        doc: Doc[Any] = Doc()
        placing = Placing(doc)
        async for page in all_pages(self._stream, PATIENCE_S):
            placing.place(frames.split(page.data))
        return doc

    @asynccontextmanager
    async def edit(self) -> AsyncIterator[Doc[Any]]:
        """Download the document, and store the changes made to it when the ``async with`` block ends.

        If the block raises, nothing is stored. Concurrent edits by other clients are merged.

        Yields:
            A local copy to modify.

        Raises:
            StreamNotFoundError: The document does not exist; call ``create`` first.
            DurableStreamError: A request was rejected, or the cluster stayed unavailable.
        """
        doc, made = await self.read(), list[bytes]()

        def note(event: TransactionEvent) -> None:
            made.append(event.update)

        watching = doc.observe(note)
        yield doc
        doc.unobserve(watching)
        for batch in batches(made):
            await store(self._stream, batch, PATIENCE_S)

    async def create(self) -> None:
        """Create the document if it does not exist.

        Raises:
            DurableStreamError: The document could not be created, and was not found to exist.
        """
        await ensure(self._stream, PATIENCE_S)

    async def aclose(self) -> None:
        """Close all connections."""
        await self._client.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


def url_of(base_url: str) -> str:
    """Return the base URL of a service's documents. Raises ValueError unless ``base_url`` is an HTTP(S) URL."""
    if not base_url.startswith(("http://", "https://")):
        raise ValueError(f"invalid Yjs base URL {base_url!r}: expected http(s)://HOST/v1/yjs/SERVICE")
    return f"{base_url.rstrip('/')}/docs"


async def ensure(stream: Stream, patience_s: float = inf) -> None:
    """Create a document if it is missing. A client without permission to create may use an existing one."""
    try:
        await insist(partial(stream.create, content_type=BINARY), patience_s)
    except DurableStreamError as refused:
        try:
            await insist(stream.head, patience_s)
        except DurableStreamError:
            raise refused from None


async def all_pages(stream: Stream, patience_s: float = inf) -> AsyncIterator[Page]:
    """Yield the pages from the start to the current tail. An empty document yields one empty page."""
    offset, more = START, True
    while more:
        page = await insist(partial(stream.read, offset), patience_s)
        yield page
        offset, more = page.next_offset, not page.up_to_date


def batches(updates: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    """Split updates, in order, into batches of at most ``MOST_BYTES``."""
    begin = size = 0
    for at, update in enumerate(updates):
        if at > begin and size + len(update) > MOST_BYTES:
            yield updates[begin:at]
            begin, size = at, 0
        size += len(update)
    if updates:
        yield updates[begin:]


async def store(stream: Stream, updates: Sequence[bytes], patience_s: float = inf) -> None:
    """Append updates, retrying even after ambiguous failures, because Yjs updates are idempotent."""
    await insist(partial(stream.append, frames.frame(joined(updates))), patience_s)


async def insist(ask: Callable[[], Awaitable[T]], patience_s: float) -> T:
    """Call ``ask``, retrying transient and ambiguous failures for ``patience_s`` seconds.

    Raises:
        DurableStreamError: The failure is permanent, or the time has expired.
    """
    loop = asyncio.get_running_loop()
    until_s, complained = loop.time() + patience_s, False
    while True:
        try:
            return await ask()
        except DurableStreamError as error:
            if not (error.retryable or error.maybe_applied) or loop.time() >= until_s:
                raise
            if not complained:
                log.warning("Yjs request failed; retrying", exc_info=error)
                complained = True
        await asyncio.sleep(AGAIN_S)
