"""Flushing a producer and closing its stream during concurrent appends."""

import asyncio

import pytest

from durable_streams_client import ProducerLimits
from durable_streams_client import errors as e
from durable_streams_client.types import AppendResult
from tests.client.fake_transport import FakeTransport, settle
from tests.client.streams.test_producer import begun, made, put
from tests.support.virtual_time_node import simulate


def test_a_flush_waits_for_what_was_there_and_not_for_what_others_bring_since() -> None:
    async def main() -> None:
        fake = FakeTransport()
        producer = made(fake)
        await begun(fake, producer)
        await put(producer, "a")
        flushing = asyncio.ensure_future(producer.flush())
        await settle()
        await put(producer, "b")
        fake.answer(0, "1")
        await settle()
        assert flushing.done()
        closing = asyncio.ensure_future(producer.close_stream())
        await settle()
        fake.answer(1, "2")
        await settle()
        fake.answer(2, AppendResult("2", closed=True))
        assert (await closing).closed

    simulate(main)


def test_whatever_gathers_while_the_stream_is_to_be_closed_is_in_it() -> None:
    async def main() -> None:
        fake = FakeTransport()
        producer = made(fake, ProducerLimits(linger_s=9))
        await put(producer, "a")
        closing = asyncio.ensure_future(producer.close_stream())
        await settle()
        (late,) = await put(producer, "b")
        fake.answer(0, "1")
        await settle()
        fake.answer(1, "2")
        await settle()
        sent = [(request.body, request.close) for request, _ in fake.appends]
        assert sent == [(b"a", False), (b"b", False), (b"", True)]
        assert late.done()
        fake.answer(2, AppendResult("2", closed=True))
        assert (await closing).closed

    simulate(main)


def test_it_closes_the_stream_behind_everything_that_it_took() -> None:
    async def main() -> None:
        fake = FakeTransport()
        producer = made(fake, ProducerLimits(linger_s=9))
        await put(producer, "a", "b")
        closing = [asyncio.ensure_future(producer.close_stream()) for _ in range(2)]
        await settle()
        assert [(request.body, request.close) for request, _ in fake.appends] == [(b"ab", False)]
        fake.answer(0, "2")
        await settle()
        request = fake.appends[1][0]
        assert (request.body, request.close, request.content_type, fake.seqs()) == (b"", True, None, [0, 1])
        with pytest.raises(e.ClientClosedError):
            await producer.append("c")
        closing.append(asyncio.ensure_future(producer.close_stream()))
        await settle()
        fake.answer(1, AppendResult("2", closed=True))
        assert [(await each).closed for each in closing] == [True, True, True]
        await producer.aclose()
        assert len(fake.appends) == 2, "the close must be sent only once"

    simulate(main)


def test_one_that_was_fenced_off_closes_nothing() -> None:
    async def main() -> None:
        fake = FakeTransport()
        producer = made(fake)
        await begun(fake, producer)
        closing = asyncio.ensure_future(producer.close_stream())
        await settle()
        fake.answer(0, e.ProducerFencedError("", 4))
        for each in (closing, producer.close_stream(), producer.flush()):
            with pytest.raises(e.ProducerFencedError):
                await each

    simulate(main)
