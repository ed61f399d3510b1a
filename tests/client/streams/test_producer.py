"""Producer batching, sequence numbers, retries and failures."""

import asyncio
import gc
from typing import Any

import pytest

from durable_streams_client import Producer, ProducerConfig
from durable_streams_client import errors as e
from durable_streams_client._internal.retry import to_unknown_outcome
from durable_streams_client.streams.producer import BUFFERED_RECORD_OVERHEAD_BYTES
from durable_streams_client.types import AppendResult
from tests.client.fake_transport import FakeTransport, make_client, settle
from tests.support.virtual_time_node import simulate

pytestmark = pytest.mark.loop("virtual")

ONE_RECORD_BATCHES = ProducerConfig(batch_records=1, max_in_flight=3)


def make_producer(
    fake: FakeTransport, config: ProducerConfig = ONE_RECORD_BATCHES, content_type: str | None = None, **options: Any
) -> Producer:
    return make_client(fake).stream("s", content_type=content_type).producer("me", config=config, **options)


async def commit_first_batch(fake: FakeTransport, producer: Producer) -> None:
    """Commit the first batch, after which several batches may be in flight."""
    await append_all(producer, "0")
    await settle()
    fake.respond(0, "0")
    await settle()
    fake.appends.clear()


async def append_all(producer: Producer, *records: Any) -> list[asyncio.Future[AppendResult]]:
    return [await producer.append(record) for record in records]


async def test_batches_records_while_batch_is_in_flight() -> None:
    fake = FakeTransport()
    producer = make_producer(fake, ProducerConfig())
    await commit_first_batch(fake, producer)
    first = await append_all(producer, "a")
    await settle()
    rest = await append_all(producer, b"b", "c", "d")
    await settle()
    assert [request.body for request, _ in fake.appends] == [b"a"]
    fake.respond(0, "1")
    await settle()
    assert [request.body for request, _ in fake.appends] == [b"a", b"bcd"]
    fake.respond(1, "4")
    await producer.flush()
    assert [(await ack).next_offset for ack in first + rest] == ["1", "4", "4", "4"]
    assert fake.seqs() == [1, 2]
    assert {request.producer.epoch for request, _ in fake.appends if request.producer} == {0}


async def test_pipelines_full_and_flushed_batches() -> None:
    fake = FakeTransport()
    producer = make_producer(fake, ProducerConfig(batch_records=2))
    await commit_first_batch(fake, producer)
    await append_all(producer, *"abcde")
    await settle()
    assert [request.body for request, _ in fake.appends] == [b"ab", b"cd"]
    flushing = asyncio.ensure_future(producer.flush())
    await settle()
    assert [request.body for request, _ in fake.appends] == [b"ab", b"cd", b"e"]
    for index in range(3):
        fake.respond(index, str(index))
    await flushing


async def test_append_batch_is_one_append_after_earlier_records() -> None:
    fake = FakeTransport()
    producer = make_producer(fake, ProducerConfig(batch_bytes=4), "application/json")
    await commit_first_batch(fake, producer)
    await producer.append(1)
    ack = await producer.append_batch(b"[2,3,4,5]")
    assert [request.body for request, _ in fake.appends] == [b"[1]", b"[2,3,4,5]"]
    assert fake.seqs() == [1, 2]
    fake.respond(0, "1")
    fake.respond(1, "5")
    assert (await ack).next_offset == "5"


async def test_linger_outlasts_batch_in_flight() -> None:
    fake = FakeTransport()
    producer = make_producer(fake, ProducerConfig(batch_records=2, linger_s=2))
    await append_all(producer, *"abc")
    fake.respond(0, "2")
    await asyncio.sleep(1.9)
    assert fake.seqs() == [0]
    await asyncio.sleep(0.2)
    assert fake.seqs() == [0, 1]


@pytest.mark.parametrize("epoch", [-1, 2**53])
def test_rejects_out_of_range_epoch(epoch: int) -> None:
    """gRPC cannot encode such an epoch, and the failed send would be reported as an unknown outcome."""
    with pytest.raises(ValueError, match="epoch must be from 0"):
        make_producer(FakeTransport(), epoch=epoch)


async def test_sends_json_records_as_array() -> None:
    fake = FakeTransport()
    producer = make_producer(fake, ProducerConfig(linger_s=1), "application/json")
    await append_all(producer, {"a": 1}, [1, 2], "text", b'{"raw":true}')
    flushing = asyncio.ensure_future(producer.flush())
    await settle()
    fake.respond(0, "1")
    await flushing
    assert fake.appends[0][0].body == b'[{"a":1},[1,2],"text",{"raw":true}]'
    with pytest.raises(ValueError, match=r"not JSON compliant|Out of range"):
        await producer.append(float("nan"))


