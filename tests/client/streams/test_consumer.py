"""Consumer resumption, cancellation and offset stores."""

import asyncio
from collections.abc import Callable, Iterator
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from durable_streams_client import NOW, Consumer, FileOffsetStore, sync
from durable_streams_client import errors as e
from durable_streams_client._blocking.loop_thread import LoopThread, next_or_none
from durable_streams_client.types import Page
from tests.client.fake_transport import FakeTransport, make_client

pytestmark = pytest.mark.loop("virtual")


def make_page(
    data: bytes,
    start: str,
    end: str,
    *,
    up_to_date: bool = False,
    closed: bool = False,
    stream_id: str = "1",
    **options: str,
) -> Page:
    bodies = (data,) if data else ()
    return Page(bodies, start, end, up_to_date, closed, options.get("content_type", "text/plain"), 0, stream_id)


def make_consumer(fake: FakeTransport, offset: str | None = None, **options: object) -> Consumer:
    return make_client(fake).stream("s").consume(offset, **options)  # type: ignore[arg-type]


UNAVAILABLE = e.UnavailableError("gone")


async def test_resumes_after_last_page_on_failure() -> None:
    fake = FakeTransport()
    fake.pages = [
        [make_page(b"1", "-1", "1"), UNAVAILABLE],
        [UNAVAILABLE],
        [],
        [make_page(b"", "1", "1", up_to_date=True), make_page(b"2", "1", "2", up_to_date=True)],
        [make_page(b"", "2", "2", closed=True)],
    ]
    consumer = make_consumer(fake)
    assert [item.data async for item in consumer] == [b"1", b"2"]
    assert fake.follow_offsets == ["-1", "1", "1", "1", "2"]
    assert (consumer.offset, consumer.closed) == ("2", True)
    assert [item async for item in consumer] == [], "a finished consumer must stay finished"


def test_rejects_since_without_time_zone() -> None:
    with pytest.raises(ValueError, match="since must be a datetime with a time zone"):
        make_consumer(FakeTransport(), since=datetime.fromisoformat("2030-01-01T14:00"))


async def test_raises_permanent_errors() -> None:
    for error in (e.StreamNotFoundError(""), e.RetentionGoneError("", "7")):
        fake = FakeTransport()
        fake.pages = [[make_page(b"1", "-1", "1"), error]]
        consumer = make_consumer(fake)
        await anext(consumer)
        with pytest.raises(type(error)):
            await anext(consumer)


async def test_honors_retry_after() -> None:
    fake = FakeTransport()
    fake.pages = [[e.OverloadedError("", retry_after_s=7)], [make_page(b"1", "-1", "1")]]
    started_s = asyncio.get_running_loop().time()
    assert (await anext(make_consumer(fake))).data == b"1"
    assert asyncio.get_running_loop().time() - started_s >= 7


async def test_detects_recreated_stream() -> None:
    fake = FakeTransport()
    fake.pages = [[make_page(b"1", "-1", "1"), UNAVAILABLE], [make_page(b"2", "1", "2", stream_id="2")]]
    consumer = make_consumer(fake)
    await anext(consumer)
    with pytest.raises(e.StreamNotFoundError, match="was deleted and recreated"):
        await anext(consumer)


async def test_fails_after_retry_timeout() -> None:
    fake = FakeTransport()
    fake.pages = [[make_page(b"1", "-1", "1"), UNAVAILABLE], *([UNAVAILABLE] for _ in range(100))]
    consumer = make_client(fake).stream("s").consume(retry_timeout_s=10)
    started_s = asyncio.get_running_loop().time()
    await anext(consumer)
    with pytest.raises(e.UnavailableError, match="gone; waited for 10 s"):
        await anext(consumer)
    assert 8 <= asyncio.get_running_loop().time() - started_s <= 10


async def test_retry_timeout_starts_at_first_failure() -> None:
    fake = FakeTransport()
    fake.pages = [[make_page(b"1", "-1", "1"), 3600.0, UNAVAILABLE], [UNAVAILABLE], [make_page(b"2", "1", "2")]]
    consumer = make_client(fake).stream("s").consume(retry_timeout_s=10)
    assert [(await anext(consumer)).data for _ in range(2)] == [b"1", b"2"]


