"""Tests that the concurrency limiter isolates quotas, is fair, and does not leak slots."""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from durable_streams_cluster.features.subscriptions.limiter import Places, Share
from tests.support.virtual_time_node import settle, simulate

A, B = Share("owner", "a", 2), Share("owner", "b", 2)
BUSY, FREE = Share("host", "busy", 2), Share("host", "free", 2)


class Hall:
    """Named tasks that acquire slots and hold them until the test releases them."""

    def __init__(self, most: int) -> None:
        self.places = Places(most)
        self.inside: dict[str, asyncio.Event] = {}
        self.tasks: dict[str, asyncio.Task[None]] = {}

    async def come(self, name: str, *shares: Share) -> None:
        async def stay() -> None:
            async with self.places.take(*shares):
                gone = self.inside[name] = asyncio.Event()
                await gone.wait()
                del self.inside[name]

        self.tasks[name] = asyncio.ensure_future(stay())
        await settle()

    async def leave(self, *names: str) -> None:
        for name in names:
            self.inside[name].set()
        await settle()


def play(main: Callable[[], Awaitable[None]]) -> None:
    simulate(main)


def test_who_waits_for_his_owner_keeps_nobody_from_a_host() -> None:
    async def main() -> None:
        hall = Hall(9)
        for name in ("a1", "a2"):
            await hall.come(name, FREE, A)
        for name in ("a3", "a4"):
            await hall.come(name, BUSY, A)
        await hall.come("b1", BUSY, B)
        assert list(hall.inside) == ["a1", "a2", "b1"]
        await hall.leave("a1")
        assert list(hall.inside) == ["a2", "b1", "a3"]
        await hall.leave("a2", "a3")
        assert list(hall.inside) == ["b1", "a4"]

    play(main)


def test_in_all_there_are_so_many_and_each_kind_has_its_turn() -> None:
    async def main() -> None:
        hall = Hall(1)
        await hall.come("first")
        for name, share in (("a1", A), ("a2", A), ("a3", A), ("b1", B)):
            await hall.come(name, share)
        came = []
        while hall.inside:
            (name,) = hall.inside
            came.append(name)
            await hall.leave(name)
        assert came == ["first", "a1", "b1", "a2", "a3"]
        assert not hall.places._waiting
        assert not hall.places._taken

    play(main)


@pytest.mark.parametrize("is_granted_first", [False, True])
def test_who_is_called_off_takes_no_place(*, is_granted_first: bool) -> None:
    async def main() -> None:
        hall = Hall(1)
        hall.places._give((A,))
        for name in ("cancelled", "next"):
            await hall.come(name, A)
        if is_granted_first:
            hall.places._give_back((A,))
            hall.tasks["cancelled"].cancel()
        else:
            hall.tasks["cancelled"].cancel()
            hall.places._give_back((A,))
        await settle()
        assert list(hall.inside) == ["next"]
        await hall.leave("next")
        assert hall.places._all == 0

    play(main)
