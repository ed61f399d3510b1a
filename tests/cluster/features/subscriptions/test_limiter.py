"""Tests that the concurrency limiter isolates keys, is fair, and does not leak permits."""

import asyncio

import pytest

from durable_streams_cluster.features.subscriptions.limiter import ConcurrencyLimiter, KeyLimit
from tests.support.virtual_time_node import settle

pytestmark = pytest.mark.loop("virtual")

OWNER_A = KeyLimit("owner", "a", 2)
OWNER_B = KeyLimit("owner", "b", 2)
BUSY_HOST = KeyLimit("host", "busy", 2)
IDLE_HOST = KeyLimit("host", "free", 2)


class Holders:
    """Named tasks that acquire permits and hold them until the test releases them."""

    def __init__(self, limit: int) -> None:
        self.limiter = ConcurrencyLimiter(limit)
        self.admitted: dict[str, asyncio.Event] = {}
        self.tasks: dict[str, asyncio.Task[None]] = {}

    async def acquire(self, name: str, *key_limits: KeyLimit) -> None:
        async def hold() -> None:
            async with self.limiter.acquire(*key_limits):
                released = self.admitted[name] = asyncio.Event()
                await released.wait()
                del self.admitted[name]

        self.tasks[name] = asyncio.ensure_future(hold())
        await settle()

    async def release(self, *names: str) -> None:
        for name in names:
            self.admitted[name].set()
        await settle()


async def test_waiting_for_owner_limit_does_not_block_host() -> None:
    holders = Holders(9)
    for name in ("a1", "a2"):
        await holders.acquire(name, IDLE_HOST, OWNER_A)
    for name in ("a3", "a4"):
        await holders.acquire(name, BUSY_HOST, OWNER_A)
    await holders.acquire("b1", BUSY_HOST, OWNER_B)
    assert list(holders.admitted) == ["a1", "a2", "b1"]
    await holders.release("a1")
    assert list(holders.admitted) == ["a2", "b1", "a3"]
    await holders.release("a2", "a3")
    assert list(holders.admitted) == ["b1", "a4"]


async def test_global_permits_are_granted_round_robin() -> None:
    holders = Holders(1)
    await holders.acquire("first")
    for name, key_limit in (("a1", OWNER_A), ("a2", OWNER_A), ("a3", OWNER_A), ("b1", OWNER_B)):
        await holders.acquire(name, key_limit)
    order = []
    while holders.admitted:
        (name,) = holders.admitted
        order.append(name)
        await holders.release(name)
    assert order == ["first", "a1", "b1", "a2", "a3"]
    assert not holders.limiter._waiters
    assert not holders.limiter._in_use_by_key


@pytest.mark.parametrize("is_granted_first", [False, True])
async def test_cancelled_waiter_does_not_leak_permit(*, is_granted_first: bool) -> None:
    holders = Holders(1)
    holders.limiter._grant((OWNER_A,))
    for name in ("cancelled", "next"):
        await holders.acquire(name, OWNER_A)
    if is_granted_first:
        holders.limiter._release((OWNER_A,))
        holders.tasks["cancelled"].cancel()
    else:
        holders.tasks["cancelled"].cancel()
        holders.limiter._release((OWNER_A,))
    await settle()
    assert list(holders.admitted) == ["next"]
    await holders.release("next")
    assert holders.limiter._in_use == 0


async def test_half_of_the_permits_is_reserved_for_light_users() -> None:
    holders = Holders(10)
    for number in range(10):
        await holders.acquire(f"slow{number}", KeyLimit("owner", "slow", 10))
    await holders.acquire("other", OWNER_B)
    assert list(holders.admitted) == [*(f"slow{number}" for number in range(5)), "other"]
