"""Reads by message count and by time agree with the forward read, on forked, trimmed and compacted streams."""

import asyncio
import json
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from durable_streams_cluster.api.interface import OffsetGone, OffsetSentinel, Page, ReadStart, Since, Tail
from durable_streams_cluster.service import seeker
from durable_streams_cluster.service.scan import run_slices
from durable_streams_cluster.storage import codecs
from durable_streams_cluster.streams import seek
from durable_streams_cluster.streams.commands import Append, Compact, CompactedRecord, Delete, Fork, Trim
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.outcomes import Appended, Created, NotFound
from durable_streams_cluster.streams.records import Record
from tests.support.records import end_positions
from tests.support.virtual_time_node import World, append, create, start_node

pytestmark = pytest.mark.loop("virtual")

JSON = "application/json"
OPERATIONS = st.lists(st.sampled_from(["append", "append", "append", "fork", "trim", "compact"]), max_size=16)


async def read_page(
    world: World, path: str, at: ReadStart, max_bytes: int | None = None, limit: int | None = None
) -> Page:
    page = await world.streams.read(path, at, max_bytes, limit=limit)
    assert isinstance(page, Page), page
    return page


def lookup(world: World, path: str) -> tuple[StreamRef, StreamMeta]:
    stream = world.streams.expiry.lookup_local(path)
    assert isinstance(stream, tuple)
    return stream


class History:
    """A random chain of streams. Each append starts with a JSON message that holds its expected wall time."""

    def __init__(self, world: World, rng: Random, content_type: str) -> None:
        self.world = world
        self.rng = rng
        self.content_type = content_type
        self.paths = ["0"]

    async def run(self, operations: list[str]) -> None:
        await self.world.streams.submit(replace(create("0"), content_type=self.content_type))
        for operation in ("append", *operations):
            path = self.paths[-1] if operation == "append" else self.rng.choice(self.paths[-2:])
            await getattr(self, operation)(path, await read_page(self.world, path, OffsetSentinel.START))

    async def append(self, path: str, _page: Page) -> None:
        """Append a batch, which is stored as one record, at a time that may be before the previous one."""
        await asyncio.sleep(self.rng.choice([0, 0.01, 1]))
        self.world.clock.wall_offset_ms -= self.rng.choice([0, 0, 0, 1_500])
        wall_ms = max(self.world.clock.wall_ms(), lookup(self.world, path)[1].appended_wall_ms)
        futures = []
        for _ in range(self.rng.randint(1, 4)):
            messages = [wall_ms, *self.rng.choices(["a,b", {"c": [1, 2]}, 3], k=self.rng.randint(0, 3))]
            body = json.dumps(messages)[1:-1].encode()
            futures.append(self.world.streams.submit(Append(path, self.content_type, body, False, None, None)))
        assert all([isinstance(await future, Appended) for future in futures])

    async def fork(self, path: str, page: Page) -> None:
        """Fork at any append boundary, or inside the append after it."""
        position = self.rng.choice([page.start.position, *end_positions(page)])
        sub_offset = self.rng.choice([0, 1, 2] if self.content_type == JSON else [0, 13, 14])
        fork = Fork(path, lookup(self.world, path)[1].offset_at(position), sub_offset)
        name = str(len(self.paths))
        if isinstance(await self.world.streams.submit(replace(create(name, fork=fork), content_type=None)), Created):
            self.paths.append(name)

    async def trim(self, path: str, page: Page) -> None:
        before = self.rng.choice(end_positions(page)[:4] or [0])
        await self.world.driver.group.propose(Trim(path, lookup(self.world, path)[0].id, before), 0)

    async def compact(self, path: str, page: Page) -> None:
        """Drop some appends of a prefix and shorten others. The state machine ignores this for a forked stream."""
        ref, meta = lookup(self.world, path)
        upto = self.rng.choice(end_positions(page) or [0])
        records = tuple(
            CompactedRecord(end, self.rng.choice([body, body[:13]]), wall_time(body))
            for end, body in zip(end_positions(page), page.bodies, strict=True)
            if end <= upto and self.rng.random() < 0.6
        )
        command = Compact(path, ref.id, 0, records, upto or -1, base_prefix_id=meta.compacted_prefix_id)
        await self.world.driver.group.propose(command, 0)


