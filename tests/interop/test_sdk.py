"""Tests of our SDK over HTTP against the npm reference server, which has no error codes and no fixed path prefix."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from durable_streams_client import Client, ProducerConfig, Stream
from durable_streams_client import errors as e
from durable_streams_client.types import AppendRequest, ProducerBatch
from tests.cluster.http_server.harness import wait_until
from tests.support.server_process import ReferenceServer, running

pytestmark = [pytest.mark.integration, pytest.mark.loop("asyncio", timeout_s=60)]

TEXT = "text/plain"


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    directory: Path = tmp_path_factory.mktemp("reference")
    with running(ReferenceServer(directory, durable=False)) as server:
        yield f"{server.url}/events"


@asynccontextmanager
async def new_stream(url: str, content_type: str = TEXT) -> AsyncIterator[tuple[Client, Stream]]:
    async with Client(url, timeout_s=20) as client:
        stream = client.stream(uuid4().hex, content_type=content_type)
        await stream.create()
        yield client, stream


async def assert_raises(call: Awaitable[Any], error_type: type[e.DurableStreamError], message: str = "") -> None:
    with pytest.raises(e.DurableStreamError) as raised:
        await call
    assert type(raised.value) is error_type, raised.value
    assert message in str(raised.value)


async def test_errors_map_to_specific_exceptions(url: str) -> None:
    async with new_stream(url) as (client, stream):
        missing = client.stream("no/such", content_type=TEXT)
        for call in (missing.head(), missing.read(), missing.append("x"), missing.close(), missing.delete()):
            await assert_raises(call, e.StreamNotFoundError, "/events/no/such")
        await assert_raises(missing.fork(f"{stream.path}/f"), e.ForkSourceError)
        await assert_raises(stream.create(ttl_s=1), e.StreamExistsError)
        await assert_raises(stream.append(""), e.BadRequestError)
        await assert_raises(stream.read("no offset"), e.BadRequestError)
        await stream.append("x", stream_seq="5")
        await assert_raises(stream.append("x", stream_seq="5"), e.SeqConflictError)
        await assert_raises(client.stream(stream.path, content_type="a/b").append("x"), e.ContentTypeMismatchError)
        gap = AppendRequest(stream.path, b"x", TEXT, producer=ProducerBatch("p", 0, 3))
        await assert_raises(client.session.transport.begin_append(gap, 10), e.SequenceGapError)
        await stream.fork(f"{stream.path}/f")
        await stream.close()
        await assert_raises(stream.append("x"), e.StreamClosedError)
        await stream.delete()
        for call in (stream.head(), stream.append("x"), stream.delete()):
            await assert_raises(call, e.StreamDeletedError)


async def test_producer_appends_claims_epoch_and_closes(url: str) -> None:
    async with new_stream(url, "application/json") as (_client, stream):
        numbers = list(range(200))
        async with stream.producer("p", epoch=4, config=ProducerConfig(batch_records=7)) as producer:
            for number in numbers:
                await producer.append(number)
        assert (await stream.read()).json() == numbers
        stale = stream.producer("p", epoch=4)
        claiming = stream.producer("p", auto_claim=True)
        for writer in (stale, claiming):
            await writer.append("more")
        await assert_raises(stale.flush(), e.ProducerFencedError)
        assert (await claiming.close_stream()).closed
        assert claiming.epoch == 5
        assert (await stream.read()).json() == [*numbers, "more"]
        await assert_raises(stream.producer("q").close_stream(), e.StreamClosedError)


async def test_consumer_reads_until_stream_is_closed(url: str) -> None:
    async with new_stream(url) as (_client, stream):
        await stream.append("before ")
        consumer = stream.consume()
        assert (await anext(consumer)).text() == "before "
        next_page = asyncio.ensure_future(anext(consumer))
        await wait_until(lambda: consumer.up_to_date)
        await stream.append("after ")
        assert (await next_page).text() == "after "
        await stream.append("last", close=True)
        assert [page.text() async for page in consumer] == ["last"]
        assert (consumer.closed, consumer.offset) == (True, (await stream.head()).offset)
