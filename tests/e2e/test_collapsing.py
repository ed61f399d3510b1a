"""Long-polls behind the documented nginx cache."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import httpx
import pytest

from tests.support.nginx import CERTIFICATE, running_nginx
from tests.support.server_process import running_server

pytestmark = pytest.mark.nightly(part="browser")

READERS = 30
TEXT = {"Content-Type": "text/plain"}
LONG_POLL_TIMEOUT_S = 4


async def test_readers_share_one_request_unless_they_have_credentials(tmp_path: Path) -> None:
    with (
        running_server("--in-memory", "--public-url=https://streams.example.com", folder=tmp_path / "node") as node,
        running_nginx(tmp_path / "nginx", [node.ports["http"]], has_cache=True) as url,
    ):
        trust = ssl.create_default_context(cafile=tmp_path / "nginx" / CERTIFICATE)
        async with httpx.AsyncClient(verify=trust) as client:
            stream = f"{url}/v1/stream/s"
            offset = (await client.put(stream, headers=TEXT, content="start")).headers["stream-next-offset"]

            async def count_origin_reads() -> int:
                lines = (await client.get(f"{node.ops_url}/metrics")).text.splitlines()
                series = 'durable_streams_http_requests_total{method="GET"'
                return sum(int(float(line.split()[1])) for line in lines if line.startswith(series))

            async def deliver(cursors: list[str], headers: dict[str, str]) -> tuple[list[str], int]:
                """Append, and read with each cursor. Return the new cursors and the requests that reached the node."""
                nonlocal offset
                before = await count_origin_reads()
                queries = [{"live": "long-poll", "offset": offset, "cursor": cursor} for cursor in cursors]
                offset = (await client.post(stream, headers=TEXT, content="token")).headers["stream-next-offset"]
                reads = await asyncio.gather(*(client.get(stream, params=query, headers=headers) for query in queries))
                assert {read.text for read in reads} == {"token"}
                return [read.headers["stream-cursor"] for read in reads], await count_origin_reads() - before

            cursors, origin_reads = await deliver([str(number) for number in range(READERS)], {})
            assert origin_reads == READERS
            cursors, origin_reads = await deliver(cursors, {})
            assert origin_reads <= 2  # The first responses may have straddled the end of a time interval.
            _, origin_reads = await deliver(cursors, {"Authorization": "Bearer token"})
            assert origin_reads == READERS
            async with client.stream("GET", stream, params={"live": "sse", "offset": "-1"}) as events:
                assert await anext(events.aiter_lines()) == "event: data"


@asynccontextmanager
async def cached_stream(directory: Path) -> AsyncIterator[tuple[httpx.AsyncClient, str, str]]:
    """Create a stream behind the cache. Yield a client, the stream's URL and its tail offset."""
    arguments = [
        "--in-memory",
        f"--long-poll-timeout={LONG_POLL_TIMEOUT_S}s",
        "--public-url=https://streams.example.com",
    ]
    with (
        running_server(*arguments, folder=directory / "node") as node,
        running_nginx(directory / "nginx", [node.ports["http"]], has_cache=True) as url,
    ):
        trust = ssl.create_default_context(cafile=directory / "nginx" / CERTIFICATE)
        async with httpx.AsyncClient(verify=trust, timeout=3 * LONG_POLL_TIMEOUT_S) as client:
            stream = f"{url}/v1/stream/s"
            created = await client.put(stream, headers=TEXT, content="start")
            yield client, stream, created.headers["stream-next-offset"]


async def test_readers_that_start_at_now_all_receive_the_next_append(tmp_path: Path) -> None:
    async with cached_stream(tmp_path) as (client, stream, _):
        query = {"live": "long-poll", "offset": "now"}
        reads = asyncio.gather(*(client.get(stream, params=query) for _ in range(3)))
        await asyncio.sleep(LONG_POLL_TIMEOUT_S / 2)
        await client.post(stream, headers=TEXT, content="token")
        assert {read.text for read in await reads} == {"token"}


async def test_readers_of_an_idle_stream_share_one_timeout(tmp_path: Path) -> None:
    """If each waited for the timeouts of the others, it would exceed the client's timeout."""
    async with cached_stream(tmp_path) as (client, stream, offset):
        query = {"live": "long-poll", "offset": offset}
        for _ in range(2):
            reads = await asyncio.gather(*(client.get(stream, params=query) for _ in range(READERS)))
            assert {read.status_code for read in reads} == {204}
            (cursor,) = {read.headers["stream-cursor"] for read in reads}
            assert int(cursor) > int(query.get("cursor", 0))
            query["cursor"] = cursor