def wall_time(body: bytes) -> int:
    return int(body[:13])


def count_messages(page: Page, bodies: list[bytes]) -> int:
    return len(json.loads(b"[%b]" % b",".join(bodies))) if page.is_json else len(bodies)


async def check_backward_paging(world: World, path: str, forward: Page, count: int, max_bytes: int | None) -> None:
    bodies: list[bytes] = []
    before = forward.next
    while True:
        page = await read_page(world, path, Tail(count, before), max_bytes)
        assert page.next == before
        assert page.up_to_date == (before == forward.next)
        assert count_messages(page, page.bodies[1:]) < count, "only the oldest append may exceed the count"
        assert max_bytes or page.at_start or count_messages(page, page.bodies) >= count
        assert len(page.bodies) <= 1 or page.size <= (max_bytes or page.size)
        bodies[:0] = page.bodies
        assert (await read_page(world, path, page.start)).bodies == bodies
        if page.at_start:
            break
        assert page.start.position < before.position
        before = page.start
    assert (page.start, bodies) == (forward.start, forward.bodies)


async def check_limited_paging(world: World, path: str, forward: Page, limit: int) -> None:
    page = await read_page(world, path, OffsetSentinel.START, limit=limit)
    bodies = page.bodies
    while not page.up_to_date:
        assert count_messages(page, page.bodies[:-1]) < limit
        assert count_messages(page, page.bodies) >= limit or page.next.position <= page.compacted_upto
        page = await read_page(world, path, page.next, limit=limit)
        bodies += page.bodies
    assert bodies == forward.bodies


async def check_tail(world: World, path: str, forward: Page, count: int) -> None:
    expected = forward.bodies
    while expected and count_messages(forward, expected[1:]) >= count:
        del expected[0]
    page = await read_page(world, path, Tail(count))
    assert (page.bodies, page.next) == (expected, forward.next)


async def check_since(world: World, path: str, forward: Page) -> None:
    for unix_ms in {0} | {wall_time(body) + delta for body in forward.bodies for delta in (0, 1)}:
        page = await read_page(world, path, Since(unix_ms))
        assert page.bodies == [body for body in forward.bodies if wall_time(body) >= unix_ms]
        assert page.next == forward.next