async def test_sends_batch_after_linger() -> None:
    fake = FakeTransport()
    producer = make_producer(fake, ProducerConfig(linger_s=2))
    await append_all(producer, "a")
    await asyncio.sleep(1.5)
    await append_all(producer, "b")
    assert fake.appends == []
    await asyncio.sleep(0.6)
    assert [request.body for request, _ in fake.appends] == [b"ab"]


async def test_lingering_producers_of_one_client_flush_together() -> None:
    fake = FakeTransport()
    client = make_client(fake)
    first, second, slow = (
        client.stream(path).producer(config=ProducerConfig(linger_s=linger_s))
        for path, linger_s in (("first", 2), ("second", 2), ("slow", 10))
    )
    await first.append("a")
    await slow.append("b")
    await asyncio.sleep(1.5)
    await second.append("c")
    await asyncio.sleep(0.4)
    assert fake.appends == []
    await asyncio.sleep(0.2)
    assert [request.path for request, _ in fake.appends] == ["first", "second"]


async def test_end_linger_sends_only_its_own_records() -> None:
    fake = FakeTransport()
    client = make_client(fake)
    urgent, other = (client.stream(path).producer(config=ProducerConfig(linger_s=2)) for path in ("urgent", "other"))
    await other.append("a")
    await urgent.append("b")
    urgent.end_linger()
    await settle()
    assert [request.path for request, _ in fake.appends] == ["urgent"]
    await asyncio.sleep(2.1)
    assert [request.path for request, _ in fake.appends] == ["urgent", "other"]


async def test_full_buffer_ends_the_linger() -> None:
    fake = FakeTransport()
    producer = make_producer(fake, ProducerConfig(buffered_bytes=200, linger_s=9))
    await producer.append("a")
    blocked = asyncio.ensure_future(producer.append("b"))
    await settle()
    assert [request.body for request, _ in fake.appends] == [b"a"]
    fake.respond(0, "1")
    await blocked
    producer.abort()


async def test_closing_the_client_without_flush_fails_lingering_records_at_once() -> None:
    client = make_client(FakeTransport())
    ack = await client.stream("s").producer(config=ProducerConfig(linger_s=9)).append("a")
    await client.__aexit__(ValueError, ValueError(), None)
    assert isinstance(ack.exception(), e.ClientClosedError)


async def test_replaces_only_last_unsent_record() -> None:
    fake = FakeTransport()
    producer = make_producer(fake, ProducerConfig(batch_bytes=10))
    first, last = await append_all(producer, "a", "b")
    assert not producer.replace_last(first, "x")
    assert not producer.replace_last(last, "too large")
    assert producer.replace_last(last, "bc")
    await settle()
    assert not producer.replace_last(last, "x")
    assert [request.body for request, _ in fake.appends] == [b"abc"]


async def test_replaced_record_counts_against_buffer() -> None:
    fake = FakeTransport()
    producer = make_producer(fake, ProducerConfig(buffered_bytes=2 * BUFFERED_RECORD_OVERHEAD_BYTES + 10))
    ack = await producer.append("a")
    assert not producer.replace_last(ack, "x" * 200)
    assert producer.replace_last(ack, "x" * 10)
    appending = asyncio.ensure_future(producer.append("b"))
    await settle()
    assert not appending.done()
    fake.respond(0, "1")
    await appending


async def test_append_waits_for_buffer_space() -> None:
    fake = FakeTransport()
    buffer_bytes = 2 * BUFFERED_RECORD_OVERHEAD_BYTES + 10
    producer = make_producer(fake, ProducerConfig(batch_records=1, buffered_bytes=buffer_bytes))
    await commit_first_batch(fake, producer)
    await append_all(producer, "x" * 6, "x" * 4)
    third = asyncio.ensure_future(producer.append("y"))
    await settle()
    assert not third.done()
    fake.respond(0, "6")
    await settle()
    assert third.done()
    large = asyncio.ensure_future(producer.append("z" * 1000))
    await settle()
    fake.respond(1, "10")
    fake.respond(2, "11")
    await settle()
    assert large.done(), "a record larger than the buffer must be accepted once the buffer is empty"


async def test_window_is_one_until_first_commit_then_bounded() -> None:
    fake = FakeTransport()
    producer = make_producer(fake, ONE_RECORD_BATCHES)
    await append_all(producer, *"abcdefgh")
    await settle()
    assert fake.seqs() == [0]
    fake.respond(0, "1")
    await settle()
    assert fake.seqs() == [0, 1, 2, 3]
    fake.respond(1, "2")
    await settle()
    assert fake.seqs() == [0, 1, 2, 3, 4]


