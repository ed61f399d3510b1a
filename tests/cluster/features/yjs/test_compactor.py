"""Tests that the leader compacts documents and that readers miss no update."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from random import Random
from types import SimpleNamespace
from typing import cast

import pytest

from durable_streams_client._internal import lib0 as frames
from durable_streams_cluster.api.interface import From, Page
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.features.yjs import compactor
from durable_streams_cluster.features.yjs import merge as merging
from durable_streams_cluster.features.yjs.compactor import CALM_S, HANDED_ON_S, Documents
from durable_streams_cluster.features.yjs.paths import BINARY, LOGS
from durable_streams_cluster.service import local
from durable_streams_cluster.streams.commands import Append, Create, Delete
from durable_streams_cluster.streams.metadata import StreamMeta
from tests.client.yjs.writers import Writer, seen
from tests.cluster.features.yjs.inline_merger import Here
from tests.cluster.service.test_retention import with_policies
from tests.support.virtual_time_node import World, simulate, started

PATH = f"{LOGS}test/plan"
AFTER = 1500


class Room:
    """A node with a document compactor, and a client that edits one document."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.merger = Here()
        self.documents = Documents(world.driver.group, self.merger, AFTER, 1 << 20)
        self._updates = list[bytes]()
        self.writer = Writer(1, self._updates)
        self._random = Random(1)

    async def create(self, path: str = PATH) -> None:
        await self.world.streams.create(Create(path, BINARY, None, None, False, b"", None))

    async def write(self, size: int, piece: int = 50) -> None:
        """Write about ``size`` bytes of updates, each of which inserts ``chunk_size`` characters."""
        while size > 0:
            self.writer.text.insert(0, "".join(self._random.choices("abcdefgh", k=piece)))
            await self.append(frames.frame(self._updates[-1]))
            size -= len(self._updates[-1])

    async def append(self, body: bytes, path: str = PATH) -> None:
        await self.world.streams.append(Append(path, BINARY, body, False, None, None))

    async def read(self) -> Page:
        page = await self.world.streams.read(PATH, From.START)
        assert isinstance(page, Page)
        reader = Writer(2, [])
        reader.hear(frames.split(page.content))
        assert seen(reader.doc) == seen(self.writer.doc)
        return page

    @property
    def meta(self) -> StreamMeta:
        found = self.world.streams.lifetimes.here(PATH)
        assert isinstance(found, tuple)
        return found[1]


def play(main: Callable[[Room], Awaitable[None]]) -> None:
    async def run() -> None:
        room = Room(await started())
        running = asyncio.ensure_future(room.documents.run())
        await room.create()
        await main(room)
        running.cancel()

    simulate(run)


def test_what_grew_enough_is_merged() -> None:
    async def main(room: Room) -> None:
        await room.write(AFTER - 100)
        await asyncio.sleep(1)
        assert room.meta.base is None
        await room.write(200)
        await asyncio.sleep(1)
        base = room.meta.base
        assert base is not None
        page = await room.read()
        assert base.upto > AFTER - 100
        assert len(page.bodies) < 6, "one merged update plus the later ones"
        assert len(page.content) < room.meta.tail

    play(main)


