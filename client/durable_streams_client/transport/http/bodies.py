"""Decompression of response bodies, and detection of truncated ones.

A page's next offset is in a header, so a reader that accepts a truncated body skips data. HTTP libraries verify
``Content-Length`` and chunked encoding, but accept incomplete compressed data.
"""

import zlib
from collections.abc import AsyncIterator, Callable, Mapping
from compression import zstd
from functools import partial
from typing import Any

from durable_streams_client._internal import json_text
from durable_streams_client.errors import DurableStreamError, UnavailableError
from durable_streams_client.transport.http.exchange import ExchangeError, StreamedResponse
from durable_streams_client.types import is_json

MAX_CHUNK_BYTES = 1024 * 1024
"""The most data that one step of decompression produces."""

_DECOMPRESSORS: Mapping[str, Callable[[], Any]] = {
    "gzip": partial(zlib.decompressobj, zlib.MAX_WBITS | 16),
    "zstd": zstd.ZstdDecompressor,
}
CODINGS = tuple(_DECOMPRESSORS)
"""The content codings that a request may accept."""


def is_page(method: str, status: int, headers: Mapping[str, str]) -> bool:
    """Return whether a response carries data of a stream."""
    return method == "GET" and status == 200 and "stream-next-offset" in headers


def iter_decoded(response: StreamedResponse) -> AsyncIterator[bytes]:
    """Return the decompressed chunks of a body. The iteration raises ``ExchangeError`` if the body is incomplete."""
    coding = _coding(response)
    return _decompress(response.chunks, coding) if coding in CODINGS else response.chunks


async def read(response: StreamedResponse) -> bytes:
    """Return the decompressed body. Raise ``ExchangeError`` if it is incomplete."""
    return b"".join([chunk async for chunk in iter_decoded(response)])


async def read_page(response: StreamedResponse, host: str) -> bytes:
    """Return the decompressed body of a page from ``host``.

    Raises:
        ExchangeError: The connection has failed.
        UnavailableError: The page is truncated or corrupt.
        DurableStreamError: A truncation of the page could not be detected.
    """
    coding = _coding(response)
    if coding != "identity" and coding not in CODINGS:
        raise DurableStreamError(f"the response has the unsupported Content-Encoding {coding}; use gzip or identity")
    chunks = [chunk async for chunk in response.chunks]
    if coding != "identity" and not any(chunks):
        raise UnavailableError(f"the response from {host} is truncated: the {coding} data is missing")
    try:
        if coding != "identity":
            return b"".join([chunk async for chunk in _decompress(iterate(chunks), coding)])
        body = b"".join(chunks)
        if response.is_close_delimited:
            _verify_json(response, body)
    except (ExchangeError, ValueError) as error:
        raise UnavailableError(f"the response from {host} is truncated or corrupt: {error}") from None
    return body


async def iterate(chunks: list[bytes]) -> AsyncIterator[bytes]:
    """Yield the chunks of a body that is in memory."""
    for chunk in chunks:
        yield chunk


def _coding(response: StreamedResponse) -> str:
    return response.headers.get("content-encoding", "").lower() or "identity"


def _verify_json(response: StreamedResponse, body: bytes) -> None:
    if not is_json(response.headers.get("content-type", "")):
        raise DurableStreamError(
            "the response may be truncated, because it has neither Content-Length nor chunked encoding; "
            "configure the server or its proxy to send one of them"
        )
    json_text.validate(body.decode(), any_depth=True)  # A truncated array is never valid JSON.


async def _decompress(chunks: AsyncIterator[bytes], coding: str) -> AsyncIterator[bytes]:
    """Decompress a sequence of gzip members or zstd frames."""
    decompressor = None
    async for chunk in chunks:
        unread = chunk
        has_more = bool(unread)
        while has_more:
            decompressor = decompressor or _DECOMPRESSORS[coding]()
            try:
                data = decompressor.decompress(unread, MAX_CHUNK_BYTES)
            except (zlib.error, zstd.ZstdError) as error:
                raise ExchangeError(f"invalid {coding} data: {error}") from None
            if decompressor.eof:
                unread = decompressor.unused_data
                has_more = bool(unread)
                decompressor = None
            else:
                unread = decompressor.unconsumed_tail if coding == "gzip" else b""  # zstd buffers its input.
                has_more = len(data) == MAX_CHUNK_BYTES
            yield data
    if decompressor is not None:
        raise ExchangeError(f"the {coding} data is incomplete")
