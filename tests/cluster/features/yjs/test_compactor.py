"""Tests that the leader compacts documents and that readers miss no update."""

import asyncio
import logging
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random
from types import SimpleNamespace
from typing import cast

import pytest

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.features.yjs import compactor
from durable_streams_cluster.features.yjs.compactor import FOLLOWER_TRACKING_S, IDLE_AFTER_S, DocumentCompactor
from durable_streams_cluster.features.yjs.paths import BINARY, EMPTY_UPDATE, LOG_PREFIX
from durable_streams_cluster.service import local
from durable_streams_cluster.streams.commands import Append, Create, Delete
from durable_streams_cluster.streams.metadata import StreamMeta
from durable_streams_cluster.streams.offsets import START, Offset
from durable_streams_proto import lib0 as frames
from tests.client.yjs.writers import Contents, Writer, contents
from tests.cluster.features.yjs.inline_merger import InlineMerger
from tests.support.virtual_time_node import World, start_node

pytestmark = [pytest.mark.slow, pytest.mark.loop("virtual")]

PATH = f"{LOG_PREFIX}test/plan"
THRESHOLD_BYTES = 1500


class DocumentWorld:
    """A node with a document compactor, and a client that edits one document."""

    def __init__(self, world: World, max_update_bytes: int, merge_bytes: int) -> None:
        self.world = world
        self.merger = InlineMerger(merge_bytes=merge_bytes)
        self.compactor = DocumentCompactor(world.driver.group, self.merger, THRESHOLD_BYTES, max_update_bytes)
        self._updates = list[bytes]()
        self.writer = Writer(1, self._updates)
        self._random = Random(1)

    async def create(self, path: str = PATH) -> None:
        await self.world.streams.submit(Create(path, BINARY, None, None, False, b"", None))

    async def write(self, size: int, chunk_size: int = 50) -> None:
        """Write about ``size`` bytes of updates, each of which inserts ``chunk_size`` characters."""
        while size > 0:
            self.writer.text.insert(0, "".join(self._random.choices("abcdefgh", k=chunk_size)))
            await self.append(frames.frame(self._updates[-1]))
            size -= len(self._updates[-1])

    async def append(self, body: bytes, path: str = PATH) -> None:
        await self.world.streams.submit(Append(path, BINARY, body, False, None, None))

    async def read(self) -> Page:
        page = await self.world.streams.read(PATH, OffsetSentinel.START)
        assert isinstance(page, Page)
        reader = Writer(2, [])
        reader.apply(frames.split(page.content))
        assert contents(reader.doc) == contents(self.writer.doc)
        return page

    @property
    def meta(self) -> StreamMeta:
        stream = self.world.streams.expiry.lookup_local(PATH)
        assert isinstance(stream, tuple)
        return stream[1]


@asynccontextmanager
async def running_compactor(
    prefixes: str = "", max_update_bytes: int = 1 << 20, merge_bytes: int = sys.maxsize
) -> AsyncIterator[DocumentWorld]:
    world = DocumentWorld(await start_node(prefixes=prefixes), max_update_bytes, merge_bytes)
    task = asyncio.ensure_future(world.compactor.queue.run())
    await world.create()
    yield world
    task.cancel()


async def test_compacts_at_threshold() -> None:
    async with running_compactor() as world:
        await world.write(THRESHOLD_BYTES - 100)
        await asyncio.sleep(1)
        assert world.meta.compacted_prefix is None
        await world.write(200)
        await asyncio.sleep(1)
        prefix = world.meta.compacted_prefix
        assert prefix is not None
        page = await world.read()
        assert prefix.upto > THRESHOLD_BYTES - 100
        assert len(page.bodies) < 6, "one merged update plus the later ones"
        assert len(page.content) < world.meta.tail