def test_more_is_needed_the_more_there_is() -> None:
    async def main(room: Room) -> None:
        await room.write(20_000)
        await asyncio.sleep(1)
        base = room.meta.base
        assert base is not None
        assert base.size > 2 * AFTER
        await room.write(base.size // 2 - 600)
        await asyncio.sleep(1)
        assert room.meta.base == base
        await room.write(1000)
        await asyncio.sleep(1)
        assert room.meta.base != base
        await room.read()

    play(main)


def test_less_is_enough_when_nobody_writes() -> None:
    async def main(room: Room) -> None:
        calm = asyncio.ensure_future(room.documents.calm())
        for _ in range(12):
            await room.write(100)
            await asyncio.sleep(CALM_S / 2)
            assert room.meta.base is None
        await asyncio.sleep(4 * CALM_S)
        base = room.meta.base
        assert base is not None
        await asyncio.sleep(5 * CALM_S)
        assert room.meta.base == base, "an idle document is compacted only once"
        await room.read()
        calm.cancel()

    play(main)


@pytest.mark.parametrize(("follower_s", "is_compacted"), [(4 * CALM_S, True), (HANDED_ON_S + 2 * CALM_S, False)])
def test_whoever_leads_next_goes_on_with_it(follower_s: float, is_compacted: bool) -> None:
    """Regression: the unfinished compaction of the previous leader remained until the next write."""

    async def main(room: Room) -> None:
        calm = asyncio.ensure_future(room.documents.calm())
        leader, room.documents._group = (
            room.documents._group,
            cast("GroupHandle", SimpleNamespace(is_active_leader=False)),
        )
        await room.write(AFTER // 2)
        await asyncio.sleep(follower_s)
        assert room.meta.base is None
        room.documents._group = leader
        await asyncio.sleep(4 * CALM_S)
        assert (room.meta.base is not None) == is_compacted
        await room.read()
        calm.cancel()

    play(main)


def test_one_large_update_does_not_wait_for_the_next_one() -> None:
    async def main(room: Room) -> None:
        await room.write(2 * AFTER, piece=2 * AFTER)
        await asyncio.sleep(1)
        assert room.meta.base is not None
        page = await room.read()
        assert page.bodies[1] == b"\2\0\0", "an empty update was appended"

    play(main)


def test_what_a_large_document_has_is_merged_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compactor, "MAX_MERGE_BYTES", 5_000)

    async def main(room: Room) -> None:
        room.world.driver.group.notifier._listeners.clear()
        await room.write(20_000)
        room.documents = Documents(room.world.driver.group, room.merger, AFTER, 1 << 20)
        running = asyncio.ensure_future(room.documents.run())
        await room.write(10)
        await asyncio.sleep(1)
        base = room.meta.base
        assert base is not None
        assert base.upto > 10_000
        await room.read()
        running.cancel()

    play(main)


def test_one_append_that_is_larger_than_a_part(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the compactor looped forever without merging the oversized append."""
    monkeypatch.setattr(compactor, "MAX_MERGE_BYTES", 5_000)

    async def main(room: Room) -> None:
        await room.write(2 * AFTER)
        await asyncio.sleep(1)
        await room.write(20_000, piece=20_000)
        await asyncio.sleep(1)
        base = room.meta.base
        assert base is not None
        assert (base.upto > 20_000, base.number < 8) == (True, True)
        await room.read()

    play(main)


def test_a_large_document_becomes_several_updates() -> None:
    async def main(room: Room) -> None:
        merge = room.merger.merge

        async def parts(updates: bytes) -> list[bytes]:
            whole = frames.split(b"".join(await merge(updates)))
            return list(map(frames.frame, merging.merge(whole, 500)))

        room.merger.merge = parts  # type: ignore[method-assign]
        await room.write(1200)
        at = (await room.read()).next
        await room.write(AFTER)
        await asyncio.sleep(1)
        page = await room.read()
        assert len(page.bodies) > 4
        half = await room.world.streams.read(PATH, at)
        assert isinstance(half, Page)
        assert half.bodies == page.bodies, "a reader inside the compacted prefix reads all of it"
        first = await room.world.streams.read(PATH, From.START, 1)
        assert isinstance(first, Page)
        rest = await room.world.streams.read(PATH, first.next)
        assert isinstance(rest, Page)
        assert [*first.bodies, *rest.bodies] == page.bodies

    play(main)


def test_what_cannot_be_read_is_left_as_it_is(caplog: pytest.LogCaptureFixture) -> None:
    async def main(room: Room) -> None:
        with caplog.at_level(logging.WARNING):
            await room.append(frames.frame(b"\xff" * 2 * AFTER))
            await room.append(frames.frame(b"\xff" * 10))
            await asyncio.sleep(1)
        assert room.meta.base is None
        skipped = [
            record for record in caplog.records if record.message == "document compaction skipped; invalid update"
        ]
        assert {vars(record)["fields"]["path"] for record in skipped} == {PATH}

    play(main)


def test_a_document_that_was_made_anew_meanwhile_is_not_given_what_the_other_had() -> None:
    async def main(room: Room) -> None:
        merge = room.merger.merge

        async def late(updates: bytes) -> list[bytes]:
            await room.world.streams.delete(Delete(PATH))
            await room.create()
            return await merge(updates)

        room.merger.merge = late  # type: ignore[method-assign]
        await room.write(AFTER + 100)
        await asyncio.sleep(1)
        assert (room.meta.tail, room.meta.base) == (0, None)

    play(main)


def test_no_policy_forgets_what_documents_begin_with() -> None:
    async def main(room: Room) -> None:
        await with_policies("* retain-bytes=100 ttl=60s", room.world)
        await room.write(AFTER // 2)
        await room.world.streams.retention.round()
        await room.read()
        assert room.meta.ttl_s is None

    play(main)


def test_other_streams_are_never_looked_at() -> None:
    async def main(room: Room) -> None:
        await room.create("plain")
        await room.append(b"\xff" * 3 * AFTER, "plain")
        await asyncio.sleep(1)
        assert room.documents._grown == {}
        assert isinstance(room.world.streams, local.LocalStreams)

    play(main)