@settings(deadline=None)
@given(
    operations=OPERATIONS,
    seed=st.integers(0, 2**32),
    content_type=st.sampled_from([JSON, "text/plain"]),
    count=st.integers(1, 7),
    max_bytes=st.sampled_from([None, 1, 70]),
    slice_cost=st.sampled_from([1, seek.SLICE_COST]),
)
async def test_bounded_reads_agree_with_forward_read(
    *, operations: list[str], seed: int, content_type: str, count: int, max_bytes: int | None, slice_cost: int
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(seek, "SLICE_COST", slice_cost)
        world = await start_node()
        history = History(world, Random(seed), content_type)
        await history.run(operations)
        for path in history.paths:
            forward = await read_page(world, path, OffsetSentinel.START)
            await check_backward_paging(world, path, forward, count, max_bytes)
            await check_limited_paging(world, path, forward, count)
            await check_tail(world, path, forward, count)
            await check_since(world, path, forward)


async def start_with_appends(count: int) -> World:
    """Return a node whose stream ``s`` has ``count`` records of one byte."""
    world = await start_node()
    await world.streams.submit(create("s"))
    for number in range(count):
        await world.streams.submit(append("s", b"%d" % (number % 10)))
    return world


async def test_tail_is_bounded_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(seeker, "MAX_TAIL_BYTES", 3)
    world = await start_with_appends(10)
    page = await read_page(world, "s", Tail(8), max_bytes=2)
    assert (page.content, page.up_to_date, page.at_start) == (b"78", False, False)


@pytest.mark.parametrize("change", ["trim", "trim past before", "delete"])
async def test_long_search_restarts_if_records_are_removed(monkeypatch: pytest.MonkeyPatch, change: str) -> None:
    monkeypatch.setattr(seek, "SLICE_COST", 1)
    world = await start_with_appends(100)
    ref, meta = lookup(world, "s")
    reading = asyncio.ensure_future(world.streams.read("s", Tail(100, meta.offset_at(95))))
    for _ in range(5):
        await asyncio.sleep(0)
    head = 92 if change == "trim" else 96
    await world.driver.group.propose(Delete("s") if change == "delete" else Trim("s", ref.id, head), 0)
    assert not reading.done(), "the search must yield to other tasks"
    result = await reading
    if change == "trim":
        assert isinstance(result, Page)
        assert (result.content, result.at_start) == (b"234", True)
    else:
        assert result == (NotFound() if change == "delete" else OffsetGone(meta.offset_at(head)))


def test_counting_yields_within_a_large_json_append() -> None:
    counter = seek.MessageCounter(10, is_json=True)
    body = b"[%b0],1" % (b"0," * 500_000)
    assert len(list(counter.count(Record(len(body), body)))) >= 10
    assert counter.remaining == 8


@pytest.mark.parametrize(
    ("is_json", "limit", "body", "remaining"),
    [
        (False, 2, b'1,2"a,b"', 0),
        (False, 3, b'1,2"a,b"3,4', 0),
        (False, 4, b'1,2"a,b"3,4', 1),
        (True, 3, b'1,2"a,b"', 0),
        (True, 4, b'1,2"a,b"3,4', 0),
        (True, 5, b'1,2"a,b"3,4', 0),
        (True, 7, b'1,2"a,b"3,4', 2),
    ],
)
async def test_counter_cuts_a_record_after_the_append_that_reaches_the_limit(is_json, limit, body, remaining) -> None:
    counter = seek.MessageCounter(limit, is_json=is_json)
    taken = await run_slices(counter.take(Record(11, b'1,2"a,b"3,4', (3, 8))), lambda: True)
    assert (taken.body, counter.remaining) == (body, remaining)


async def test_backward_page_does_not_count_an_append_that_fills_it(monkeypatch: pytest.MonkeyPatch) -> None:
    world = await start_node()
    await world.streams.submit(replace(create("s"), content_type=JSON))
    for body in (b"1", b"[2,3,4,5]"):
        await world.streams.submit(Append("s", JSON, body, False, None, None))
    monkeypatch.delattr(seek.MessageCounter, "count")
    page = await read_page(world, "s", Tail(50, lookup(world, "s")[1].tail_offset), max_bytes=5)
    assert (page.bodies, page.at_start) == ([b"[2,3,4,5]"], False)


async def test_listed_size_of_a_fork_counts_the_inherited_prefix_as_compacted() -> None:
    world = await start_with_appends(10)
    command = Compact("s", lookup(world, "s")[0].id, 0, (CompactedRecord(8, b"7", 0),), 8, base_prefix_id=0)
    await world.driver.group.propose(command, 0)
    await world.streams.submit(create("t", fork=Fork("s", None, 0)))
    assert (await read_page(world, "t", OffsetSentinel.START)).content == b"789"
    assert [row.size_bytes for row in (await world.streams.list_streams("", "", 10)).streams] == [3, 3]


async def test_tail_reads_only_the_records_that_it_returns(monkeypatch: pytest.MonkeyPatch) -> None:
    world = await start_with_appends(200)
    decoded: list[int] = []
    decode = codecs.decode_record
    monkeypatch.setattr(codecs, "decode_record", lambda end, value: decoded.append(end) or decode(end, value))
    await read_page(world, "s", Tail(3, lookup(world, "s")[1].offset_at(100)))
    assert set(decoded) == {98, 99, 100}
