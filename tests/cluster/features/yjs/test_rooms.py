"""Tests of the delivery, retention and size limits of awareness rooms."""

import asyncio
from collections.abc import Callable

import pytest

from durable_streams_cluster.api.interface import OffsetSentinel, Page
from durable_streams_cluster.common.named_limits import LimitRegistry
from durable_streams_cluster.features.yjs.rooms import MAX_ROOM_BYTES, RETENTION_MS, Rooms
from durable_streams_cluster.streams.offsets import Offset
from tests.support.virtual_time_node import SimulatedClock

pytestmark = pytest.mark.loop("virtual")

MAX_BYTES = 32 * MAX_ROOM_BYTES


def make_rooms(publish: Callable[[str, bytes], None] = lambda *_: None, max_bytes: int = MAX_BYTES) -> Rooms:
    return Rooms(SimulatedClock(), publish, max_bytes, LimitRegistry())


async def read_updates(
    rooms: Rooms, offset: Offset | OffsetSentinel = OffsetSentinel.START, name: str = "a"
) -> list[bytes]:
    return list((await rooms.read(name, offset)).bodies)


class Listener:
    """A listener that reads the room whenever it is notified."""

    def __init__(self, rooms: Rooms, name: str = "a") -> None:
        self.rooms = rooms
        self.name = name
        self.offset = Offset(0, 0)
        self.updates = list[bytes]()
        self.pages = list[Page]()
        self.read_task: asyncio.Task[None] | None = None
        rooms.register(name, self, self.wake)

    def wake(self, _: Page | None) -> None:
        self.read_task = asyncio.create_task(self._read())

    async def _read(self) -> None:
        page = await self.rooms.read(self.name, self.offset)
        self.offset = page.next
        self.pages.append(page)
        self.updates += page.bodies


async def test_retains_updates_for_30_seconds() -> None:
    rooms = make_rooms()
    rooms.publish("a", b"one")
    await asyncio.sleep(RETENTION_MS / 2000)
    offset = rooms.publish("a", b"two")
    assert await read_updates(rooms) == [b"one", b"two"]
    await asyncio.sleep(RETENTION_MS / 2000 + 1)
    assert await read_updates(rooms) == [b"two"]
    assert await read_updates(rooms, offset) == await read_updates(rooms, OffsetSentinel.NOW) == []
    await asyncio.sleep(RETENTION_MS / 2000)
    assert await read_updates(rooms) == []
    rooms.evict()
    assert (rooms._rooms, rooms._retained_bytes) == ({}, 0)
    assert await read_updates(rooms, offset) == [], "an offset of a removed room yields no updates"
    rooms.publish("a", b"three")
    assert await read_updates(rooms, offset) == [b"three"]


async def test_foreign_offset_reads_from_oldest_update() -> None:
    rooms = make_rooms()
    offset = rooms.publish("a", b"one")
    assert await read_updates(rooms, Offset(offset.generation - 1, 10**9)) == [b"one"]
    assert await read_updates(rooms, Offset(offset.generation, 10**9)) == []


async def test_notifications_are_batched_and_throttled() -> None:
    rooms = make_rooms()
    listeners = [Listener(rooms) for _ in range(3)]
    for number in range(100):
        rooms.publish("a", b"%d" % number)
        await asyncio.sleep(0.001)
    await asyncio.sleep(1)
    for listener in listeners:
        assert listener.updates == [b"%d" % number for number in range(100)]
        assert len(listener.pages) <= 7
    assert len({id(page) for listener in listeners for page in listener.pages}) <= 7, "listeners share pages"
    for listener in listeners:
        rooms.remove("a", listener)


async def test_broadcasts_only_local_updates() -> None:
    broadcasts = list[tuple[str, bytes]]()
    rooms = make_rooms(lambda *args: broadcasts.append(args))
    rooms.publish("a", b"here")
    rooms.deliver("a", b"elsewhere")
    assert broadcasts == [("a", b"here")]
    assert await read_updates(rooms) == [b"here", b"elsewhere"]


async def test_enforces_room_and_total_size_limits() -> None:
    rooms = make_rooms()
    for _ in range(5):
        rooms.publish("a", b"x" * (MAX_ROOM_BYTES // 2))
    assert len(await read_updates(rooms)) == 2
    rooms.publish("a", b"y" * (2 * MAX_ROOM_BYTES))
    assert len(await read_updates(rooms)) == 1, "the latest update is always retained"
    rooms = make_rooms(max_bytes=MAX_ROOM_BYTES)
    for number in range(5):
        rooms.publish(f"b{number}", b"x" * (MAX_ROOM_BYTES // 2))
        assert rooms._retained_bytes <= MAX_ROOM_BYTES


async def test_flood_of_one_document_keeps_updates_of_others() -> None:
    rooms = make_rooms()
    rooms.publish("quiet?default", bytes(2 * MAX_ROOM_BYTES))
    update = bytes(MAX_ROOM_BYTES)
    for number in range(2 * MAX_BYTES // len(update)):
        rooms.publish(f"flooded?{number}", update)
    assert rooms.is_in_use("quiet?default")
    assert not rooms.is_in_use("flooded?0")


async def test_removes_empty_rooms() -> None:
    rooms = make_rooms()
    listener = Listener(rooms)
    assert len(rooms._rooms) == 1
    rooms.remove("a", listener)
    assert rooms._rooms == {}
    for number in range(100):
        await read_updates(rooms, name=f"{number}")
    rooms.evict()
    assert rooms._rooms == {}
    eviction_task = asyncio.ensure_future(rooms.run())
    rooms.publish("a", b"one")
    await asyncio.sleep(3 * RETENTION_MS / 1000)
    assert rooms._rooms == {}
    eviction_task.cancel()
