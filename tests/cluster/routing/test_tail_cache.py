"""Tests of the tail cache, including a model test that compares every cached page with the stream's contents."""

import copy
from dataclasses import dataclass, field
from random import Random
from typing import Self

from msgspec.structs import replace

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.routing.tail_cache import MAX_PAGES, TailCache
from durable_streams_cluster.streams.offsets import START, Offset
from tests.support.records import randomly_merged_records

BODIES = [b"\r", b"\n", b"a\r", b"\nb", b"cd", b"efghij"]


@dataclass
class StreamModel:
    """A model of a stream on a node: its appends and the offset after each."""

    name: str
    generation: int
    content_type: str
    bodies: list[bytes] = field(default_factory=list)
    ends: list[Offset] = field(default_factory=lambda: [START])
    closed: bool = False
    random: Random = field(default_factory=lambda: Random(1))

    def append(self, body: bytes) -> None:
        self.bodies.append(body)
        self.ends.append(Offset(self.generation, self.ends[-1].position + len(body)))

    def page(self, offset: Offset, max_bytes: int | None) -> Page:
        """Return the page that a node would serve at this offset."""
        first = last = self.ends.index(offset)
        size = 0
        while last < len(self.bodies):
            size += len(self.bodies[last])
            if max_bytes is not None and last > first and size > max_bytes:
                break
            last += 1
        is_end = last == len(self.bodies)
        return Page(
            self.name,
            self.content_type,
            False,
            offset,
            self.ends[last],
            randomly_merged_records(self.random, self.bodies[first:last], offset.position),
            is_end,
            self.closed and is_end,
            None,
            None,
            {},
            lag_bytes=sum(map(len, self.bodies[last:])),
            after_cr=last > first and self.follows_cr(first),
        )

    def follows_cr(self, number: int) -> bool:
        split = number > 0 and self.bodies[number - 1][-1:] == b"\r" and self.bodies[number][:1] == b"\n"
        return split and self.content_type.lower().startswith("text/")


@dataclass
class Reader:
    stream: StreamModel
    offset: Offset
    is_lagging: bool = False
    """Whether the reader's last page was not up to date."""
    is_done: bool = False


