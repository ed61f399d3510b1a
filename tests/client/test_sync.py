"""The blocking API."""

import asyncio
import subprocess
import sys
import threading
from datetime import UTC, datetime
from uuid import uuid4

import pytest

from durable_streams_client import ProducerConfig
from durable_streams_client import errors as e
from durable_streams_client.sync import Client
from tests.support.server_process import LOOPBACK, Server

pytestmark = pytest.mark.integration


def test_blocking_stream_api(server: Server) -> None:
    path = uuid4().hex
    with Client(f"{LOOPBACK}:{server.ports['grpc']}") as client:
        stream = client.stream(path, content_type="application/json")
        assert not stream.create().existed
        stream.append({"n": 0})
        with stream.producer(config=ProducerConfig(batch_records=10)) as producer:
            acks = [producer.append({"n": number}) for number in range(1, 100)]
        assert acks[-1].result(timeout=30).next_offset == stream.head().offset
        assert [item["n"] for item in stream.read().json()] == list(range(100))
        fork = stream.fork(f"{path}/fork")
        assert (fork.content_type, fork.path) == ("application/json", f"{path}/fork")
        assert [item.path for item in client.list(path)] == [path, f"{path}/fork"]
        consumer = stream.consume()
        assert stream.producer().close_stream().closed
        assert [item["n"] for item in consumer.iter_json()] == list(range(100))
        assert (consumer.closed, consumer.up_to_date, consumer.lag_bytes) == (True, True, 0)
        with fork.consume(max_bytes=1) as pages:
            assert next(iter(pages)).json() == [{"n": 0}]
        assert next(iter(pages)).json()[0] == {"n": 1}, "a closed consumer must resume when iterated again"
        with pytest.raises(e.StreamClosedError):
            stream.append({})
        fork.delete()
        with pytest.raises(e.StreamNotFoundError):
            fork.read()
    with pytest.raises(e.ClientClosedError):
        stream.head()
    client.close()


def test_blocking_bounded_reads(server: Server) -> None:
    with Client(f"{LOOPBACK}:{server.ports['grpc']}") as client:
        stream = client.stream(uuid4().hex)
        stream.create(content_type="text/plain")
        offsets = [stream.append(letter, close=letter == "c").next_offset for letter in "abc"]
        future = datetime(2999, 1, 1, tzinfo=UTC)
        assert stream.read(tail=2, before=offsets[1]).text() == stream.read(limit=2).text() == "ab"
        assert stream.read_all(tail=2).text() == "bc"
        assert stream.read(since=future).data == stream.read_all(since=future).data == b""
        assert [page.text() for page in stream.read_backward(1, before=offsets[1])] == ["b", "a"]
        assert list(stream.consume(tail=2, limit=1).iter_text()) == ["b", "c"]
        assert list(stream.consume(since=future)) == []


def test_interrupt_loses_no_page(server: Server) -> None:
    """Regression: the background thread had fetched the page and advanced the offset, so the page was skipped."""
    path = uuid4().hex
    with Client(f"{LOOPBACK}:{server.ports['grpc']}") as client:
        stream = client.stream(path, content_type="text/plain")
        stream.create()
        consumer = stream.consume()
        stream.append(b"first")
        stream_offset = consumer.offset
        consumer.loop.run(consumer._pages.fetch())  # The interrupt arrives before the caller has taken the page.
        assert consumer.offset == stream_offset, "the offset must not advance past an undelivered page"
        page = next(iter(consumer))
        assert page.data == b"first"
        assert consumer.offset == page.next_offset
        consumer.close()
        stream.append(b"second")
        assert next(iter(consumer)).data == b"second"


def test_threads_share_a_client(server: Server) -> None:
    path = uuid4().hex
    with Client(f"{LOOPBACK}:{server.ports['grpc']}") as client:
        stream = client.stream(path, content_type="text/plain")
        stream.create()

        def write() -> None:
            for _ in range(20):
                stream.append("x")

        threads = [threading.Thread(target=write) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert len(stream.read().data) == 160


def test_program_exits_without_closing_client(server: Server) -> None:
    program = (
        "from durable_streams_client.sync import Client\n"
        f"s = Client('{LOOPBACK}:{server.ports['grpc']}').stream('{uuid4().hex}', content_type='a/b')\n"
        "s.create(); s.append(b'x'); print(s.read().data)\n"
    )
    process = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert (process.stdout, process.stderr) == ("b'x'\n", "")


def test_close_unblocks_other_threads() -> None:
    client = Client(f"{LOOPBACK}:1")
    errors: list[BaseException] = []

    def call_head() -> None:
        try:
            client.stream("s").head()
        except e.DurableStreamError as error:
            errors.append(error)

    thread = threading.Thread(target=call_head)
    thread.start()
    while client.loop._loop is None or not asyncio.all_tasks(client.loop._loop):
        pass
    client.close()
    thread.join(20)
    assert [type(error) for error in errors] == [e.ClientClosedError]


def test_blocking_call_in_callback_raises(server: Server) -> None:
    with Client(f"{LOOPBACK}:{server.ports['grpc']}") as client:
        stream = client.stream(uuid4().hex, content_type="text/plain")
        stream.create()
        errors: list[BaseException] = []

        def callback(_: object) -> None:
            try:
                stream.append("y")
            except RuntimeError as error:
                errors.append(error)

        # The record lingers until the flush, so that the acknowledgement cannot precede the callback's registration.
        with stream.producer(config=ProducerConfig(linger_s=3600)) as producer:
            producer.append("x").add_done_callback(callback)
        assert "must not call blocking methods" in str(errors[0])
