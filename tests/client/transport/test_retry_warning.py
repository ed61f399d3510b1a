"""The warnings about readers that keep retrying."""

import asyncio
from collections.abc import AsyncGenerator

import pytest

from durable_streams_client import START, UnavailableError
from durable_streams_client.transport.http.prefix import PrefixRead, read_changes
from durable_streams_client.transport.http.sse import Event
from tests.client.fake_transport import FakeTransport, make_client
from tests.client.streams.test_consumer import make_page
from tests.client.transport.grpc.test_liveness import ignore

pytestmark = pytest.mark.loop("virtual")


@pytest.mark.parametrize(("failures", "warnings"), [(5, 0), (100, 2)])
async def test_consumer_warns_once_per_long_outage(
    failures: int, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    fake = FakeTransport()
    for page in (make_page(b"1", "-1", "1"), make_page(b"2", "1", "2", closed=True)):
        fake.pages.extend([UnavailableError("gone")] for _ in range(failures))
        fake.pages.append([page])
    assert [page.data async for page in make_client(fake).stream("s").consume()] == [b"1", b"2"]
    assert caplog.messages == ["a reader keeps retrying: cannot read 's': gone"] * warnings


async def test_readers_of_one_client_share_rate_limit(caplog: pytest.LogCaptureFixture) -> None:
    fake = FakeTransport()
    fake.pages = [[UnavailableError("gone")] for _ in range(200)]
    client = make_client(fake)
    consumers = [client.stream(path).consume(retry_timeout_s=30) for path in "abc"]
    await asyncio.gather(*map(anext, consumers), return_exceptions=True)
    assert len(caplog.messages) == 1


async def test_warns_of_prefix_that_http_server_retries(caplog: pytest.LogCaptureFixture) -> None:
    async def send(_: bytes) -> AsyncGenerator[Event]:
        yield Event("error", "p", b'{"status": 503, "code": "unavailable", "message": "down", "retrying": true}')

    await PrefixRead("runs/", {}, ignore, send).run(START)
    await read_changes("chats/", lambda _: None, send)
    assert "retrying 'runs/': down" in caplog.text
    assert "retrying 'chats/': down" in caplog.text
