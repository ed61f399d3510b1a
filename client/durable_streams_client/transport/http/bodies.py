"""Detection of truncated response bodies, for httpx and httpx2.

A page's next offset is in a header, so a reader that accepts a truncated body skips data. httpx verifies
``Content-Length``, chunked encoding and zstd. It accepts incomplete gzip, deflate and Brotli data, and ignores all gzip
members after the first.
"""

import contextlib
import gzip
import zlib
from typing import Any

from durable_streams_client._internal import json_text
from durable_streams_client.errors import DurableStreamError, UnavailableError
from durable_streams_client.types import is_json

_VERIFIED_CODINGS = ("gzip", "zstd", "identity")


def restrict_codings(client: Any) -> None:
    """Make a client accept only the content codings that ``fetch`` can verify."""
    offered = client.headers["accept-encoding"]
    client.headers["accept-encoding"] = ", ".join(coding for coding in _VERIFIED_CODINGS if coding in offered)


async def fetch(client: Any, request: Any) -> tuple[Any, bytes]:
    """Send a request, and return the response and its decoded body.

    Raises:
        UnavailableError: The response is a page that is truncated or corrupt.
        DurableStreamError: The response is a page whose truncation could not be detected.
    """
    async with contextlib.aclosing(await client.send(request, stream=True)) as response:
        is_page = request.method == "GET" and response.status_code == 200 and "stream-next-offset" in response.headers
        if not is_page:
            return response, await response.aread()
        try:
            return response, await _read_page(response)
        except (EOFError, gzip.BadGzipFile, zlib.error, ValueError) as error:
            raise UnavailableError(f"the response from {request.url.host} is truncated or corrupt: {error}") from None


async def _read_page(response: Any) -> bytes:
    coding = response.headers.get("content-encoding", "").lower() or "identity"
    if coding not in _VERIFIED_CODINGS:
        raise DurableStreamError(f"the response has the unsupported Content-Encoding {coding}; use gzip or identity")
    if coding == "gzip":
        body = gzip.decompress(b"".join([chunk async for chunk in response.aiter_raw()]))
    else:
        body = await response.aread()
    if coding != "identity" and not response.num_bytes_downloaded:
        raise EOFError(f"the {coding} data is missing")
    if coding == "identity" and is_close_delimited(response):
        if not is_json(response.headers.get("content-type", "")):
            raise DurableStreamError(
                "the response may be truncated, because it has neither Content-Length nor chunked encoding; "
                "configure the server or its proxy to send one of them"
            )
        json_text.validate(body.decode(), any_depth=True)  # A truncated array is never valid JSON.
    return body


def is_close_delimited(response: Any) -> bool:
    """Return whether only the end of the connection marks the end of the body (RFC 9112 6.3)."""
    is_http1 = response.extensions.get("http_version") in (b"HTTP/1.0", b"HTTP/1.1")  # An ASGI call has no version.
    return is_http1 and "content-length" not in response.headers and "transfer-encoding" not in response.headers