async def test_threshold_grows_with_document_size() -> None:
    async with running_compactor() as world:
        await world.write(20_000)
        await asyncio.sleep(1)
        prefix = world.meta.compacted_prefix
        assert prefix is not None
        assert prefix.size > 2 * THRESHOLD_BYTES
        await world.write(prefix.size // 2 - 600)
        await asyncio.sleep(1)
        assert world.meta.compacted_prefix == prefix
        await world.write(1000)
        await asyncio.sleep(1)
        assert world.meta.compacted_prefix != prefix
        await world.read()


async def test_idle_document_has_lower_threshold() -> None:
    async with running_compactor() as world:
        idle_task = asyncio.ensure_future(world.compactor.watch_idle())
        for _ in range(12):
            await world.write(100)
            await asyncio.sleep(IDLE_AFTER_S / 2)
            assert world.meta.compacted_prefix is None
        await asyncio.sleep(4 * IDLE_AFTER_S)
        prefix = world.meta.compacted_prefix
        assert prefix is not None
        await asyncio.sleep(5 * IDLE_AFTER_S)
        assert world.meta.compacted_prefix == prefix, "an idle document is compacted only once"
        await world.read()
        idle_task.cancel()


@pytest.mark.parametrize(
    ("follower_s", "is_compacted"), [(4 * IDLE_AFTER_S, True), (FOLLOWER_TRACKING_S + 2 * IDLE_AFTER_S, False)]
)
async def test_new_leader_compacts_recently_written_document(follower_s: float, is_compacted: bool) -> None:
    """Regression: the unfinished compaction of the previous leader remained until the next write."""
    async with running_compactor() as world:
        idle_task = asyncio.ensure_future(world.compactor.watch_idle())
        leader = world.compactor._group
        world.compactor._group = cast("GroupHandle", SimpleNamespace(is_active_leader=False))
        await world.write(THRESHOLD_BYTES // 2)
        await asyncio.sleep(follower_s)
        assert world.meta.compacted_prefix is None
        world.compactor._group = leader
        await asyncio.sleep(4 * IDLE_AFTER_S)
        assert (world.meta.compacted_prefix is not None) == is_compacted
        await world.read()
        idle_task.cancel()


async def test_compacts_large_last_append() -> None:
    async with running_compactor() as world:
        await world.write(2 * THRESHOLD_BYTES, chunk_size=2 * THRESHOLD_BYTES)
        await asyncio.sleep(1)
        assert world.meta.compacted_prefix is not None
        page = await world.read()
        assert page.bodies[1] == b"\2\0\0", "an empty update was appended"


async def test_compacts_large_backlog_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compactor, "YJS_SEGMENT_BYTES", 5_000)
    async with running_compactor() as world:
        world.world.driver.group.notifier._listeners.clear()
        await world.write(20_000)
        world.compactor = DocumentCompactor(world.world.driver.group, world.merger, THRESHOLD_BYTES, 1 << 20)
        task = asyncio.ensure_future(world.compactor.queue.run())
        await world.write(10)
        await asyncio.sleep(1)
        prefix = world.meta.compacted_prefix
        assert prefix is not None
        assert prefix.upto > 10_000
        await world.read()
        task.cancel()


async def test_compacts_append_larger_than_batch_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the compactor looped forever without merging the oversized append."""
    monkeypatch.setattr(compactor, "YJS_SEGMENT_BYTES", 5_000)
    async with running_compactor() as world:
        await world.write(2 * THRESHOLD_BYTES)
        await asyncio.sleep(1)
        await world.write(20_000, chunk_size=20_000)
        await asyncio.sleep(1)
        prefix = world.meta.compacted_prefix
        assert prefix is not None
        assert (prefix.upto > 20_000, prefix.id < 8) == (True, True)
        await world.read()


@pytest.mark.parametrize("max_merge_bytes", [5_000, 1_000_000], ids=["segments", "one segment"])
async def test_bounds_records_and_merges_if_last_append_is_tiny(
    monkeypatch: pytest.MonkeyPatch, max_merge_bytes: int
) -> None:
    """Regression: a three-byte last append made three records of the whole document, which crashed the leader."""
    monkeypatch.setattr(compactor, "YJS_SEGMENT_BYTES", max_merge_bytes)
    monkeypatch.setattr(compactor, "MAX_RECORD_BYTES", 1_000)
    async with running_compactor() as world:
        merged_sizes = list[int]()

        async def merge_into_small_updates(updates: bytes, _max_bytes: int) -> list[bytes]:
            merged_sizes.append(len(updates))
            return await InlineMerger().merge(updates, 500)

        world.merger.merge = merge_into_small_updates  # type: ignore[method-assign]
        listeners = world.world.driver.group.notifier._listeners
        paused = listeners.copy()
        listeners.clear()
        await world.write(40_000)
        offset = (await world.read()).next
        await world.append(EMPTY_UPDATE)
        listeners.extend(paused)
        await world.append(EMPTY_UPDATE)
        await asyncio.sleep(30)
        prefix = world.meta.compacted_prefix
        assert prefix is not None
        assert prefix.upto > offset.position
        page = await world.read()
        assert max(map(len, page.bodies)) < 2_000
        assert max(merged_sizes) <= 2 * max_merge_bytes
        resumed = await world.world.streams.read(PATH, offset)
        assert isinstance(resumed, Page)
        assert resumed.bodies == page.bodies, "a reader inside the compacted prefix reads all of it"


async def test_large_document_compacts_to_several_updates() -> None:
    async with running_compactor(max_update_bytes=500) as world:
        await world.write(1200)
        offset = (await world.read()).next
        await world.write(THRESHOLD_BYTES)
        await asyncio.sleep(1)
        page = await world.read()
        assert len(page.bodies) > 4
        resumed = await world.world.streams.read(PATH, offset)
        assert isinstance(resumed, Page)
        assert resumed.bodies == page.bodies, "a reader inside the compacted prefix reads all of it"
        first = await world.world.streams.read(PATH, OffsetSentinel.START, 1)
        assert isinstance(first, Page)
        rest = await world.world.streams.read(PATH, first.next)
        assert isinstance(rest, Page)
        assert [*first.bodies, *rest.bodies] == page.bodies


async def test_frees_deleted_content_of_several_segments() -> None:
    async with running_compactor(max_update_bytes=5_000) as world:
        await world.write(8_000)
        await asyncio.sleep(5)
        world.writer.text.clear()
        await world.append(frames.frame(world._updates[-1]))
        for _ in range(4):
            await world.append(EMPTY_UPDATE * THRESHOLD_BYTES)
            await asyncio.sleep(5)
        assert len((await world.read()).content) < 2_000


async def read_states(world: DocumentWorld, reader: Writer, offset: Offset) -> list[Contents]:
    """Read to the tail, one record at a time, and return the reader's contents after each update."""
    states = list[Contents]()
    while True:
        page = await world.world.streams.read(PATH, offset, 1)
        assert isinstance(page, Page)
        for update in frames.split(page.content):
            reader.apply([update])
            states.append(contents(reader.doc))
        if page.up_to_date:
            return states
        offset = page.next


async def test_reader_sees_only_states_of_the_original_updates(seed: int) -> None:
    """Regression: a reader saw half of a transaction, and its editor deleted the incomplete table cell for everyone."""
    rng = Random(seed)
    max_update_bytes = rng.choice([200, 1_000, 4_000])
    merge_bytes = rng.choice([20_000, 100_000, sys.maxsize])
    updates = list[bytes]()
    writers = [Writer(client_id, updates) for client_id in (1, 2, 3)]
    live_reader = Writer(4, [])
    history = [contents(live_reader.doc)]
    """The contents after each number of original updates."""
    resume_points = [(0, START)]
    """Numbers of original updates, and the offsets after them."""
    async with running_compactor(max_update_bytes=max_update_bytes, merge_bytes=merge_bytes) as world:
        while world.meta.tail < 6 * THRESHOLD_BYTES:
            writer = rng.choice(writers)
            if rng.random() < 0.3:
                writer.apply([live_reader.doc.get_update()])
            with writer.doc.transaction():
                writer.list.append(len(updates))  # No transaction is empty.
                for _ in range(rng.choice([0, 3, 30])):
                    writer.edit_randomly(rng)
            live_reader.apply(updates[-1:])
            history.append(contents(live_reader.doc))
            await world.append(frames.frame(updates[-1]))
            resume_points.append((len(updates), world.meta.tail_offset))
            await asyncio.sleep(rng.choice([0, 0, 5]))
            if rng.random() < 0.3:
                count, offset = rng.choice([resume_points[0], rng.choice(resume_points[:-1])])
                reader = Writer(5, [])
                reader.apply(updates[:count])
                states = await read_states(world, reader, offset)
                assert [state for state in states if state not in history[count:]] == []
                assert states[-1] == history[-1]
        assert world.meta.compacted_prefix is not None


async def test_skips_document_with_invalid_update(caplog: pytest.LogCaptureFixture) -> None:
    async with running_compactor() as world:
        with caplog.at_level(logging.WARNING):
            await world.append(frames.frame(b"\xff" * 2 * THRESHOLD_BYTES))
            await world.append(frames.frame(b"\xff" * 10))
            await asyncio.sleep(1)
        assert world.meta.compacted_prefix is None
        skipped = [record for record in caplog.records if record.message == "background task failed"]
        assert {vars(record)["fields"]["path"] for record in skipped} == {PATH}


async def test_recreated_document_does_not_inherit_merged_updates() -> None:
    async with running_compactor() as world:
        merge = world.merger.merge

        async def recreate_then_merge(updates: bytes, max_bytes: int) -> list[bytes]:
            await world.world.streams.submit(Delete(PATH))
            await world.create()
            return await merge(updates, max_bytes)

        world.merger.merge = recreate_then_merge  # type: ignore[method-assign]
        await world.write(THRESHOLD_BYTES + 100)
        await asyncio.sleep(1)
        assert (world.meta.tail, world.meta.compacted_prefix) == (0, None)


async def test_documents_get_the_default_ttl_but_are_never_trimmed() -> None:
    async with running_compactor("* retain-bytes=100 ttl=60s") as world:
        await world.write(THRESHOLD_BYTES // 2)
        await world.world.streams.retention.run_round()
        await world.read()
        assert world.meta.ttl_s == 60


async def test_ignores_other_streams() -> None:
    async with running_compactor() as world:
        await world.create("plain")
        await world.append(b"\xff" * 3 * THRESHOLD_BYTES, "plain")
        await asyncio.sleep(1)
        assert world.compactor.queue.is_idle
        assert isinstance(world.world.streams, local.LocalStreamService)