async def test_close_stops_iteration_in_another_task() -> None:
    """Regression: this raised RuntimeError, and the other task ran forever."""
    fake = FakeTransport()
    fake.pages = [[make_page(b"1", "-1", "1"), 3600.0], [make_page(b"2", "1", "2")]]
    received = list[bytes]()

    async def consume(pages: Consumer) -> None:
        async for item in pages:
            received.append(item.data)

    async with make_consumer(fake) as pages:
        task = asyncio.create_task(consume(pages))
        await asyncio.sleep(1)
    await task
    assert received == [b"1"]
    task = asyncio.create_task(consume(pages))
    await asyncio.sleep(1)
    assert received == [b"1", b"2"], "iterating again must reconnect"
    task.cancel()
    await pages.aclose()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_close_stops_retries_in_another_task() -> None:
    fake = FakeTransport()
    fake.pages = [[UNAVAILABLE] for _ in range(1000)]
    pages = make_consumer(fake)

    async def consume() -> None:
        async for _ in pages:
            pass

    task = asyncio.create_task(consume())
    await asyncio.sleep(10)
    await pages.aclose()
    await task


@pytest.mark.parametrize("iterations", range(6))
async def test_cancellation_loses_no_page(iterations: int) -> None:
    fake = FakeTransport()
    fake.pages = [
        [1.0, make_page(b"1", "-1", "1"), make_page(b"2", "1", "2")],
        [make_page(b"1", "-1", "1"), make_page(b"2", "1", "2")],
    ]
    pages = make_consumer(fake)
    task = asyncio.create_task(anext(pages))  # type: ignore[arg-type]
    await asyncio.sleep(1.0)
    for _ in range(iterations):
        await asyncio.sleep(0)
    task.cancel()
    (result,) = await asyncio.gather(task, return_exceptions=True)
    received = [result.data] if isinstance(result, Page) else []
    while len(received) < 2:
        received.append((await anext(pages)).data)
    assert received == [b"1", b"2"]


async def test_reports_lag() -> None:
    fake = FakeTransport()
    fake.pages = [[Page((b"1",), "-1", "1", False, False, "text/plain", 7), make_page(b"2", "1", "2", up_to_date=True)]]
    consumer = make_consumer(fake)
    await anext(consumer)
    assert (consumer.lag_bytes, consumer.up_to_date) == (7, False)
    await anext(consumer)
    assert (consumer.lag_bytes, consumer.up_to_date) == (0, True)
    await consumer.aclose()


async def test_iter_text_decodes_split_character() -> None:
    smile = "\N{SLIGHTLY SMILING FACE}".encode()
    fake = FakeTransport()
    fake.pages = [[make_page(b"a" + smile[:2], "-1", "1"), make_page(smile[2:], "1", "2", closed=True)]]
    assert [text async for text in make_consumer(fake).iter_text()] == ["a", smile.decode()]


async def test_iter_json_yields_individual_messages() -> None:
    fake = FakeTransport()
    json = "application/json; charset=utf-8"
    fake.pages = [
        [
            make_page(b'1,{"a":2}', "-1", "1", content_type=json),
            make_page(b"3", "1", "2", closed=True, content_type=json),
        ]
    ]
    assert [item async for item in make_consumer(fake).iter_json()] == [1, {"a": 2}, 3]
    fake.pages = [[make_page(b"x", "-1", "1", closed=True)]]
    with pytest.raises(ValueError, match="cannot decode JSON messages from a text/plain stream"):
        await anext(make_consumer(fake).iter_json())


@pytest.mark.loop("asyncio")
async def test_stores_sharing_a_file_lose_no_offsets(tmp_path: Path) -> None:
    """Regression: stores shared a temporary file, which lost offsets or left a partial file."""
    stores = [FileOffsetStore(tmp_path / "offsets.json") for _ in range(8)]
    for attempt in range(20):
        await asyncio.gather(*(store.save(f"{number}", f"{attempt}") for number, store in enumerate(stores)))
    assert [await store.load(f"{number}") for number, store in enumerate(stores)] == ["19"] * 8


def test_resumes_from_committed_offset(tmp_path: Path) -> None:
    store = FileOffsetStore(tmp_path / "offsets.json")

    async def main() -> None:
        fake = FakeTransport()
        fake.pages = [[make_page(b"1", "-1", "1"), make_page(b"2", "1", "2"), make_page(b"3", "2", "3")]]
        async with make_consumer(fake, store=store, name="worker-1") as consumer:
            async for item in consumer:
                if item.data == b"2":
                    await consumer.commit()
                if item.data == b"3":
                    break
        fake.pages = [[make_page(b"3", "2", "3", closed=True)], [make_page(b"1", "-1", "1", closed=True)]]
        assert [item.data async for item in make_consumer(fake, store=store, name="worker-1")] == [b"3"]
        assert [item.data async for item in make_consumer(fake, store=store, name="worker-2")] == [b"1"]
        assert fake.follow_offsets == ["-1", "2", "-1"]
        with pytest.raises(ValueError, match="has no store"):
            await make_consumer(fake).commit()

    asyncio.run(main())

    async def cancel_saves() -> None:
        for number in range(20):
            saving = asyncio.ensure_future(store.save("worker-1", str(number)))
            await asyncio.sleep(0)
            saving.cancel()
            await store.save("worker-2", str(number))
        assert await store.load("worker-2") == "19"

    asyncio.run(cancel_saves())
    (tmp_path / "offsets.json").write_text("[]")
    with pytest.raises(ValueError, match="is not an offset file"):
        asyncio.run(store.load("worker-1"))


