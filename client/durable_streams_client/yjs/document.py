"""One document, read and changed now and then: for agents that do not stay."""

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
"""After so long without an answer a call is said to have failed; and after so long no other one is made."""
MOST_BYTES = 1 << 20
"""Of updates that are sent together."""

T = TypeVar("T")
log = logging.getLogger(__name__)


class YjsDocument:
    """See ``YjsProvider`` for the arguments. Each call gives up after half a minute without the cluster."""

    def __init__(
        self,
        base_url: str,
        name: str,
        *,
        token: Token | None = None,
        headers: RequestHeaders | None = None,
        tls: Tls | None = None,
    ) -> None:
        self._client = Client(url_of(base_url), token=token, headers=headers, tls=tls, timeout_s=TRY_S)
        self._stream = self._client.stream(name, content_type=BINARY)

    async def read(self) -> Doc[Any]:
        """All that is in it now. Raises StreamNotFoundError: there is none, ``create`` it."""
        doc: Doc[Any] = Doc()
        placing = Placing(doc)
        async for page in all_pages(self._stream, PATIENCE_S):
            placing.place(frames.split(page.data))
        return doc

    @asynccontextmanager
    async def edit(self) -> AsyncIterator[Doc[Any]]:
        """Change it: what the block did is stored when this ends; if it raises, nothing is.

        Others may change it meanwhile: all of it comes together. Raises StreamNotFoundError: there is none.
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
        """See to it that it is there."""
        await ensure(self._stream, PATIENCE_S)

    async def aclose(self) -> None:
        """Close the connections."""
        await self._client.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


def url_of(base_url: str) -> str:
    """Below which documents are. Raises ValueError: it is no URL."""
    if not base_url.startswith(("http://", "https://")):
        raise ValueError(f"{base_url!r} is no URL: write http(s)://HOST/v1/yjs/SERVICE")
    return f"{base_url.rstrip('/')}/docs"


async def ensure(stream: Stream, patience_s: float = inf) -> None:
    """See to it that a document is there. Whoever may not make it may use the one that there is."""
    try:
        await insist(partial(stream.create, content_type=BINARY), patience_s)
    except DurableStreamError as refused:
        try:
            await insist(stream.head, patience_s)
        except DurableStreamError:
            raise refused from None


async def all_pages(stream: Stream, patience_s: float = inf) -> AsyncIterator[Page]:
    """What is there now, perhaps in an empty page."""
    offset, more = START, True
    while more:
        page = await insist(partial(stream.read, offset), patience_s)
        yield page
        offset, more = page.next_offset, not page.up_to_date


def batches(updates: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    """In order, as many at a time as are sent together."""
    begin = size = 0
    for at, update in enumerate(updates):
        if at > begin and size + len(update) > MOST_BYTES:
            yield updates[begin:at]
            begin, size = at, 0
        size += len(update)
    if updates:
        yield updates[begin:]


async def store(stream: Stream, updates: Sequence[bytes], patience_s: float = inf) -> None:
    """Append updates, again until it is known that they are there: twice does no harm."""
    await insist(partial(stream.append, frames.frame(joined(updates))), patience_s)


async def insist(ask: Callable[[], Awaitable[T]], patience_s: float) -> T:
    """Ask until there is an answer, however long nobody can be reached. Raises DurableStreamError: it is final."""
    loop = asyncio.get_running_loop()
    until_s, complained = loop.time() + patience_s, False
    while True:
        try:
            return await ask()
        except DurableStreamError as error:
            if not (error.retryable or error.maybe_applied) or loop.time() >= until_s:
                raise
            if not complained:
                log.warning("%s; it is tried again", error)
                complained = True
        await asyncio.sleep(AGAIN_S)