class CacheSimulation:
    """A random interleaving of writes, upstream pages and reads. Readers fall back to the node on a cache miss."""

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.cache = TailCache()
        self.stream = StreamModel("1", 1, rng.choice(["text/plain", "Text/CSV; a=b", "x/y"]))
        self.streams = {"1": self.stream}
        self.upstream_offset: Offset | None = None
        """The next offset of the upstream read, or None if it has failed or not started."""
        self.was_up_to_date = False
        self.readers: list[Reader] = []
        self.served: list[tuple[Page, Page]] = []
        """Each page that the cache returned, with a deep copy made at that time."""

    def run(self) -> None:
        steps = {self.append: 6, self.deliver_page: 6, self.read: 12, self.add_reader: 2, self.trim: 1, self.change: 1}
        for step in self.rng.choices([*steps], [*steps.values()], k=60):
            step()
        self.verify()

    def random_max_bytes(self) -> int | None:
        return self.rng.choice([None, self.rng.randint(1, 12)])

    # --- Writer actions.

    def append(self) -> None:
        for _ in range(0 if self.stream.closed else self.rng.randint(1, 4)):
            self.stream.append(self.rng.choice(BODIES))

    def change(self) -> None:
        match self.rng.choice(["restore", "restore", "close", "last", "replace", "break"]):
            case "restore":  # Later offsets belong to a new generation.
                self.stream.generation += 1
            case "close":
                self.stream.closed = True
            case "last":
                self.append()
                self.stream.closed = True
            case "replace":  # Delete and recreate the stream, which ends the upstream read.
                number = len(self.streams) + 1
                self.stream = StreamModel(str(number), self.stream.generation + 1, self.stream.content_type)
                self.streams[self.stream.name] = self.stream
                self.upstream_offset = None
            case "break":
                self.upstream_offset = None

    # --- Upstream actions.

    def deliver_page(self) -> None:
        """Deliver the next page if the stream has changed, as a node's live read does."""
        if self.upstream_offset is None:
            self.upstream_offset = self.cache.end or self.stream.ends[-1]
            if self.upstream_offset not in self.stream.ends:  # The node would return 410, so the cache is invalid.
                self.cache.clear()
                self.upstream_offset = self.stream.ends[-1]
            self.was_up_to_date = False
        page = self.stream.page(self.upstream_offset, self.random_max_bytes())
        if page.bodies or page.closed or (page.up_to_date and not self.was_up_to_date):
            had_end = self.cache.end is not None
            assert self.cache.add(page) or (had_end and not page.bodies and not page.closed)
            self.upstream_offset = page.next
            self.was_up_to_date = page.up_to_date

    def trim(self) -> None:
        max_bytes = self.rng.choice([0, 10, 20])
        self.cache.trim(max_bytes)
        assert self.cache.size <= max_bytes

    # --- Reader actions.

    def add_reader(self) -> None:
        reader = Reader(self.stream, self.rng.choice(self.stream.ends))
        self.readers.append(reader)
        self._read(reader, self.random_max_bytes(), linearizable=True)

    def read(self) -> None:
        reader = self.rng.choice(self.readers) if self.readers else None
        if reader is not None and not reader.is_done:
            self._read(reader, self.random_max_bytes(), linearizable=self.rng.random() < 0.2)

    def _read(self, reader: Reader, max_bytes: int | None, *, linearizable: bool = False) -> None:
        page = None if linearizable else self.cache.get(reader.offset, max_bytes)
        if page is not None:
            self._check(page, reader, max_bytes)
        elif reader.offset in self.stream.ends:
            page = self.stream.page(reader.offset, max_bytes)
            self.cache.observe(page)
        else:
            reader.is_done = True  # The node would return 410.
            return
        reader.is_done = page.closed or page.stream_id != reader.stream.name
        if page.stream_id == reader.stream.name:
            reader.offset = page.next
            reader.is_lagging = not page.up_to_date

    def _check(self, page: Page, reader: Reader, max_bytes: int | None) -> None:
        """Check a page from the cache against the model."""
        history = self.streams[page.stream_id]
        assert page.start == reader.offset
        assert page.stream_id == reader.stream.name, "page belongs to a different stream"
        first = history.ends.index(page.start)
        last = history.ends.index(page.next)
        assert page.bodies == history.bodies[first:last]
        assert page.after_cr == (bool(page.bodies) and history.follows_cr(first))
        is_sliceable = page.start.generation == page.next.generation
        assert max_bytes is None or len(page.bodies) <= 1 or sum(map(len, page.bodies)) <= max_bytes or not is_sliceable
        end = self.cache.end
        assert end is not None
        if page.up_to_date:
            assert page.next == end, "page is marked up to date, but the cache has more data"
            assert page.bodies or not reader.is_lagging, "got an empty page after a page that was not up to date"
        assert not page.closed or (history.closed and page.next == history.ends[-1] and page.up_to_date)
        end_page = self.cache.get(end, None)
        assert page.closed or page.next != end or end_page is None or not end_page.closed, (
            "last page is not marked closed"
        )
        encoding = f"{page.start}{page.next}{page.bodies}{page.up_to_date}{page.closed}{page.after_cr}".encode()
        assert page.encoded.setdefault("form", encoding) == encoding
        self.served.append((page, copy.deepcopy(page)))

    def verify(self) -> None:
        """Let every reader catch up, then check that no returned page was mutated."""
        while self.upstream_offset != self.stream.ends[-1] or self.cache.end != self.upstream_offset:
            self.deliver_page()
        for reader in self.readers:
            while not reader.is_done and reader.offset != self.stream.ends[-1]:
                self._read(reader, None)
        assert all(page == snapshot for page, snapshot in self.served)


def test_cached_pages_match_stream_model(seed_count: int) -> None:
    for seed in range(100 * seed_count):
        try:
            CacheSimulation(Random(seed)).run()
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise


