"""Tests that all nodes sign with the same key, and that a key is published before it is used."""

import asyncio
from random import Random

from durable_streams_cluster.features.subscriptions import signing
from durable_streams_cluster.features.subscriptions.signing import (
    DAY_MS,
    PUBLISH_AFTER_MS,
    PUBLISH_BEFORE_MS,
    ROTATION_MS,
    Keyring,
)
from tests.support.virtual_time_node import World, simulate, started

BEGIN_MS = 1_750_000_000_000


class Times:
    """Two keyrings that share one node's key stream and a manual clock."""

    def __init__(self, world: World) -> None:
        self.now_ms = BEGIN_MS
        self.one, self.other = (Keyring(world.streams, lambda: self.now_ms, Random(seed).randbytes) for seed in (1, 2))

    async def names(self) -> list[str]:
        return [key.id for key in await self.one.published()]


def test_all_have_the_same_and_a_restart_changes_nothing() -> None:
    async def main() -> None:
        world = await started()
        times = Times(world)
        keys = await asyncio.gather(*(each.current() for each in (times.one, times.other, times.one)))
        assert len({key.id for key in keys}) == 1
        assert await times.one.published() == await times.other.published() == [keys[0].published]
        assert (await Times(world).one.current()).id == keys[0].id

    simulate(main)


def test_the_next_one_is_told_before_it_signs_and_the_last_one_after() -> None:
    async def main() -> None:
        times = Times(await started())
        first = (await times.one.current()).id
        times.now_ms += ROTATION_MS - PUBLISH_BEFORE_MS - 1
        assert await times.names() == [first]
        times.now_ms += 1
        assert (await times.one.current()).id == first
        first_, second = await times.names()
        assert first_ == first
        times.now_ms += PUBLISH_BEFORE_MS
        assert (await times.one.current()).id == (await times.other.current()).id == second
        assert await times.names() == [first, second]
        times.now_ms += PUBLISH_AFTER_MS
        assert await times.names() == [second]

    simulate(main)


def test_after_a_long_time_without_work_the_old_one_still_signs_until_the_new_one_is_known() -> None:
    async def main() -> None:
        times = Times(await started())
        first = (await times.one.current()).id
        times.now_ms += 5 * ROTATION_MS
        assert (await times.one.current()).id == first
        assert first in await times.names(), "the signing key is always published"
        times.now_ms += DAY_MS
        assert (await times.one.current()).id == (await times.names())[-1] != first

    simulate(main)


def test_a_token_is_opened_by_every_node() -> None:
    async def main() -> None:
        times = Times(await started())
        key = await times.one.current()
        token = key.token("sub", 7, BEGIN_MS // 1000 + 60)
        found = await times.other.find(token)
        assert found is not None
        assert found.verify(token, BEGIN_MS // 1000) == ("sub", 7)
        assert await times.other.find("no token") is None
        assert await times.other.find(token.replace(".", "x")) is None

    simulate(main)


def test_the_log_is_no_stream_of_a_user() -> None:
    assert signing.LOG.startswith("__ds/")
