"""Tests of the deletion of a prefix under races, failures and rate limits."""

from dataclasses import replace
from unittest.mock import patch

import pytest

from durable_streams_cluster.api.interface import Listing
from durable_streams_cluster.auth.principal import UNRESTRICTED_PRINCIPAL as ROOT
from durable_streams_cluster.auth.rate_limit import PrincipalLimits, RateLimiter
from durable_streams_cluster.common.errors import OutcomeUnknown, Overloaded, Unavailable
from durable_streams_cluster.service.prefixes import PrefixGroup, PrefixPage, PrefixRequest, execute
from durable_streams_cluster.streams.commands import Delete, Fork
from durable_streams_cluster.streams.outcomes import Created
from tests.support.sharded import running_shards
from tests.support.virtual_time_node import append, content, create, start_node, stream_exists

pytestmark = pytest.mark.loop("virtual")

DELETION = PrefixRequest(prefix="a/", after="", is_deletion=True)


async def test_spares_stream_that_is_recreated_after_listing() -> None:
    world = await start_node()
    await world.streams.submit(create("a/1"))
    listing = await world.streams.list_streams("a/", "", 10)
    await world.streams.submit(Delete("a/1"))
    await world.streams.submit(create("a/1"))
    with patch.object(world.streams, "list_streams", return_value=listing):
        await execute(world.streams, DELETION, ROOT)
    assert await stream_exists(world, "a/1")


async def test_fails_until_every_shard_is_reachable() -> None:
    async with running_shards(2) as deployment:
        router = deployment.shards[0].router
        for shard in (0, 1):
            await router.submit(create(deployment.path_on(shard, "a/s")))
        listing = await router.list_streams("a/", "", 10)
        deployment.cut(1)
        with patch.object(router, "list_streams", return_value=listing), pytest.raises(OutcomeUnknown, match="partly"):
            await execute(router, DELETION, ROOT)
        with pytest.raises(Unavailable):
            await execute(router, DELETION, ROOT)
        deployment.heal(1)
        await deployment.wait_until_connected()
        assert await execute(router, DELETION, ROOT) == PrefixPage([PrefixGroup("a/", 1)])
        assert await router.list_streams("a/", "", 10) == Listing([], None)


async def test_only_fork_outside_prefix_keeps_data() -> None:
    world = await start_node()
    for source, fork in (("a/1", "a/2"), ("a/3", "b/1")):
        await world.streams.submit(create(source))
        await world.streams.submit(append(source))
        await world.streams.submit(create(fork, fork=Fork(source, None, 0)))
    assert await execute(world.streams, DELETION, ROOT) == PrefixPage([PrefixGroup("a/", 3, 3, forked_streams=2)])
    assert await execute(world.streams, DELETION, ROOT) == PrefixPage([])
    assert await content(world, "b/1") == b"x"
    assert isinstance(await world.streams.submit(create("a/1")), Created)


@pytest.mark.parametrize("rate", [1, 3])
async def test_charges_each_stream_and_limits_page_to_one_second(rate: int) -> None:
    world = await start_node()
    for number in range(5):
        await world.streams.submit(create(f"a/{number}"))
    limiter = RateLimiter(PrincipalLimits(requests_per_second=rate), 0)
    limiter.charge(0, requests=1)
    page = await execute(world.streams, DELETION, replace(ROOT, rate_limiter=limiter))
    assert page == PrefixPage([PrefixGroup("a/", rate)], f"a/{rate - 1}")
    with pytest.raises(Overloaded):
        limiter.charge(100, requests=1)
    limiter.charge(1001, requests=1)
