"""Reads from a real node through a proxy that drops query strings."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from uuid import uuid4

import httpx
import pytest

from durable_streams_client import DurableStreamError, Stream
from durable_streams_client.transport.http.transport import HttpTransport
from durable_streams_client.types import NOW
from tests.client.fake_transport import make_client
from tests.support.httpx_bridge import HttpxClient
from tests.support.server_process import Server, running_server

pytestmark = [pytest.mark.integration, pytest.mark.loop("asyncio", timeout_s=60)]

CAUSE = "drops the query string"


@pytest.fixture(scope="module")
def node() -> Iterator[Server]:
    with running_server("--in-memory") as server:
        yield server


async def drop_query(request: httpx.Request) -> None:
    request.url = request.url.copy_with(query=None)


async def drop_etag(response: httpx.Response) -> None:
    response.headers.pop("etag", None)


@asynccontextmanager
async def proxied_stream(node: Server, *, drops_etag: bool = False) -> AsyncIterator[Stream]:
    http_client = httpx.AsyncClient(event_hooks={"request": [drop_query]}, trust_env=False)
    if drops_etag:
        http_client.event_hooks["response"] = [drop_etag]
    async with make_client(HttpTransport(node.url, client=HttpxClient(http_client))) as client:
        stream = client.stream(uuid4().hex, content_type="text/plain")
        await stream.create()
        yield stream


@pytest.mark.parametrize("is_closed", [False, True], ids=["open", "closed"])
@pytest.mark.parametrize("size_bytes", [1, 10_000], ids=["plain", "compressed"])
async def test_resumed_consumer_fails_before_it_repeats_data(node: Server, size_bytes: int, is_closed: bool) -> None:
    async with proxied_stream(node) as stream:
        await stream.append("a" * size_bytes)
        page = await stream.read()
        await stream.append("b", close=is_closed)
        with pytest.raises(DurableStreamError, match=CAUSE) as raised:
            await anext(stream.consume(page.next_offset))
    assert not raised.value.retryable


@pytest.mark.parametrize("drops_etag", [False, True])
async def test_read_from_now_does_not_return_old_data(node: Server, drops_etag: bool) -> None:
    async with proxied_stream(node, drops_etag=drops_etag) as stream:
        await stream.append("old", close=True)
        with pytest.raises(DurableStreamError, match=CAUSE):
            await stream.read(NOW)
