"""Tests of the delivery, retention and size limits of awareness rooms."""

import asyncio
from collections.abc import Awaitable, Callable

from durable_streams_cluster.api.interface import From, Page
from durable_streams_cluster.features.yjs import rooms as module
from durable_streams_cluster.features.yjs.rooms import KEPT_BYTES, KEPT_MS, Rooms
from durable_streams_cluster.streams.offsets import Offset
from tests.support.virtual_time_node import SimulatedClock, simulate


def play(main: Callable[[Rooms], Awaitable[None]], publish: Callable[[str, bytes], None] = lambda *_: None) -> None:
    async def run() -> None:
        await main(Rooms(SimulatedClock(), publish))

    simulate(run)


async def heard(rooms: Rooms, at: Offset | From = From.START, name: str = "a") -> list[bytes]:
    return list((await rooms.read(name, at)).bodies)


class Listener:
    """A listener that reads the room whenever it is notified."""

    def __init__(self, rooms: Rooms, name: str = "a") -> None:
        self.rooms, self.name, self.at = rooms, name, Offset(0, 0)
        self.heard, self.pages = list[bytes](), list[Page]()
        self.reading: asyncio.Task[None] | None = None
        rooms.register(name, self, self.wake)

    def wake(self) -> None:
        self.reading = asyncio.create_task(self._read())

    async def _read(self) -> None:
        page = await self.rooms.read(self.name, self.at)
        self.at = page.next
        self.pages.append(page)
        self.heard += page.bodies


def test_words_are_kept_for_half_a_minute() -> None:
    async def main(rooms: Rooms) -> None:
        rooms.say("a", b"one")
        await asyncio.sleep(KEPT_MS / 2000)
        at = rooms.say("a", b"two")
        assert await heard(rooms) == [b"one", b"two"]
        await asyncio.sleep(KEPT_MS / 2000 + 1)
        assert await heard(rooms) == [b"two"]
        assert await heard(rooms, at) == await heard(rooms, From.NOW) == []
        await asyncio.sleep(KEPT_MS / 2000)
        assert await heard(rooms) == []
        rooms.tidy()
        assert (rooms._rooms, rooms._kept) == ({}, 0)
        assert await heard(rooms, at) == [], "an offset of a removed room yields no updates"
        rooms.say("a", b"three")
        assert await heard(rooms, at) == [b"three"]

    play(main)


def test_offsets_of_other_processes_begin_at_the_oldest() -> None:
    async def main(rooms: Rooms) -> None:
        at = rooms.say("a", b"one")
        assert await heard(rooms, Offset(at.generation - 1, 10**9)) == [b"one"]
        assert await heard(rooms, Offset(at.generation, 10**9)) == []

    play(main)


def test_listeners_are_told_together_and_not_too_often() -> None:
    async def main(rooms: Rooms) -> None:
        some = [Listener(rooms) for _ in range(3)]
        for number in range(100):
            rooms.say("a", b"%d" % number)
            await asyncio.sleep(0.001)
        await asyncio.sleep(1)
        for each in some:
            assert each.heard == [b"%d" % number for number in range(100)]
            assert len(each.pages) <= 7
        assert len({id(page) for each in some for page in each.pages}) <= 7, "listeners share pages"
        for each in some:
            rooms.remove("a", each)

    play(main)


def test_what_is_said_goes_elsewhere_and_what_is_heard_does_not() -> None:
    told = list[tuple[str, bytes]]()

    async def main(rooms: Rooms) -> None:
        rooms.say("a", b"here")
        rooms.hear("a", b"elsewhere")
        assert told == [("a", b"here")]
        assert await heard(rooms) == [b"here", b"elsewhere"]

    play(main, lambda *said: told.append(said))


def test_a_room_is_bounded_and_so_are_all() -> None:
    async def main(rooms: Rooms) -> None:
        for _ in range(5):
            rooms.say("a", b"x" * (KEPT_BYTES // 2))
        assert len(await heard(rooms)) == 2
        rooms.say("a", b"y" * (2 * KEPT_BYTES))
        assert len(await heard(rooms)) == 1, "the latest update is always retained"
        kept, module.MOST_BYTES = module.MOST_BYTES, KEPT_BYTES
        try:
            for number in range(5):
                rooms.say(f"b{number}", b"x" * (KEPT_BYTES // 2))
                assert rooms._kept <= KEPT_BYTES
        finally:
            module.MOST_BYTES = kept

    play(main)


def test_rooms_where_nobody_is_and_nothing_was_said_are_none() -> None:
    async def main(rooms: Rooms) -> None:
        listener = Listener(rooms)
        assert len(rooms._rooms) == 1
        rooms.remove("a", listener)
        assert rooms._rooms == {}
        for number in range(100):
            await heard(rooms, name=f"{number}")
        rooms.tidy()
        assert rooms._rooms == {}
        tidying = asyncio.ensure_future(rooms.run())
        rooms.say("a", b"one")
        await asyncio.sleep(3 * KEPT_MS / 1000)
        assert rooms._rooms == {}
        tidying.cancel()

    play(main)