# -------------------------------------------------------------------------------------- commits and partial deliveries

SMILE = "\N{SLIGHTLY SMILING FACE}".encode()
json_page = partial(make_page, content_type="application/json")


class MemoryOffsetStore(dict[str, str]):
    async def load(self, name: str) -> str | None:
        return self.get(name)

    async def save(self, name: str, offset: str) -> None:
        self[name] = offset


class Harness:
    """A consumer of scripted pages, with one blocking interface for the asyncio and the blocking API."""

    def __init__(self, api: str, loop: LoopThread, *pages: Page, offset: str | None = None) -> None:
        fake = FakeTransport()
        self._store = MemoryOffsetStore()
        self._loop = loop
        fake.pages = [list(pages)]
        inner = make_consumer(fake, offset, store=self._store)
        self.consumer = inner if api == "asyncio" else sync.Consumer(loop, inner)

    def iterate(self, method: str) -> Callable[[], Any]:
        """Start an iterator, and return a function that takes its next item."""
        if isinstance(self.consumer, sync.Consumer):
            return partial(next, getattr(self.consumer, method)())
        iterator = getattr(self.consumer, method)()
        return lambda: self._loop.run(next_or_none(iterator))

    def commit(self) -> str | None:
        """Commit, and return the stored offset."""
        if isinstance(self.consumer, sync.Consumer):
            self.consumer.commit()
        else:
            self._loop.run(self.consumer.commit())
        return self._store.get("s")


@pytest.fixture(params=["asyncio", "blocking"])
def consume(request: pytest.FixtureRequest) -> Iterator[Callable[..., Harness]]:
    loop = LoopThread()
    yield partial(Harness, request.param, loop)
    loop.close()


def test_commit_passes_page_only_with_its_last_message(consume: Callable[..., Harness]) -> None:
    harness = consume(json_page(b"1,null,3", "0", "a"), json_page(b"4,5", "a", "b", up_to_date=True, closed=True))
    take = harness.iterate("iter_json")
    consumer = harness.consumer
    assert [(take(), harness.commit(), consumer.up_to_date, consumer.closed) for _ in range(5)] == [
        (1, "0", False, False),
        (None, "0", False, False),
        (3, "a", False, False),
        (4, "a", False, False),
        (5, "b", True, True),
    ]


def test_new_iterator_continues_within_page(consume: Callable[..., Harness]) -> None:
    harness = consume(json_page(b"1,2", "0", "a"), json_page(b"3,4", "a", "b"), json_page(b"5", "b", "c"))
    assert [harness.iterate("iter_json")() for _ in range(3)] == [1, 2, 3]
    assert harness.iterate("iter_bytes")() == b"[3,4]", "a page iterator must repeat a partly delivered page"
    assert harness.iterate("iter_json")() == 5


def test_commit_never_splits_a_character(consume: Callable[..., Harness]) -> None:
    pages = [make_page(b"a" + SMILE[:1], "0", "1"), make_page(b"", "1", "1"), make_page(SMILE[1:] + b"b", "1", "2")]
    harness = consume(*pages)
    assert (harness.iterate("iter_text")(), harness.commit()) == ("a", "0")
    assert (harness.iterate("iter_text")(), harness.commit()) == (SMILE.decode() + "b", "2")


def test_iter_text_reports_stream_closed_within_character(consume: Callable[..., Harness]) -> None:
    harness = consume(make_page(b"a" + SMILE[:2], "0", "1"), make_page(b"", "1", "1", closed=True))
    take = harness.iterate("iter_text")
    assert take() == "a"
    with pytest.raises(UnicodeDecodeError):
        take()
    assert harness.commit() == "0"
    assert (harness.iterate("iter_bytes")(), harness.commit()) == (SMILE[:2], "1")


@pytest.mark.parametrize("method", ["iter_text", "iter_json"])
def test_commit_excludes_page_that_failed_to_decode(consume: Callable[..., Harness], method: str) -> None:
    harness = consume(make_page(b"ok\xff", "0", "1"))
    with pytest.raises(ValueError, match="decode"):
        harness.iterate(method)()
    assert harness.commit() == "0"
    assert harness.iterate("iter_bytes")() == b"ok\xff"


def test_commit_does_not_store_unresolved_now(consume: Callable[..., Harness]) -> None:
    assert consume(offset=NOW).commit() is None
