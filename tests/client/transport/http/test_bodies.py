"""A truncated page never reaches the reader."""

import asyncio
import contextlib
import gzip
import zlib
from collections.abc import AsyncIterator

import httpx
import pytest

from durable_streams_client import Client, errors
from durable_streams_client.ai.proxies.httpx_transport import DurableTransport

pytestmark = pytest.mark.loop("asyncio", timeout_s=60)

DATA = b"[[1],[2]]"
GZIPPED = gzip.compress(DATA)


def page(body: bytes, coding: str = "identity", *, content_type: str = "text/plain", has_length: bool = True) -> bytes:
    head = "HTTP/1.1 200 OK\r\nConnection: close\r\nStream-Next-Offset: 9\r\nStream-Closed: true\r\n"
    head += f"Content-Type: {content_type}\r\nContent-Encoding: {coding}\r\n"
    if has_length:
        head += f"Content-Length: {len(body)}\r\n"
    return head.encode() + b"\r\n" + body


@contextlib.asynccontextmanager
async def serving(*responses: bytes) -> AsyncIterator[str]:
    """Yield the URL of a server that sends one response per connection, and check that it has sent all of them."""
    unsent = list(responses)

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        assert b"deflate" not in await reader.readuntil(b"\r\n\r\n")
        writer.write(unsent.pop(0))
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    assert not unsent


@pytest.mark.parametrize(
    "truncated",
    [
        pytest.param(page(DATA)[:-1], id="content-length"),
        pytest.param(page(GZIPPED[:15], "gzip"), id="gzip-data"),
        pytest.param(page(GZIPPED[:-1], "gzip"), id="gzip-trailer"),
        pytest.param(page(b"", "gzip", has_length=False), id="empty-gzip"),
        pytest.param(page(b"", "zstd"), id="empty-zstd"),
        pytest.param(page(b"[[1]", content_type="application/json", has_length=False), id="json"),
    ],
)
async def test_retries_truncated_page(truncated: bytes) -> None:
    async with serving(truncated, page(DATA)) as url, Client(url) as client:
        assert (await client.stream("s").read()).data == DATA


@pytest.mark.parametrize(
    "complete",
    [
        pytest.param(page(gzip.compress(DATA[:4]) + gzip.compress(DATA[4:]), "gzip"), id="gzip-members"),
        pytest.param(page(GZIPPED, "gzip", has_length=False), id="gzip"),
        pytest.param(page(DATA, content_type="application/json", has_length=False), id="json"),
    ],
)
async def test_accepts_complete_page(complete: bytes) -> None:
    async with serving(complete) as url, Client(url) as client:
        assert (await client.stream("s").read()).data == DATA


async def test_rejects_page_that_cannot_be_verified() -> None:
    responses = page(DATA[:4], has_length=False), page(zlib.compress(DATA)[:6], "deflate")
    async with serving(*responses) as url, Client(url) as client:
        for message in ("neither Content-Length nor chunked", "unsupported Content-Encoding deflate"):
            with pytest.raises(errors.DurableStreamError, match=message):
                await client.stream("s").read()


async def test_proxy_transport_retries_truncated_page() -> None:
    created = b"HTTP/1.0 201 Created\r\nLocation: /recording\r\nUpstream-Status: 200\r\n\r\n"
    async with (
        serving(created, page(GZIPPED[:15], "gzip"), page(GZIPPED, "gzip")) as url,
        httpx.AsyncClient(transport=DurableTransport(url, "secret"), headers={"accept-encoding": "gzip"}) as client,
    ):
        assert (await client.get("http://upstream.example")).content == DATA