async def test_resends_later_batches_once_gap_is_filled() -> None:
    """The transport retries the first batch itself, while the later ones get a sequence gap error."""
    fake = FakeTransport()
    producer = make_producer(fake)
    await commit_first_batch(fake, producer)
    acks = await append_all(producer, "a", "b", "c")
    fake.respond(2, e.SequenceGapError("", expected_seq=1, received_seq=3))
    fake.respond(1, e.SequenceGapError("", expected_seq=1, received_seq=2))
    await settle()
    await append_all(producer, "d")
    await settle()
    assert fake.seqs() == [1, 2, 3], "no batch may be sent while there is a gap"
    fake.respond(0, "1")
    await settle()
    assert fake.seqs() == [1, 2, 3, 2, 3, 4]
    for index in (3, 4, 5):
        fake.respond(index, str(index - 1))
    await producer.flush()
    assert [(await ack).next_offset for ack in acks] == ["1", "2", "3"]


async def test_unrecoverable_gap_fails_producer() -> None:
    fake = FakeTransport()
    producer = make_producer(fake)
    acks = await append_all(producer, "a", "b")
    fake.respond(0, "1")
    await settle()
    fake.respond(1, e.SequenceGapError("lost", expected_seq=0, received_seq=1))
    with pytest.raises(e.SequenceGapError):
        await acks[1]
    assert (await acks[0]).next_offset == "1"
    with pytest.raises(e.SequenceGapError):
        await producer.append("c")


@pytest.mark.parametrize(
    "error", [e.ProducerFencedError("", 7), e.StreamClosedError(""), e.StreamNotFoundError(""), e.UnavailableError("")]
)
async def test_permanent_error_fails_all_unacknowledged_records(error: e.DurableStreamError) -> None:
    fake = FakeTransport()
    producer = make_producer(
        fake, ProducerConfig(max_in_flight=1, buffered_bytes=3 * (BUFFERED_RECORD_OVERHEAD_BYTES + 1))
    )
    acks = await append_all(producer, "a")
    await settle()
    acks += await append_all(producer, "b", "c")
    waiting = asyncio.ensure_future(producer.append("d"))
    await settle()
    fake.respond(0, error)
    await settle()
    assert [ack.exception() for ack in acks] == [error] * 3
    assert waiting.exception() is error
    for call in (producer.flush, producer.aclose):
        with pytest.raises(type(error)):
            await call()
    assert len(fake.appends) == 1


async def test_duplicate_from_another_run_is_not_acknowledged() -> None:
    fake = FakeTransport()
    producer = make_producer(fake)
    (ack,) = await append_all(producer, "a")
    fake.respond(0, AppendResult("9", duplicate=True))
    with pytest.raises(e.ProducerFencedError, match=r"'me' has already used epoch 0.*auto_claim=True"):
        await ack


@pytest.mark.parametrize(
    ("outcome", "epoch"), [(AppendResult("9", duplicate=True), 1), (e.ProducerFencedError("", epoch=4), 5)]
)
async def test_auto_claim_finds_unused_epoch(outcome: AppendResult | Exception, epoch: int) -> None:
    fake = FakeTransport()
    producer = make_producer(fake, auto_claim=True)
    await append_all(producer, "a", "b")
    fake.respond(0, outcome)
    await settle()
    fake.respond(1, "1")
    await settle()
    resent = [(request.producer, request.body) for request, _ in fake.appends[1:]]
    assert [(batch and (batch.epoch, batch.seq), body) for batch, body in resent] == [
        ((epoch, 0), b"a"),
        ((epoch, 1), b"b"),
    ]
    fake.respond(2, e.ProducerFencedError("another took over", epoch + 1))
    with pytest.raises(e.ProducerFencedError, match="another took over"):
        await producer.flush()


@pytest.mark.parametrize("outcome", [AppendResult("9", duplicate=True, resent=True), e.OutcomeUnknownError("fenced")])
@pytest.mark.parametrize("auto_claim", [False, True])
async def test_resent_first_batch_is_ambiguous(outcome: Any, *, auto_claim: bool) -> None:
    """Either the batch was committed and its response lost, or it never arrived and another run used the epoch."""
    fake = FakeTransport()
    producer = make_producer(fake, auto_claim=auto_claim)
    await append_all(producer, "a")
    fake.respond(0, outcome)
    with pytest.raises(e.OutcomeUnknownError):
        await producer.flush()
    assert len(fake.appends) == 1


