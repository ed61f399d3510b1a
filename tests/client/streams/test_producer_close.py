"""Flushing a producer and closing its stream during concurrent appends."""

import asyncio

import pytest

from durable_streams_client import ProducerConfig
from durable_streams_client import errors as e
from durable_streams_client.types import AppendResult
from tests.client.fake_transport import FakeTransport, settle
from tests.client.streams.test_producer import append_all, commit_first_batch, make_producer

pytestmark = pytest.mark.loop("virtual")


async def test_flush_ignores_later_records() -> None:
    fake = FakeTransport()
    producer = make_producer(fake)
    await commit_first_batch(fake, producer)
    await append_all(producer, "a")
    flushing = asyncio.ensure_future(producer.flush())
    await settle()
    await append_all(producer, "b")
    fake.respond(0, "1")
    await settle()
    assert flushing.done()
    closing = asyncio.ensure_future(producer.close_stream())
    await settle()
    fake.respond(1, "2")
    await settle()
    fake.respond(2, AppendResult("2", closed=True))
    assert (await closing).closed


async def test_close_includes_records_appended_during_flush() -> None:
    fake = FakeTransport()
    producer = make_producer(fake, ProducerConfig(linger_s=9))
    await append_all(producer, "a")
    closing = asyncio.ensure_future(producer.close_stream())
    await settle()
    (late,) = await append_all(producer, "b")
    fake.respond(0, "1")
    await settle()
    fake.respond(1, "2")
    await settle()
    sent = [(request.body, request.close) for request, _ in fake.appends]
    assert sent == [(b"a", False), (b"b", False), (b"", True)]
    assert late.done()
    fake.respond(2, AppendResult("2", closed=True))
    assert (await closing).closed


async def test_closes_stream_once_after_all_records() -> None:
    fake = FakeTransport()
    producer = make_producer(fake, ProducerConfig(linger_s=9))
    await append_all(producer, "a", "b")
    closing = [asyncio.ensure_future(producer.close_stream()) for _ in range(2)]
    await settle()
    assert [(request.body, request.close) for request, _ in fake.appends] == [(b"ab", False)]
    fake.respond(0, "2")
    await settle()
    request = fake.appends[1][0]
    assert (request.body, request.close, request.content_type, fake.seqs()) == (b"", True, None, [0, 1])
    with pytest.raises(e.ClientClosedError):
        await producer.append("c")
    closing.append(asyncio.ensure_future(producer.close_stream()))
    await settle()
    fake.respond(1, AppendResult("2", closed=True))
    assert [(await call).closed for call in closing] == [True, True, True]
    await producer.aclose()
    assert len(fake.appends) == 2, "the close must be sent only once"


async def test_fenced_producer_cannot_close_stream() -> None:
    fake = FakeTransport()
    producer = make_producer(fake)
    await commit_first_batch(fake, producer)
    closing = asyncio.ensure_future(producer.close_stream())
    await settle()
    fake.respond(0, e.ProducerFencedError("", 4))
    for call in (closing, producer.close_stream(), producer.flush()):
        with pytest.raises(e.ProducerFencedError):
            await call
