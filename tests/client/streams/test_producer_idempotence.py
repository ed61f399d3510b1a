"""A producer against a model of PROTOCOL 5.2.1, with requests that are rejected, lost, retried and cancelled."""

import asyncio
from dataclasses import replace
from random import Random

import pytest

from durable_streams_client import ProducerConfig
from durable_streams_client import errors as e
from durable_streams_client._internal.retry import to_unknown_outcome
from durable_streams_client.streams.producer import Acknowledgement
from durable_streams_client.types import AppendRequest, AppendResult
from tests.client.fake_transport import FakeTransport, make_client, settle
from tests.client.streams.test_producer import append_all

pytestmark = pytest.mark.loop("virtual")


class ServerModel:
    """A model of a stream's state for one producer, and of an unreliable transport in front of it."""

    def __init__(self, fake: FakeTransport, rng: Random, epoch: int, last_seq: int) -> None:
        self.fake = fake
        self.rng = rng
        self.epoch = epoch
        self.last_seq = last_seq
        self.stored: list[bytes] = []
        self.resent: dict[int, bool] = {}

    def apply(self, request: AppendRequest) -> AppendResult | e.DurableStreamError:
        batch = request.producer
        assert batch is not None
        if batch.epoch < self.epoch:
            return e.ProducerFencedError("", self.epoch)
        if batch.epoch > self.epoch:
            if batch.seq:
                return e.SequenceGapError("", 0, batch.seq)
            self.epoch = batch.epoch
            self.last_seq = -1
        if batch.seq <= self.last_seq:
            return AppendResult("d", duplicate=True)
        if batch.seq > self.last_seq + 1:
            return e.SequenceGapError("", self.last_seq + 1, batch.seq)
        self.last_seq = batch.seq
        self.stored.append(request.body)
        return AppendResult(str(len(self.stored)))

    def step(self) -> bool:
        """Advance a random request in flight by one step. Return False if there is none."""
        in_flight = [index for index, (_, future) in enumerate(self.fake.appends) if not future.done()]
        if not in_flight:
            return False
        index = self.rng.choice(in_flight)
        roll = self.rng.random()
        if roll < 0.3:
            return True  # A transient rejection, which the transport retries.
        if roll < 0.5:
            self.resent[index] = True
            if self.rng.random() < 0.5:
                self.apply(self.fake.appends[index][0])  # The request arrived, but its response was lost.
            return True
        if roll < 0.6 and self.fake.seqs()[index] > 0:
            if self.rng.random() < 0.5:
                self.apply(self.fake.appends[index][0])
            self.fake.appends[index][1].cancel()
            return True
        response = self.apply(self.fake.appends[index][0])
        if self.resent.get(index):
            if isinstance(response, AppendResult):
                response = replace(response, resent=True)
            else:
                response = to_unknown_outcome(response)
        self.fake.respond(index, response)
        return True


@pytest.mark.parametrize("case", range(10))
async def test_stores_records_once_in_order_or_raises(seed: int, case: int) -> None:
    rng = Random(10 * seed + case)
    fake = FakeTransport()
    previous_seq = rng.choice([-1, -1, 0, 3])
    server = ServerModel(fake, rng, 0, previous_seq)
    is_new_id = previous_seq < 0 and rng.random() < 0.5
    stream = make_client(fake).stream("s", content_type="text/plain")
    config = ProducerConfig(batch_records=1, max_in_flight=rng.choice([1, 2, 4]))
    producer = stream.producer(None if is_new_id else "me", auto_claim=rng.random() < 0.5, config=config)
    records = [b"%d;" % index for index in range(12)]
    acks = await append_all(producer, *records)
    flushing = asyncio.ensure_future(producer.flush())
    while not flushing.done():
        await settle()
        assert server.step() or flushing.done()
    error = flushing.exception()
    assert server.stored == records[: len(server.stored)], "records must be stored once and in order"
    if error is None:
        assert server.stored == records
    else:
        assert isinstance(error, e.ProducerFencedError | e.OutcomeUnknownError)
        assert not is_new_id
        stored = [ack for ack in acks if ack.exception() is None]
        assert len(stored) <= len(server.stored)
        if isinstance(error, e.ProducerFencedError):
            assert server.stored == []


async def test_cancelled_first_batch_is_not_resent() -> None:
    fake = FakeTransport()
    producer = make_client(fake).stream("s", content_type="text/plain").producer()
    await producer.append(b"first")
    await settle()
    fake.appends[0][1].cancel()
    with pytest.raises(e.OutcomeUnknownError, match="the first batch was cancelled"):
        await producer.flush()
    assert fake.seqs() == [0]


async def test_resends_each_cancelled_batch_at_most_ten_times() -> None:
    fake = FakeTransport()
    producer = make_client(fake).stream("s", content_type="text/plain").producer()

    async def send_and_cancel(times: int) -> Acknowledgement:
        ack = await producer.append_batch(b"record")
        for _ in range(times):
            fake.appends[-1][1].cancel()
            await settle()
        return ack

    for times in (0, 10):
        ack = await send_and_cancel(times)
        fake.respond(-1, "offset")
        await ack
    ack = await send_and_cancel(11)
    assert fake.seqs() == [0] + [1] * 11 + [2] * 11
    assert isinstance(ack.exception(), e.OutcomeUnknownError)
    with pytest.raises(e.OutcomeUnknownError, match="a batch was cancelled 11 times"):
        await producer.flush()
