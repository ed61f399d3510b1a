"""The live-read cursor, on a node in virtual time: notifications, pushes, TTL renewal and cancellation."""

import asyncio
from typing import Any

import pytest

from durable_streams_cluster.api.interface import OffsetSentinel, Page, ReadRejected, ReadStart, Watch
from durable_streams_cluster.api.live_cursor import LiveCursor
from durable_streams_cluster.api.watch import MAX_PAGE_BYTES, NotificationQueue
from durable_streams_cluster.streams.commands import Delete
from durable_streams_cluster.streams.outcomes import NotFound
from tests.support.virtual_time_node import World, append, create, settle, start_node, stream_exists

pytestmark = pytest.mark.loop("virtual")

TTL_S = 4


class Source:
    """A node's ``ReadSource`` that records whether each read was linearizable, and a client that takes pushes."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.linearizable: list[bool] = []
        self.pushed: list[bytes] = []

    async def read(
        self, path: str, at: ReadStart, max_bytes: int | None = None, *, linearizable: bool = True, **options: Any
    ) -> Page | ReadRejected:
        self.linearizable.append(linearizable)
        return await self.world.streams.read(path, at, max_bytes, linearizable=linearizable, **options)

    def watch(self, path: str) -> Watch:
        return self.world.streams.watch(path)

    def cursor(self, **options: Any) -> LiveCursor:
        return LiveCursor(self, "s", OffsetSentinel.START, **options)

    def push(self, page: Page) -> bool:
        self.pushed.append(page.content)
        return True

    async def append(self, *bodies: bytes) -> None:
        for body in bodies:
            await self.world.streams.submit(append("s", body))
            await settle()


async def start_source(ttl_s: int | None = None) -> Source:
    world = await start_node()
    await world.streams.submit(create("s", ttl_s))
    return Source(world)


async def read_page(cursor: LiveCursor, max_bytes: int | None = None) -> Page:
    page = await cursor.read(max_bytes)
    assert isinstance(page, Page)
    return page


async def take(cursor: LiveCursor, max_bytes: int | None = None) -> bytes:
    """Read the next page, advance past it, and return its content."""
    page = await read_page(cursor, max_bytes)
    cursor.advance(page)
    return page.content


async def start_waiting(cursor: LiveCursor, **options: Any) -> asyncio.Task[bool]:
    waiting = asyncio.create_task(cursor.wait(**options))
    await settle()
    assert not waiting.done()
    return waiting


def now_s() -> float:
    return asyncio.get_running_loop().time()


# --- Reads and waits.


@pytest.mark.parametrize("has_advanced", [False, True])
async def test_append_between_read_and_wait_is_not_missed(has_advanced: bool) -> None:
    source = await start_source()
    with source.cursor() as cursor:
        page = await read_page(cursor)
        if has_advanced:
            cursor.advance(page)
        await source.append(b"a")
        cursor.advance(page)
        assert await cursor.wait(1, source.push)
        assert (await take(cursor), source.pushed, source.linearizable) == (b"a", [], [True, False])


async def test_waits_only_at_the_tail() -> None:
    source = await start_source()
    await source.append(b"a", b"b")
    with source.cursor() as cursor:
        assert await take(cursor, max_bytes=1) == b"a"
        assert await cursor.wait(1)
        assert await take(cursor) == b"b"
        assert not await cursor.wait(1)


async def test_dropped_page_is_read_again() -> None:
    source = await start_source()
    with source.cursor() as cursor:
        await take(cursor)
        await source.append(b"a")
        await cursor.read()
        assert await cursor.wait(1)
        assert await take(cursor) == b"a"


async def test_empty_page_is_new_only_the_first_time() -> None:
    source = await start_source()
    with source.cursor() as cursor:
        assert [cursor.advance(await read_page(cursor)) for _ in range(2)] == [True, False]


async def test_only_the_read_after_a_timeout_is_linearizable() -> None:
    source = await start_source()
    with source.cursor() as cursor:
        await take(cursor)
        assert not await cursor.wait(1)
        await take(cursor)
        await take(cursor)
        assert source.linearizable == [True, True, False]


async def test_recreated_stream_is_neither_pushed_nor_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """The cursor is at the zero offset, which is valid in the new stream too."""
    source = await start_source()
    with source.cursor() as cursor:
        await take(cursor)
        waiting = await start_waiting(cursor, push=source.push)
        monkeypatch.setattr(NotificationQueue, "put", lambda *_: None)  # Only the append reaches the cursor.
        await source.world.streams.submit(Delete("s"))
        await source.world.streams.submit(create("s"))
        monkeypatch.undo()
        await source.append(b"new")
        assert await waiting
        assert (await cursor.read(), await cursor.renew(), source.pushed) == (NotFound(), NotFound(), [])


# --- Push or read.


async def test_pushes_appends_without_a_read() -> None:
    source = await start_source()
    with source.cursor() as cursor:
        await take(cursor)
        waiting = await start_waiting(cursor, timeout_s=1, push=source.push)
        await source.append(b"a", b"b")
        assert (source.pushed, source.linearizable, await waiting) == ([b"a", b"b"], [True], False)
        await source.append(b"c")
        assert await take(cursor) == b"c", "pushes advance the cursor, and end with the wait"


async def test_pushes_only_the_part_of_a_page_that_was_not_read(monkeypatch: pytest.MonkeyPatch) -> None:
    source = await start_source()
    await source.append(b"0")  # A page that starts at the zero offset cannot be sliced.
    with source.cursor() as cursor:
        monkeypatch.setattr(NotificationQueue, "deliver", lambda _: None)
        await source.append(b"a")
        assert await take(cursor) == b"0a"
        assert cursor.park(source.push)
        monkeypatch.undo()
        await source.append(b"b")
        assert source.pushed == [b"b"]


@pytest.mark.parametrize("cause", ["refused", "exception", "large page", "limit"])
async def test_page_that_cannot_be_pushed_is_read(cause: str) -> None:
    source = await start_source()
    body = bytes(MAX_PAGE_BYTES + 1) if cause == "large page" else b"a"

    def push(page: Page) -> bool:
        if cause == "exception":
            raise RuntimeError
        return cause != "refused" and source.push(page)

    with source.cursor(limit=5 if cause == "limit" else None) as cursor, source.cursor() as other:
        await take(cursor)
        await take(other)
        waiting = await start_waiting(cursor, push=push)
        other_waiting = await start_waiting(other)
        await source.append(body)
        assert (waiting.result(), other_waiting.result()) == (True, True)
        assert (await take(cursor), source.pushed, source.linearizable[2:]) == (body, [], [False])


@pytest.mark.parametrize(("bodies", "reads"), [([b"a"], 1), ([b"a", b"b"], 2)])
async def test_reader_without_push_takes_the_notified_page_unless_it_is_outdated(
    bodies: list[bytes], reads: int
) -> None:
    source = await start_source()
    with source.cursor() as cursor:
        await take(cursor)
        waiting = await start_waiting(cursor)
        await source.append(*bodies)
        assert await waiting
        assert (await take(cursor), len(source.linearizable)) == (b"".join(bodies), reads)


async def test_calls_on_stale_when_a_page_cannot_be_pushed() -> None:
    source = await start_source()
    stale = asyncio.Event()
    with source.cursor(on_stale=stale.set) as cursor:
        await take(cursor)
        assert cursor.park(source.push)
        await source.append(b"a")
        assert not stale.is_set()
        await source.append(bytes(MAX_PAGE_BYTES + 1), b"b")
        assert (stale.is_set(), cursor.park(source.push), source.pushed) == (True, False, [b"a"])


# --- TTL renewal.


@pytest.mark.parametrize("wake_interval_s", [1.5, 100])
async def test_renews_ttl_twice_per_ttl_however_often_it_wakes(wake_interval_s: float) -> None:
    source = await start_source(TTL_S)
    with source.cursor() as cursor:
        started_s = now_s()
        renewals_s = list[float]()
        while now_s() - started_s < 9:
            await take(cursor)
            if source.linearizable[-1]:
                renewals_s.append(now_s() - started_s)
            wake = asyncio.get_running_loop().call_later(wake_interval_s, cursor.mark_stale)
            assert await cursor.wait()
            wake.cancel()
        assert renewals_s == pytest.approx([0, 2, 4, 6, 8])
        assert await stream_exists(source.world, "s")


async def test_slow_catch_up_renews_ttl() -> None:
    source = await start_source(TTL_S)
    await source.append(*[b"x"] * 3 * TTL_S)
    with source.cursor() as cursor:
        for _ in range(3 * TTL_S):
            assert await take(cursor, max_bytes=1) == b"x"
            await asyncio.sleep(1)
        assert await stream_exists(source.world, "s")


async def test_separate_renewal_keeps_the_position_and_reads_local() -> None:
    source = await start_source(TTL_S)
    with LiveCursor(source, "s", OffsetSentinel.NOW) as cursor:
        await cursor.renew()
        await source.append(b"a")
        for _ in range(4):
            await asyncio.sleep(cursor.renewal_delay_s)
            await cursor.renew()
        await asyncio.sleep(cursor.renewal_delay_s + 1)
        page = await cursor.read(may_renew=False)
        assert isinstance(page, Page)
        assert (page.content, source.linearizable) == (b"a", [True] * 5 + [False])


# --- Cancellation.


async def test_cancel_ends_the_current_wait_and_all_later_ones() -> None:
    source = await start_source()
    with source.cursor() as cursor:
        await take(cursor)
        waiting = await start_waiting(cursor, timeout_s=1, push=source.push)
        cursor.cancel()
        assert await waiting
        await source.append(b"a")
        assert (await take(cursor), source.pushed) == (b"a", [])
        assert await cursor.wait(1)


async def test_exit_removes_the_watch_and_ignores_a_notification_in_progress() -> None:
    source = await start_source()
    stale = asyncio.Event()
    with source.watch("s") as first:
        cursor = source.cursor(on_stale=stale.set).__enter__()
        await take(cursor)
        assert cursor.park(source.push)
        first.set_callback(lambda _: cursor.__exit__())
        await source.append(b"a")
    assert (cursor.is_cancelled, source.pushed, stale.is_set()) == (True, [], False)
    assert source.world.streams.watches.paths == []
