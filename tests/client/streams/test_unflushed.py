"""The flush of producers when their client closes."""

import asyncio
import contextlib
import gc

import pytest

from durable_streams_client import OutcomeUnknownError, ProducerConfig, StreamClosedError
from tests.client.fake_transport import FakeTransport, make_client, settle

pytestmark = pytest.mark.loop("virtual")

LINGERING = ProducerConfig(linger_s=3600)


class CommittingTransport(FakeTransport):
    def begin_append(self, request, timeout_s):
        response = super().begin_append(request, timeout_s)
        self.respond(-1, "1")
        return response


@pytest.mark.parametrize("exit_code", ["no exit", None, 0])
async def test_normal_close_flushes_own_producers_without_closing_streams(exit_code, caplog):
    fake = CommittingTransport()
    other_fake = CommittingTransport()
    other = make_client(other_fake).stream("other").producer(config=LINGERING)
    await other.append("c")
    with contextlib.suppress(SystemExit):
        async with make_client(fake) as client:
            for path in "ab":
                await client.stream(path).producer(config=LINGERING).append(path)
            gc.collect()
            if exit_code != "no exit":
                raise SystemExit(exit_code)
    assert sorted(request.body for request, _ in fake.appends) == [b"a", b"b"]
    assert not any(request.close or request.release_lease for request, _ in fake.appends)
    assert other_fake.appends == []
    assert caplog.messages == []
    other.abort()


async def test_close_waits_ten_seconds_for_all_producers_together(caplog):
    fake = FakeTransport()
    client = make_client(fake)
    for path in "abc":
        await client.stream(path).producer().append("x")
    started_s = asyncio.get_running_loop().time()
    with pytest.raises(OutcomeUnknownError, match=r"(?s)within 10 s.*3 record\(s\).*\['a', 'b', 'c'\]"):
        await client.aclose()
    assert asyncio.get_running_loop().time() - started_s == pytest.approx(10)
    assert fake.closed
    await client.aclose()
    assert caplog.messages == []


async def test_close_raises_unseen_failure_after_flushing_the_others():
    fake = FakeTransport()
    client = make_client(fake)
    await client.stream("failed").producer().append_batch("a")
    fake.respond(0, StreamClosedError("closed"))
    await settle()
    gc.collect()
    ack = await client.stream("healthy").producer().append_batch("b")
    asyncio.get_running_loop().call_later(1, fake.respond, 1, "1")
    with pytest.raises(StreamClosedError, match=r"1 record\(s\).*\['failed'\]"):
        await client.aclose()
    assert ack.result().next_offset == "1"


@pytest.mark.parametrize("ending", ["abort", "flush", "await", "await later", "gather", "wait_stopped"])
async def test_close_is_silent_if_caller_knows_outcome(ending, caplog):
    fake = FakeTransport()
    async with make_client(fake) as client:
        producer = client.stream("s").producer()
        ack = await producer.append_batch("a")
        await producer.append("b")
        asyncio.get_running_loop().call_later(1, fake.respond, 0, StreamClosedError("closed"))
        with contextlib.suppress(StreamClosedError):
            match ending:
                case "abort":
                    producer.abort()
                case "flush":
                    await producer.flush()
                case "await":
                    await ack
                case "await later":
                    await asyncio.sleep(2)
                    await ack
                case "gather":
                    await asyncio.gather(ack, return_exceptions=True)
                case "wait_stopped":
                    await producer.wait_stopped()
    assert caplog.messages == []


@pytest.mark.parametrize("error", [ValueError(), SystemExit(1), KeyboardInterrupt(), asyncio.CancelledError()])
async def test_exception_in_block_logs_records_instead_of_flushing(error, caplog):
    fake = CommittingTransport()
    with contextlib.suppress(type(error)):
        async with make_client(fake) as client:
            await client.stream("s").producer(config=LINGERING).append("a")
            raise error
    assert fake.appends == []
    [message] = caplog.messages
    assert "1 record(s) were not acknowledged" in message
    assert "['s']" in message


@pytest.mark.parametrize(("error", "count"), [(ValueError, 1), (KeyboardInterrupt, 0), (asyncio.CancelledError, 0)])
async def test_close_in_finally_flushes_unless_interrupted(error, count):
    fake = CommittingTransport()
    with contextlib.suppress(error):
        async with contextlib.aclosing(make_client(fake)) as client:
            await client.stream("s").producer(config=LINGERING).append("a")
            raise error
    assert len(fake.appends) == count
