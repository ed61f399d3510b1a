"""The budget of unauthenticated connections."""

import asyncio
from collections.abc import Callable
from functools import partial

import pytest

from durable_streams_cluster.common.limits import UnauthenticatedLimits
from durable_streams_cluster.common.named_limits import LimitRegistry
from durable_streams_cluster.net.unauthenticated import GRACE_S, UnauthenticatedPool

pytestmark = pytest.mark.loop("virtual")


def new_pool(now_s: Callable[[], float] = lambda: 0.0) -> UnauthenticatedPool:
    return UnauthenticatedPool(
        UnauthenticatedLimits(connections=2, buffered_bytes=100, permits_per_s=10), LimitRegistry(), now_s
    )


def add_all(pool: UnauthenticatedPool, *names: str) -> list[str]:
    """Add connections whose host is the first letter of their name. Return the list that records their eviction."""
    evicted: list[str] = []
    for name in names:
        pool.add(name, name[0], partial(evicted.append, name))
    return evicted


def test_evicts_oldest_connection_of_the_host_with_the_most() -> None:
    pool = new_pool()
    evicted = add_all(pool, "a1", "b1", "b2", "b3")
    pool.discard("b1")
    assert [pool.evict() for _ in range(4)] == [True, True, True, False]
    assert evicted == ["b2", "a1", "b3"]


def test_trims_to_the_budget_only_after_the_grace_period() -> None:
    now_s = 0.0
    pool = new_pool(lambda: now_s)
    evicted = add_all(pool, "a1", "a2", "a3", "b1")
    pool.trim()
    assert evicted == []
    now_s = GRACE_S
    pool.trim()
    assert evicted == ["a2", "a3"]


def test_evicts_largest_holder_of_memory_unless_it_is_alone() -> None:
    pool = new_pool()
    evicted = add_all(pool, "a1", "a2")
    pool.set_buffered_bytes("a1", 500)
    assert evicted == []
    pool.set_buffered_bytes("a2", 1)
    assert evicted == ["a1"]


async def test_rate_limits_work_until_a_connection_authenticates() -> None:
    pool = new_pool()
    done = list[str]()
    names = [f"a{number}" for number in range(100)]
    add_all(pool, *names)
    for name in names:
        pool.run_rate_limited(name, partial(done.append, name))
    await asyncio.sleep(1.05)
    assert done == names[:12]  # The burst, and ten per second.
    pool.discard("a99")
    await asyncio.sleep(0)
    assert done[12:] == ["a99"]
