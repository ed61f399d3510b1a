"""Writes of the blocking API, which queue records instead of waiting for the loop."""

import asyncio
import contextlib
import itertools
import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from types import FrameType
from typing import Any

import pytest

from durable_streams_client import ProducerConfig, errors, sync
from durable_streams_client._blocking import record_queue
from durable_streams_client.streams.producer import BUFFERED_RECORD_OVERHEAD_BYTES
from durable_streams_client.types import AppendRequest, AppendResult
from tests.client._blocking.support import TIMEOUT_S, TimeLimit, frozen, interrupt_until_it_ends, is_waiting, poll
from tests.client.fake_transport import FakeTransport, make_client


class Transport(FakeTransport):
    """A transport that commits every append, unless it is stalled."""

    is_stalled = False

    def begin_append(self, request: AppendRequest, timeout_s: float) -> asyncio.Future[AppendResult]:
        response = super().begin_append(request, timeout_s)
        if not self.is_stalled:
            self.respond(-1, str(len(self.appends)))
        return response

    def resume(self) -> None:
        self.is_stalled = False
        self.respond(-1, "resumed")

    def messages(self) -> list[Any]:
        return [message for request, _ in self.appends for message in json.loads(request.body or b"[]")]


@pytest.fixture
def transport() -> Transport:
    return Transport()


@pytest.fixture
def client(transport: Transport) -> Iterator[sync.Client]:
    with sync.Client("nowhere:1") as client:
        client.inner = make_client(transport)
        yield client


@pytest.fixture
def stream(client: sync.Client) -> sync.Stream:
    return client.stream("s", content_type="application/json")


def buffer_for(count: int) -> ProducerConfig:
    """Return settings whose buffer holds this many one-digit records."""
    return ProducerConfig(buffered_bytes=count * (1 + BUFFERED_RECORD_OVERHEAD_BYTES))


def test_records_share_one_handoff(stream: sync.Stream, transport: Transport, handoffs: list[object]) -> None:
    with stream.producer() as producer:
        with frozen(stream.loop):
            handoffs.clear()
            acks = [producer.append(number) for number in range(100)]
            acks.append(producer.append_batch(b"[100,101]"))
            acks.append(producer.append(102))
            assert len(handoffs) == 1
        producer.flush()
        assert transport.messages() == list(range(103))
        assert [ack.result(0).next_offset for ack in acks[-2:]] == [str(len(transport.appends) - n) for n in (1, 0)]
        assert all(ack.done() for ack in acks)


def test_encodes_record_during_the_call(stream: sync.Stream, transport: Transport) -> None:
    value = {"n": 1}
    data = bytearray(b"[2]")
    with stream.producer() as producer, frozen(stream.loop):
        assert not producer.append(value).cancel()
        producer.append(data)
        producer.append_batch(data)
        value.clear()
        data[1:2] = b"3"
        with pytest.raises(TypeError):
            producer.append(object())
        with pytest.raises(ValueError, match="not JSON"):
            producer.append(b"1,2")
        with pytest.raises(ValueError, match="empty"):
            producer.append_batch(b"")
    assert transport.messages() == [{"n": 1}, [2], 2]


@pytest.mark.parametrize("config", [ProducerConfig(), buffer_for(5), ProducerConfig(buffered_bytes=1)])
def test_keeps_order_across_threads(stream: sync.Stream, transport: Transport, config: ProducerConfig) -> None:
    numbers = iter(range(400))
    lock = threading.Lock()

    def append(_: int) -> None:
        with lock:
            producer.append(next(numbers))

    with stream.producer(config=config) as producer, ThreadPoolExecutor(4) as pool:
        list(pool.map(append, range(400)))
    assert transport.messages() == list(range(400))


