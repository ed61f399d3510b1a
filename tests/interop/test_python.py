"""Tests of every feature of the PyPI package durable-streams 0.1.0 against our server.

That client has no producer and cannot close a stream. Its SSE iterator ends with the connection, and it polls a closed
stream again without delay.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from typing import Any

import durable_streams as official
import httpx
import pytest

pytestmark = pytest.mark.integration

TIMEOUT_S = 30.0
PACING_WINDOW_S = 1.0
JSON = "application/json"
TEXT = "text/plain"
BYTES = "application/octet-stream"


@pytest.fixture
def url(base_url: str, request: pytest.FixtureRequest) -> str:
    name = "".join(letter if letter.isalnum() else "-" for letter in request.node.name)
    return f"{base_url}/v1/stream/python/{name}"


@pytest.fixture
def create(url: str) -> Iterator[Callable[..., official.DurableStream]]:
    with contextlib.ExitStack() as stack:
        yield lambda kind, **options: stack.enter_context(
            official.DurableStream.create(url, content_type=kind, **options)
        )


class Tail:
    """A thread that tails a stream. The writer can wait for the items to arrive."""

    def __init__(self, items: Iterable[Any]) -> None:
        self.items: list[Any] = []
        self.ended: Future[None] = Future()
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self._run, args=(items,), daemon=True)
        self._thread.start()

    def _run(self, items: Iterable[Any]) -> None:
        try:
            for item in items:
                with self._changed:
                    self.items.append(item)
                    self._changed.notify_all()
            self.ended.set_result(None)
        except Exception as error:
            self.ended.set_exception(error)
        with self._changed:
            self._changed.notify_all()

    def wait(self, predicate: Callable[[list[Any]], bool]) -> None:
        with self._changed:
            if not self._changed.wait_for(
                lambda: predicate(self.items) or self.ended.done(), TIMEOUT_S
            ) or not predicate(self.items):
                raise AssertionError(f"expected more items; received {self.items!r}, reader state {self.ended!r}")


def close(url: str, body: bytes = b"", kind: str = JSON) -> None:
    """Close a stream with a raw request, because the client cannot."""
    headers = {"stream-closed": "true"} | ({"content-type": kind} if body else {})
    httpx.post(url, headers=headers, content=body).raise_for_status()


def test_append_and_read_json(create: Callable[..., official.DurableStream]) -> None:
    handle = create(JSON)
    values = [{"n": 1}, [1, [2]], "zwölf ☂", 3.5, None, True]
    results = [handle.append(value) for value in values]
    with handle.stream(live=False) as read:
        assert read.read_json() == values
        assert read.up_to_date
        assert read.offset == results[-1].next_offset
    assert handle.head().offset == results[-1].next_offset
    handle.append("more")
    with handle.stream(offset=results[-1].next_offset, live=False) as read:
        assert list(read.iter_json()) == ["more"]


def test_append_and_read_text(create: Callable[..., official.DurableStream]) -> None:
    handle = create(TEXT, body="first, ")
    handle.append("zwölf ☂")
    with handle.stream(live=False) as read:
        assert read.read_text() == "first, zwölf ☂"


def test_append_and_read_bytes(create: Callable[..., official.DurableStream]) -> None:
    handle = create(BYTES)
    all_bytes = bytes(range(256)) * 1_000
    handle.append(all_bytes)
    handle.append(all_bytes)
    with handle.stream(live=False) as read:
        assert read.read_bytes() == all_bytes * 2


def test_concurrent_appends_from_threads(create: Callable[..., official.DurableStream]) -> None:
    handle = create(JSON)
    threads = [threading.Thread(target=handle.append, args=([n],)) for n in range(50)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(TIMEOUT_S)
    with handle.stream(live=False) as read:
        assert sorted(read.read_json()) == [[n] for n in range(50)]


def test_head_delete_and_errors(create: Callable[..., official.DurableStream], url: str) -> None:
    handle = create(JSON, ttl_seconds=3_600)
    head = handle.head()
    assert (head.exists, head.content_type) == (True, JSON)
    assert head.offset
    create(JSON, ttl_seconds=3_600).close()
    with pytest.raises(official.StreamExistsError):
        official.DurableStream.create(url, content_type=TEXT)
    handle.append(1, seq="b")
    with pytest.raises(official.SeqConflictError):
        handle.append(2, seq="a")
    close(url)
    with pytest.raises(official.SeqConflictError):
        handle.append(3)
    handle.delete()
    with pytest.raises(official.StreamNotFoundError):
        handle.head()
    with pytest.raises(official.StreamNotFoundError):
        handle.stream(live=False)
    with pytest.raises(official.StreamNotFoundError):
        handle.delete()


@pytest.mark.parametrize("live", ["long-poll", "auto"])
@pytest.mark.parametrize("kind", [JSON, TEXT, BYTES])
def test_tail_by_long_poll(create: Callable[..., official.DurableStream], url: str, kind: str, live: Any) -> None:
    handle = create(kind)
    sent = [{JSON: n, TEXT: f"{n} ☂\n", BYTES: bytes([n, 0, 255])}[kind] for n in range(10)]
    handle.append(sent[0])
    with official.stream(url, offset="-1", live=live) as read:
        items = {JSON: read.iter_json, TEXT: read.iter_text, BYTES: read.__iter__}[kind]()
        tail = Tail(_take_through(items, sent[-1]))
        for position, item in enumerate(sent[1:], 1):
            tail.wait(lambda received, position=position: _has_same_content(received, sent[:position]))
            handle.append(item)
        tail.wait(lambda received: _has_same_content(received, sent))
        tail.ended.result(TIMEOUT_S)


@pytest.mark.parametrize("kind", [JSON, TEXT])
def test_tail_by_sse(create: Callable[..., official.DurableStream], url: str, kind: str) -> None:
    handle = create(kind)
    sent = [{"n": n, "text": "a\nb"} if kind == JSON else f"{n} ☂\nsecond line" for n in range(10)]
    handle.append(sent[0])
    with official.stream(url, offset="-1", live="sse") as read:
        tail = Tail(read.iter_json() if kind == JSON else read.iter_text())
        for position, item in enumerate(sent[1:], 1):
            tail.wait(lambda received, position=position: _has_same_content(received, sent[:position]))
            handle.append(item)
        tail.wait(lambda received: _has_same_content(received, sent))
        # The server ends the response when the stream is closed, which ends the client's iterator.
        close(url, b'"end"' if kind == JSON else b"end", kind)
        tail.wait(lambda received: _has_same_content(received, [*sent, "end"]))
        tail.ended.result(TIMEOUT_S)
        assert read.offset == handle.head().offset


class StopPollingError(Exception):
    """An exception that interrupts a client that would poll forever."""


def test_server_throttles_polling_of_closed_stream(create: Callable[..., official.DurableStream], url: str) -> None:
    create(JSON, body=b"[1,2]")
    close(url)
    responses: list[tuple[float, int]] = []

    def count(response: httpx.Response) -> None:
        responses.append((time.monotonic(), response.status_code))
        if responses[-1][0] - responses[0][0] > PACING_WINDOW_S:
            raise StopPollingError

    with httpx.Client(timeout=TIMEOUT_S, event_hooks={"response": [count]}) as client:
        read = official.stream(url, offset="-1", live="long-poll", client=client)
        items = read.iter_json()
        assert [next(items), next(items)] == [1, 2]
        with pytest.raises(StopPollingError):
            next(items)
    closed = [status for _, status in responses if status == 204]
    print(f"{len(closed)} responses from a closed stream in {responses[-1][0] - responses[0][0]:.1f} s")
    assert 0 < len(closed) < 50


def _take_through(items: Iterable[Any], last: Any) -> Iterator[Any]:
    for item in items:
        yield item
        if item == last or (isinstance(item, str | bytes) and item.endswith(last)):
            return


def _has_same_content(received: list[Any], sent: list[Any]) -> bool:
    """Compare received and sent data. Text and bytes may be chunked differently."""
    if sent and isinstance(sent[0], str | bytes):
        return sent[0][:0].join(received) == sent[0][:0].join(sent)
    return received == sent


def test_reads_compressed_page(url: str, create: Callable[..., official.DurableStream]) -> None:
    text = "token " * 1000
    create(TEXT).append(text)
    with official.stream(url, live=False) as response:
        assert response.headers["content-encoding"] in ("gzip", "zstd")
        assert response.read_text() == text