class CountedBytes(bytes):
    """A bytes subclass that counts its live instances."""

    instances = 0

    def __new__(cls, body: bytes) -> Self:
        cls.instances += 1
        return super().__new__(cls, body)

    def __del__(self) -> None:
        CountedBytes.instances -= 1


def test_trim_releases_evicted_bodies() -> None:
    """Regression test: the cache referenced the newest page twice, and only one reference was evicted."""
    cache = TailCache()
    stream = StreamModel("1", 1, "x/y")
    for _ in range(3):
        stream.append(CountedBytes(b"0123456789"))
        cache.add(stream.page(stream.ends[-2], None))
    stream.bodies.clear()
    assert (CountedBytes.instances, cache.size) == (3, 30)
    cache.trim(29)
    assert (CountedBytes.instances, cache.size) == (2, 20)
    cache.trim(0)
    assert (CountedBytes.instances, cache.size) == (0, 0)
    assert cache.end == stream.ends[-1], "the end offset must survive eviction"
    cache.clear()
    assert (cache.end, cache.ttl_s) == (None, None)


def test_ignores_observed_offset_past_tail() -> None:
    cache = TailCache()
    stream = StreamModel("1", 1, "x/y")
    stream.append(b"one")
    cache.add(stream.page(START, None))
    end = stream.ends[-1]
    beyond = Offset(1, 1_000)
    cache.observe(replace(stream.page(end, None), start=beyond, next=beyond))
    assert cache.get(end, None) is not None
    assert cache.get(beyond, None) is None


def make_stream(*bodies: bytes, name: str = "1") -> StreamModel:
    stream = StreamModel(name, 1, "x/y")
    for body in bodies:
        stream.append(body)
    return stream


def test_serves_offsets_until_evicted() -> None:
    cache = TailCache()
    stream = make_stream(b"zero", b"one", b"two", b"three", b"four")
    offset = stream.ends[1]
    while offset != stream.ends[-1]:
        page = stream.page(offset, 8)
        cache.add(page)
        offset = page.next
    assert [cache.get(end, None) is not None for end in stream.ends] == [False, True, True, True, True, True]
    cache.trim(9)
    assert [cache.get(end, None) is not None for end in stream.ends] == [False, False, False, True, True, True]


def test_keeps_only_the_newest_pages() -> None:
    cache = TailCache()
    stream = StreamModel("1", 1, "x/y")
    for _ in range(MAX_PAGES + 3):
        stream.append(b"x")
        cache.add(stream.page(stream.ends[-2], None))
    served = [cache.get(end, None) is not None for end in stream.ends]
    assert served == [False] * 3 + [True] * (MAX_PAGES + 1)
    assert cache.size == MAX_PAGES


def test_non_contiguous_page_resets_cache() -> None:
    cache = TailCache()
    stream = make_stream(b"one", b"two", b"three")
    first, second, third = (stream.page(end, 1) for end in stream.ends[:3])
    cache.add(first)
    assert cache.add(third), "a gap must reset the cache and notify readers"
    assert (cache.get(first.start, None), cache.size) == (None, 5)
    cache.add(replace(second, stream_id="2", start=third.next, next=Offset(1, 14)))
    assert (cache.get(third.start, None), cache.size) == (None, 3)


def test_misses_if_reader_may_be_on_another_stream() -> None:
    """Successive streams at one path share the start offset, and two forks of one source share further offsets."""
    cache = TailCache()
    stream = make_stream(b"one")
    cache.add(stream.page(START, None))
    end = stream.ends[-1]
    assert cache.get(START, None) is None
    assert cache.get(end, None) is not None
    cache.observe(replace(stream.page(end, None), stream_id="2"))
    assert cache.get(end, None) is None


def test_misses_at_end_if_not_up_to_date() -> None:
    cache = TailCache()
    stream = make_stream(b"one")
    cache.add(replace(stream.page(START, None), up_to_date=False))
    assert cache.get(stream.ends[-1], None) is None