def test_threads_wait_when_buffer_is_full(stream: sync.Stream, transport: Transport) -> None:
    transport.is_stalled = True
    acks: list[Future[AppendResult]] = []

    def append() -> None:
        for number in range(10):
            ack = producer.append(number)
            acks.append(ack)

    with stream.producer(config=buffer_for(7)) as producer:
        threads = [threading.Thread(target=append, daemon=True) for _ in range(4)]
        with frozen(stream.loop):
            for thread in threads:
                thread.start()
            poll(lambda: all(map(is_waiting, threads)))
        stream.loop.call(lambda: None)
        assert len(acks) == producer.inner._unflushed.count == 7
        stream.loop.call(transport.resume)
        for thread in threads:
            thread.join(TIMEOUT_S)
    assert sorted(transport.messages()) == sorted([*range(10)] * 4)


def test_interrupted_wait_for_buffer_adds_nothing(stream: sync.Stream, transport: Transport) -> None:
    transport.is_stalled = True
    with stream.producer(config=buffer_for(1)) as producer:
        producer.append(1)
        interrupt_until_it_ends(lambda: producer.append(2))
        stream.loop.call(transport.resume)
        producer.append(3)
    assert transport.messages() == [1, 3]


def test_interrupted_record_does_not_follow_later_one(stream, transport, monkeypatch):
    """The interrupt arrives after the call has reached the loop, and the later record before the loop runs."""

    def interrupt(coroutine):
        stream.loop.submit(coroutine)
        raise TimeLimit

    with stream.producer(config=buffer_for(2)) as producer:
        with frozen(stream.loop), monkeypatch.context() as patch:
            patch.setattr(stream.loop, "run", interrupt)
            with pytest.raises(TimeLimit):
                producer.append("x" * 1000)
            producer.append(2)
        producer.flush()
    assert transport.messages() == [2]


def test_closing_client_flushes_queued_records(client, stream, transport):
    producer = stream.producer(config=ProducerConfig(linger_s=3600))
    for number in range(3):
        producer.append(number)
    client.close()
    assert transport.messages() == [0, 1, 2]


def test_closing_client_raises_unseen_failure_once(client, stream):
    producer = stream.producer()
    with frozen(stream.loop):
        stream.loop.post(lambda: producer.inner._fail(errors.StreamClosedError("closed")))
        producer.append(1)
    with pytest.raises(errors.StreamClosedError):
        client.close()
    with pytest.raises(errors.ClientClosedError):
        client.loop.check_usable()
    client.close()


@pytest.mark.parametrize("close", [sync.Producer.close, sync.Producer.close_stream])
def test_close_flushes_record_whose_drain_is_not_scheduled_yet(
    stream: sync.Stream, transport: Transport, close: Callable[[sync.Producer], object], monkeypatch: pytest.MonkeyPatch
) -> None:
    producer = stream.producer()
    monkeypatch.setattr(stream.loop, "post", lambda _: close(producer))  # As if another thread had come first.
    assert producer.append(1).result(0)
    assert transport.messages() == [1]


def append_with_handler(producer: sync.Producer, record: int, line_index: int, handler: Callable[[], object]) -> bool:
    """Call ``handler`` like a signal handler, before a line that the queue runs. Return False if it runs too few."""
    lines = itertools.count()

    def trace(frame: FrameType, event: str, _: object) -> Any:
        if event == "line" and next(lines) == line_index:
            handler()
        return trace if frame.f_code.co_filename == record_queue.__file__ else None

    previous_trace = sys.gettrace()
    sys.settrace(trace)
    try:
        producer.append(record)
    finally:
        sys.settrace(previous_trace)
    return next(lines) > line_index


@pytest.mark.parametrize("method", ["flush", "aclose", "close_stream"])
def test_signal_handler_can_finish_producer_during_append(
    stream: sync.Stream, transport: Transport, method: str
) -> None:
    def finish() -> None:
        stream.loop.submit(getattr(producer.inner, method)()).result(TIMEOUT_S)
        assert transport.messages()[0] == 1

    for line_index in itertools.count():
        transport.appends.clear()
        expected = [1]
        was_called = True
        with stream.producer() as producer:
            producer.append(1)
            with contextlib.suppress(errors.ClientClosedError):
                was_called = append_with_handler(producer, 2, line_index, finish)
                expected.append(2)
        assert transport.messages() == expected
        if not was_called:
            break
    assert line_index > 1


