"""The notification queue: order, merging and bounds."""

import asyncio

import pytest

from durable_streams_cluster.api import watch
from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.api.watch import MAX_PAGE_BYTES, WATCHES_PER_SLICE, NotificationQueue, Notify
from durable_streams_cluster.streams.offsets import Offset
from durable_streams_cluster.streams.records import Record
from tests.support.virtual_time_node import settle

pytestmark = pytest.mark.loop("virtual")


def page(start: int, body: bytes, stream_id: str = "id") -> Page:
    end = start + len(body)
    records = [Record(end, body)]
    return Page(stream_id, "text/plain", False, Offset(1, start), Offset(1, end), records, True, False, None, None, {})


def deliver(*notifications: tuple[str, Page | None]) -> list[bytes | None]:
    """Queue the notifications, and return the content of each one that is delivered."""
    queue = NotificationQueue()
    received = list[Page | None]()
    for path, appended in notifications:
        queue.put(path, {"reader": received.append}, appended)
    queue.deliver()
    return [delivered and delivered.content for delivered in received]


def test_merges_consecutive_pages_of_one_stream() -> None:
    assert deliver(("s", page(1, b"a")), ("t", page(1, b"x")), ("s", page(2, b"b"))) == [b"ab", b"x"]


@pytest.mark.parametrize("other", [None, page(3, b"gap"), page(2, b"b", "recreated"), page(2, bytes(MAX_PAGE_BYTES))])
def test_drops_pages_that_cannot_be_merged(other: Page | None) -> None:
    assert deliver(("s", page(1, b"a")), ("s", other)) == [None]


def test_page_does_not_hide_earlier_unknown_change() -> None:
    assert deliver(("s", None), ("s", page(1, b"a"))) == [None]


def test_bounds_bytes_of_queued_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "MAX_QUEUED_BYTES", 5)
    assert deliver(("s", page(1, b"aaa")), ("t", page(1, b"bbb")), ("u", page(1, b"cc"))) == [b"aaa", None, b"cc"]


async def test_interrupted_notification_finishes_before_the_next_one() -> None:
    queue = NotificationQueue()
    received: list[list[Page | None]] = [[] for _ in range(2 * WATCHES_PER_SLICE + 1)]
    watches: dict[object, Notify] = {index: pages.append for index, pages in enumerate(received)}
    for position, body in enumerate((b"a", b"b", b"c"), 1):
        queue.put("s", watches, page(position, body))
        queue.deliver()
    assert sum(map(len, received)) == WATCHES_PER_SLICE
    await asyncio.sleep(0)
    assert sum(map(len, received)) == 2 * WATCHES_PER_SLICE
    await settle()
    assert {tuple(each and each.content for each in pages) for pages in received} == {(b"a", b"bc")}
