"""Quotas that count an owner's usage on all shards."""

import asyncio

import pytest
from msgspec.structs import replace

from durable_streams_cluster.api.future import WriteFuture
from durable_streams_cluster.common.errors import OverQuota
from durable_streams_cluster.service.remote_usage import INTERVAL_S, OWNERS_PER_REPORT
from durable_streams_cluster.streams.commands import Delete, ReplaceMetadata
from durable_streams_cluster.streams.outcomes import Appended, Created
from durable_streams_cluster.streams.usage import OwnerUsage
from tests.cluster.service.test_quotas import OWNER, make_authenticator
from tests.support.sharded import Deployment, running_shards
from tests.support.virtual_time_node import append, create

pytestmark = pytest.mark.loop("virtual")

EXCHANGE_S = 2 * INTERVAL_S
RECONNECT_S = 30


def create_on(deployment: Deployment, shard: int, body: bytes = b"", owner: str = OWNER) -> WriteFuture:
    command = replace(create(deployment.path_on(shard, owner.replace(" ", "-"))), owner=owner, body=body)
    return deployment.shards[shard].router.submit(command)


def path_on(deployment: Deployment, shard: int) -> str:
    return deployment.path_on(shard, OWNER.replace(" ", "-"))


async def test_stream_quota_counts_all_shards() -> None:
    async with running_shards(3, authenticator=make_authenticator()) as deployment:
        await create_on(deployment, 0)
        await create_on(deployment, 1)
        await asyncio.sleep(EXCHANGE_S)
        with pytest.raises(OverQuota, match="2 of 2 streams"):
            await create_on(deployment, 2)
        assert isinstance(await create_on(deployment, 1), Created), "a repeated PUT needs no quota"
        assert isinstance(await create_on(deployment, 2, owner="durable-streams other"), Created)
        await deployment.shards[2].router.submit(Delete(path_on(deployment, 0)))
        await asyncio.sleep(EXCHANGE_S)
        assert isinstance(await create_on(deployment, 2), Created)


async def test_storage_quota_counts_all_shards() -> None:
    async with running_shards(2, authenticator=make_authenticator()) as deployment:
        router = deployment.shards[0].router
        path = path_on(deployment, 1)
        await create_on(deployment, 0, b"1234567")
        await create_on(deployment, 1)
        await asyncio.sleep(EXCHANGE_S)
        assert isinstance(await router.submit(append(path, b"890")), Appended)
        with pytest.raises(OverQuota, match="10 of 10 bytes"):
            await router.submit(append(path))
        with pytest.raises(OverQuota, match="10 of 10 bytes"):
            await router.submit(ReplaceMetadata(path, '{"a":1}'))


async def test_append_pipelined_after_create_counts_other_shards() -> None:
    async with running_shards(2, authenticator=make_authenticator()) as deployment:
        await create_on(deployment, 0, b"1234567")
        await asyncio.sleep(EXCHANGE_S)
        create_on(deployment, 1)
        with pytest.raises(OverQuota):
            await deployment.shards[1].router.submit(append(path_on(deployment, 1), b"8901"))


async def test_last_report_applies_until_unreachable_shard_returns() -> None:
    async with running_shards(2, authenticator=make_authenticator()) as deployment:
        remote_usage = deployment.shards[1].local.remote_usage
        await create_on(deployment, 0, b"1234567")
        await asyncio.sleep(EXCHANGE_S)
        deployment.cut(0)
        await asyncio.sleep(RECONNECT_S)
        await deployment.shards[0].local.submit(Delete(path_on(deployment, 0)))
        assert isinstance(await create_on(deployment, 1, b"890"), Created)
        await asyncio.sleep(EXCHANGE_S)
        assert remote_usage.of(OWNER) == OwnerUsage(1, 7)
        deployment.heal(0)
        await asyncio.sleep(RECONNECT_S)
        assert remote_usage.of(OWNER) == OwnerUsage()


async def test_restarted_node_learns_usage_of_all_owners() -> None:
    async with running_shards(2, authenticator=make_authenticator()) as deployment:
        owners = [f"durable-streams {number}" for number in range(2 * OWNERS_PER_REPORT + 1)]
        await asyncio.gather(*(create_on(deployment, 0, b"x", owner) for owner in owners))
        await deployment.restart(1)
        await asyncio.sleep(RECONNECT_S)
        assert set(map(deployment.shards[1].local.remote_usage.of, owners)) == {OwnerUsage(1, 1)}