@pytest.mark.parametrize("stop", [sync.Producer.close, sync.Producer.close_stream, sync.Producer.abort])
def test_stopped_producer_rejects_next_record(stream: sync.Stream, stop: Callable[[sync.Producer], object]) -> None:
    producer = stream.producer()
    ack = producer.append(1)
    stop(producer)
    assert ack.done()
    for append in (producer.append, producer.append_batch):
        with pytest.raises(errors.ClientClosedError):
            append(2)


def test_failure_reaches_queued_record_and_next_call(stream: sync.Stream, transport: Transport) -> None:
    error = errors.StreamClosedError("closed")
    producer = stream.producer()
    with frozen(stream.loop):
        stream.loop.post(lambda: producer.inner._fail(error))
        ack = producer.append(1)
    poll(ack.done)
    assert producer.inner._unflushed.count == 1
    assert ack.exception() is error
    assert producer.inner._unflushed.count == 0
    with pytest.raises(errors.StreamClosedError):
        producer.append(2)
    assert transport.appends == []


def test_unexpected_error_fails_all_queued_records(
    stream: sync.Stream, transport: Transport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transport, "shard_of", lambda _: 1 / 0)
    producer = stream.producer()
    with frozen(stream.loop):
        acks = [producer.append(number) for number in range(100)]
    assert all(ack.exception(TIMEOUT_S) for ack in acks)
    with pytest.raises(errors.OutcomeUnknownError, match="ZeroDivisionError") as raised:
        producer.flush()
    assert len(raised.traceback) < len(acks)


def test_closing_client_after_exception_fails_queued_records(
    client: sync.Client, stream: sync.Stream, transport: Transport, caplog: pytest.LogCaptureFixture
) -> None:
    producer = stream.producer(config=ProducerConfig(linger_s=3600))
    transport.is_stalled = True
    acks = [producer.append(number) for number in range(3)]
    client.__exit__(ValueError, ValueError(), None)
    assert all(isinstance(ack.exception(0), errors.ClientClosedError) for ack in acks)
    assert "3 record(s)" in caplog.text
    with pytest.raises(errors.ClientClosedError):
        producer.append(3)


def test_forked_child_cannot_append(stream: sync.Stream, transport: Transport) -> None:
    with stream.producer() as producer, frozen(stream.loop), pytest.MonkeyPatch.context() as patch:
        producer.append(1)
        child_pid = os.getpid() + 1
        patch.setattr(os, "getpid", lambda: child_pid)
        with pytest.raises(errors.ClientClosedError, match="another process"):
            producer.append(2)
    assert transport.messages() == [1]


GEVENT_PROGRAM = """
from gevent import monkey
monkey.patch_all()
import gevent
from durable_streams_client import ProducerConfig, sync

with sync.Client("http://127.0.0.1:1") as client:
    config = ProducerConfig(linger_s=3600, batch_records=10**9, batch_bytes=10**9, buffered_bytes=10**9)
    producer = client.stream("s", content_type="text/plain").producer(config=config)
    gevent.spawn(gevent.getcurrent().throw, KeyboardInterrupt)
    try:
        for _ in range(1000):
            producer.append("a")
    except KeyboardInterrupt:
        print("interrupted")
    producer.abort()
"""


@pytest.mark.nightly(part="e2e")
def test_appends_let_other_greenlets_run() -> None:
    result = subprocess.run([sys.executable, "-c", GEVENT_PROGRAM], capture_output=True, text=True, check=True)
    assert result.stdout == "interrupted\n"
