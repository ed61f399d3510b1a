"""One-off reads and edits of a Yjs document, and the stream helpers that ``YjsProvider`` shares."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from math import inf
from typing import Any, Self

from pycrdt import Doc, TransactionEvent

from durable_streams_client._internal.retry import to_unknown_outcome
from durable_streams_client._internal.urls import redact_url
from durable_streams_client.client import Client
from durable_streams_client.errors import DurableStreamError
from durable_streams_client.streams.stream import Stream
from durable_streams_client.transport.http.codec import RequestHeaders
from durable_streams_client.transport.tls import Tls
from durable_streams_client.types import START, AppendRequest, Page, Token
from durable_streams_client.yjs.sources import document_path, encode_source
from durable_streams_client.yjs.updates import UpdateApplier, merge_all
from durable_streams_proto import lib0

BINARY_TYPE = "application/octet-stream"
RETRY_DELAY_S = 0.5
ATTEMPT_TIMEOUT_S = 10.0
RETRY_TIMEOUT_S = 20.0
"""The timeout of one attempt, and the time after which no further attempt is started."""
MAX_BATCH_BYTES = 1 << 20
"""The maximum total size of the updates in one append. A larger update is sent alone."""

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
        self._client = Client(
            documents_url(base_url), token=token, headers=headers, tls=tls, timeout_s=ATTEMPT_TIMEOUT_S
        )
        self._stream = self._client.stream(name, content_type=BINARY_TYPE)
        self._path = document_path(base_url, name)

    async def read(self) -> Doc[Any]:
        """Download the current document.

        Returns:
            A local copy. Changes to it are not sent to the server.

        Raises:
            StreamNotFoundError: The document does not exist; call ``create`` first.
            DurableStreamError: A read was rejected, or the cluster stayed unavailable.
        """
        doc, _ = await self._download()
        return doc

    async def _download(self) -> tuple[Doc[Any], str]:
        """Return the current document and its stream ID."""
        doc: Doc[Any] = Doc()
        applier = UpdateApplier(doc)
        stream_id = ""
        async for page in read_all_pages(self._stream, RETRY_TIMEOUT_S):
            applier.apply(lib0.split(page.data))
            stream_id = page.stream_id
        applier.apply([encode_source(self._path, stream_id)])
        return doc, stream_id

    @asynccontextmanager
    async def edit(self) -> AsyncIterator[Doc[Any]]:
        """Download the document, and store the changes made to it when the ``async with`` block ends.

        If the block raises, nothing is stored. Concurrent edits by other clients are merged.

        Yields:
            A local copy to modify.

        Raises:
            StreamNotFoundError: The document does not exist; call ``create`` first. Also raised if the document was
                deleted or recreated during the edit.
            OutcomeUnknownError: The changes may or may not have been stored.
            DurableStreamError: A request was rejected, or the cluster stayed unavailable.
        """
        doc, stream_id = await self._download()
        updates: list[bytes] = []

        def record_update(event: TransactionEvent) -> None:
            updates.append(event.update)

        subscription = doc.observe(record_update)
        yield doc
        doc.unobserve(subscription)
        for batch in split_batches(updates):
            await append_updates(self._client, self._stream.path, stream_id, batch, RETRY_TIMEOUT_S)

    async def create(self) -> None:
        """Create the document if it does not exist.

        Raises:
            DurableStreamError: The document could not be created, and was not found to exist.
        """
        await ensure_document(self._stream, RETRY_TIMEOUT_S)

    async def aclose(self) -> None:
        """Close all connections."""
        await self._client.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


def documents_url(base_url: str) -> str:
    """Return the base URL of a service's documents. Raises ValueError unless ``base_url`` is an HTTP(S) URL."""
    if not base_url.startswith(("http://", "https://")):
        raise ValueError(f"invalid Yjs base URL {redact_url(base_url)!r}: expected http(s)://HOST/v1/yjs/SERVICE")
    return f"{base_url.rstrip('/')}/docs"


async def ensure_document(stream: Stream, retry_timeout_s: float = inf) -> None:
    """Create a document if it is missing. A client without permission to create may use an existing one."""
    try:
        # A resent create would undo a deletion that followed the first attempt.
        await call_with_retries(partial(stream.create, content_type=BINARY_TYPE), retry_timeout_s, is_idempotent=False)
    except DurableStreamError as create_error:
        try:
            await call_with_retries(stream.head, retry_timeout_s)
        except DurableStreamError:
            raise create_error from None


async def read_all_pages(stream: Stream, retry_timeout_s: float = inf) -> AsyncIterator[Page]:
    """Yield the pages from the start to the current tail. An empty document yields one empty page.

    Raises:
        DurableStreamError: A read failed, or a page has no stream ID.
    """
    offset = START
    has_more = True
    while has_more:
        page = await call_with_retries(partial(stream.read, offset), retry_timeout_s)
        if not page.stream_id:
            raise DurableStreamError(
                f"cannot read document {stream.path!r}: the response lacks the Stream-Id header; "
                "a proxy must forward it"
            )
        yield page
        offset = page.next_offset
        has_more = not page.up_to_date


def split_batches(updates: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    """Split updates, in order, into batches of at most ``MAX_BATCH_BYTES``."""
    start = size = 0
    for index, update in enumerate(updates):
        if index > start and size + len(update) > MAX_BATCH_BYTES:
            yield updates[start:index]
            start = index
            size = 0
        size += len(update)
    if updates:
        yield updates[start:]


async def append_updates(
    client: Client, name: str, stream_id: str, updates: Sequence[bytes], retry_timeout_s: float = inf
) -> None:
    """Append updates to a document, unless it was recreated since a read reported ``stream_id``.

    Yjs updates are idempotent within one document, so they are resent after an ambiguous failure.
    """
    request = AppendRequest(name, lib0.frame(merge_all(updates)), BINARY_TYPE, expected_stream_id=stream_id)
    append = partial(client.session.transport.begin_append, request, ATTEMPT_TIMEOUT_S)
    await call_with_retries(append, retry_timeout_s)


async def call_with_retries[T](
    operation: Callable[[], Awaitable[T]], retry_timeout_s: float, *, is_idempotent: bool = True
) -> T:
    """Call ``operation``, retrying transient failures, and ambiguous ones if it is idempotent.

    Raises:
        DurableStreamError: The failure is permanent, or ``retry_timeout_s`` seconds have passed.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + retry_timeout_s
    has_logged = False
    maybe_applied = False
    while True:
        try:
            return await operation()
        except DurableStreamError as error:
            maybe_applied |= error.maybe_applied
            can_retry = is_idempotent if error.maybe_applied else error.retryable
            if not can_retry or loop.time() >= deadline_s:
                raise (to_unknown_outcome(error) if maybe_applied else error) from None
            if not has_logged:
                log.warning("Yjs request failed (retrying): %s", error)
                has_logged = True
        await asyncio.sleep(RETRY_DELAY_S)