async def test_rejection_after_ambiguous_attempt_and_gap_is_unknown() -> None:
    """The delayed first attempt may have been stored once the gap was filled, before the stream was closed."""
    fake = FakeTransport()
    stream = make_client(fake).stream("s", content_type="text/plain")
    producer = stream.producer(config=ProducerConfig(batch_records=1))
    *_, last = await append_all(producer, "a", "b", "c")
    gap = to_unknown_outcome(e.SequenceGapError("gap", 1, 2))
    outcomes: list[Any] = [AppendResult("1"), gap, AppendResult("2"), e.StreamClosedError("closed")]
    for index, outcome in zip((0, 2, 1, 3), outcomes, strict=True):
        fake.respond(index, outcome)
        await settle()
    with pytest.raises(e.OutcomeUnknownError):
        await last


async def test_duplicate_under_generated_id_is_acknowledged() -> None:
    fake = FakeTransport()
    producer = make_client(fake).stream("s", content_type="text/plain").producer()
    (ack,) = await append_all(producer, "a")
    await settle()
    fake.respond(0, AppendResult("1", duplicate=True, resent=True))
    assert (await ack).next_offset == "1"


@pytest.mark.parametrize("error", [KeyError("x"), AssertionError()])
async def test_unexpected_exception_becomes_unknown_outcome(error: Exception) -> None:
    fake = FakeTransport()
    producer = make_producer(fake)
    await append_all(producer, "a")
    fake.respond(0, error)
    with pytest.raises(e.OutcomeUnknownError, match=type(error).__name__):
        await producer.flush()


async def test_closing_client_without_flush_fails_producer() -> None:
    fake = FakeTransport()
    client = make_client(fake)
    stream = client.stream("s", content_type="text/plain")
    lingering = stream.producer(config=ProducerConfig(batch_bytes=10, linger_s=1))
    (ack,) = await append_all(lingering, "12345")
    claiming = stream.producer("me", config=ONE_RECORD_BATCHES, auto_claim=True)
    await append_all(claiming, "1", "2")
    fake.respond(0, e.ProducerFencedError("", 4))
    await client.__aexit__(ValueError, ValueError(), None)
    with pytest.raises(e.ClientClosedError):
        await lingering.append("1234567")
    with pytest.raises(e.ClientClosedError):
        await ack
    await settle()
    with pytest.raises(e.ClientClosedError):
        await claiming.flush()


def test_leaves_no_unretrieved_exceptions() -> None:
    loop_errors: list[str] = []

    async def main() -> None:
        asyncio.get_running_loop().set_exception_handler(lambda _, context: loop_errors.append(context["message"]))
        fake = FakeTransport()
        producer = make_producer(fake)
        await commit_first_batch(fake, producer)
        await append_all(producer, "a", "b", "c")
        for index in range(3):
            fake.respond(index, e.StreamClosedError(""))
        await settle()
        fake.appends.clear()
        gc.collect()
        await settle()

    simulate(main)
    assert loop_errors == []


async def test_exit_flushes_and_rejects_further_records() -> None:
    fake = FakeTransport()
    async with make_producer(fake) as producer:
        (ack,) = await append_all(producer, "a")
        asyncio.get_running_loop().call_later(1, fake.respond, 0, "1")
    assert ack.done()
    with pytest.raises(e.ClientClosedError):
        await producer.append("b")
    assert fake.timeouts == [120.0]


@pytest.mark.parametrize(("record", "error"), [(b"", ValueError), ("", ValueError), (1, TypeError), (None, TypeError)])
async def test_rejects_invalid_record(record: Any, error: type[Exception]) -> None:
    fake = FakeTransport()
    producer = make_producer(fake)
    with pytest.raises(error):
        await producer.append(record)
    await producer.flush()
    assert fake.appends == []


async def test_exception_in_block_drops_unsent_records() -> None:
    fake = FakeTransport()
    producer = make_producer(fake, ProducerConfig(linger_s=9))

    async def body() -> None:
        async with producer:
            await append_all(producer, "a")
            raise KeyError

    with pytest.raises(KeyError):
        await body()
    await asyncio.sleep(10)
    assert fake.appends == []
    with pytest.raises(e.ClientClosedError):
        await producer.append("b")


@pytest.mark.parametrize(
    "invalid", [{"batch_bytes": 0}, {"batch_records": -1}, {"linger_s": -0.1}, {"linger_s": float("nan")}]
)
def test_rejects_invalid_config(invalid: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=f"{next(iter(invalid))} must"):
        ProducerConfig(**invalid)


async def test_rejection_leaves_other_in_flight_batches_unknown() -> None:
    fake = FakeTransport()
    producer = make_producer(fake)
    await commit_first_batch(fake, producer)
    rejected, sent = await append_all(producer, "b", "c")
    await settle()
    fake.respond(0, e.TooLargeError("too large"))
    with pytest.raises(e.TooLargeError):
        await rejected
    with pytest.raises(e.OutcomeUnknownError, match="in flight when another batch failed: too large"):
        await sent
    with pytest.raises(e.TooLargeError):
        await producer.flush()
