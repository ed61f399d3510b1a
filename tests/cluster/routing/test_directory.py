"""Registration in the directory, its cached copies, and the replacement of a shard's cluster."""

import asyncio
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from durable_streams_cluster.api.interface import OffsetSentinel, StreamInfo
from durable_streams_cluster.api.shards import Method
from durable_streams_cluster.api.validation import BadRequest, validate_path
from durable_streams_cluster.common.errors import ConfigError, Unavailable
from durable_streams_cluster.routing.directory import (
    Registration,
    ShardEntry,
    ShardMember,
    apply_registration,
    create_directory,
)
from durable_streams_cluster.routing.directory_cache import DirectoryFile
from durable_streams_cluster.routing.directory_service import REGISTER, WATCH
from durable_streams_cluster.routing.shard_client import ShardClient
from durable_streams_cluster.routing.sharded_node import CONFIRMATION_TIMEOUT_S
from durable_streams_cluster.service.backup_holds import HOLD
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch
from durable_streams_cluster.streams.commands import Delete, Hold
from durable_streams_cluster.streams.generations import skip_lost_generations
from durable_streams_cluster.streams.outcomes import Created
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_proto.slots import DIRECTORY_STREAM
from tests.support.sharded import Deployment, MemoryDirectoryCache, ShardNode, running_shards
from tests.support.virtual_time_node import StallingKv, create

pytestmark = pytest.mark.loop("virtual")

DIRECTORY = apply_registration(create_directory("c0", 3), Registration(1, 3, ShardEntry("c1")))


async def start_cluster(deployment: Deployment, shard: int, kv: StallingKv, cache: MemoryDirectoryCache) -> ShardNode:
    """Start a node with a new cluster ID in the place of a stopped one, and let it try to register."""
    node = deployment.shards[shard] = ShardNode(deployment, shard, kv, cache, f"new{shard}")
    await node.start(background=True)
    await asyncio.sleep(5)
    return node


async def stop_and_recover(node: ShardNode, *, is_restore: bool = False) -> StallingKv:
    """Stop a node, and change its group state as an unsafe recovery or a restore does."""
    await node.stop()
    kv = node.world.kv
    applied = node.group.view.applied
    batch = WriteBatch()
    group = skip_lost_generations(applied.group, 0)
    applied = replace(applied, group=replace(group, deployment="") if is_restore else group)
    batch.put(ColumnFamily.DATA, keys.APPLIED_STATE, codecs.encode_applied(applied))
    kv.write(batch)
    return kv


@pytest.mark.parametrize(
    ("registration", "problem"),
    [
        (Registration(1, 3, ShardEntry("other")), "cluster c1 serves that shard"),
        (Registration(1, 3, ShardEntry("other", predecessor="older")), "cluster c1 serves that shard"),
        (Registration(3, 4, ShardEntry("other")), "has 3 shards, not 4"),
        (Registration(2, 3, ShardEntry("c1")), "with --shard 1"),
    ],
)
def test_refuses_conflicting_registration(registration: Registration, problem: str) -> None:
    with pytest.raises(ConfigError, match=problem):
        apply_registration(DIRECTORY, registration)


def test_disconnected_member_does_not_entitle_a_cluster_to_change_its_addresses() -> None:
    def entry(*addresses: str) -> ShardEntry:
        return ShardEntry("c1", tuple(ShardMember(address[0], address, "") for address in addresses))

    directory = apply_registration(DIRECTORY, Registration(1, 3, entry("a:2", "b:2", "c:1")))
    registration = Registration(1, 3, entry("a:1", "b:1", "c:1"), connected=("a:1", "b:1"))
    with pytest.raises(Unavailable, match="not connected to any member at a:2,b:2,c:1"):
        apply_registration(directory, registration)
    for accepted in (replace(registration, connected=("a:1", "c:1")), replace(registration, moved_from=("a:2",))):
        assert apply_registration(directory, accepted).shards[1] == registration.entry


async def test_no_client_can_name_or_list_the_directory() -> None:
    with pytest.raises(BadRequest):
        validate_path(DIRECTORY_STREAM, "path", 1024, by_gateway=True)
    async with running_shards(2) as deployment:
        assert (await deployment.shards[1].router.list_streams("", "", 10)).streams == []


@pytest.mark.loop("asyncio")
async def test_file_keeps_the_directory_and_ignores_damage(tmp_path: Path) -> None:
    file = DirectoryFile(tmp_path)
    assert file.load() is None
    await file.store(DIRECTORY)
    assert file.load() == DIRECTORY
    (tmp_path / "directory").write_bytes(b"{\xff")
    assert file.load() is None


async def test_topology_follows_addresses_and_leaders_of_other_shards() -> None:
    async with running_shards(3) as deployment:
        observer = deployment.shards[1].sharded
        reports = [observer.describe()]
        observer.subscribe(lambda: reports.append(observer.describe()))
        assert (reports[0].deployment, reports[0].shard) == ("c0", 1)
        assert [shard.leader for shard in reports[0].shards] == ["n1"] * 3
        await deployment.restart(2, client_address="moved:2")
        await asyncio.sleep(2)
        assert reports[-1].shards[2].nodes[0].target == "moved:2"
        deployment.cut(2)
        await asyncio.sleep(1)
        assert reports[-1].shards[2].leader == ""


async def test_restarted_node_serves_and_routes_while_shard_0_is_down() -> None:
    async with running_shards(3) as deployment:
        deployment.cut(0)
        await deployment.restart(1)
        for shard in (1, 2):
            assert isinstance(await deployment.shards[1].router.submit(create(deployment.path_on(shard))), Created)


@pytest.mark.parametrize("keeps_cache", [False, True])
async def test_old_directory_of_a_moved_shard_never_serves(keeps_cache: bool) -> None:
    async with running_shards(2) as deployment:
        old = deployment.shards[1]
        path = deployment.path_on(1)
        await old.stop()
        moved = ShardEntry("c1", (ShardMember("n1", "moved:1", ""),))
        registration = Registration(1, 2, moved, moved_from=("c1:1",))
        assert await deployment.shards[0].calls.call(0, REGISTER, registration, timeout_s=5) == ""
        cache = old.cache if keeps_cache else MemoryDirectoryCache()
        node = deployment.shards[1] = ShardNode(deployment, 1, old.world.kv, cache, old.cluster)
        await node.start(background=True)
        for _ in range(2):  # Before shard 0 answers, and after the time for which a node waits for an answer.
            assert not node.sharded.check_assigned()[0]
            with pytest.raises(Unavailable):
                await node.router.submit(create(path))
            with pytest.raises(Unavailable):
                await node.router.head(path)
            await asyncio.sleep(2 * CONFIRMATION_TIMEOUT_S)
        assert "that cluster is registered at moved:1" in str(node.world.fatal[0])


async def test_restarted_node_serves_as_soon_as_shard_0_confirms_it() -> None:
    async with running_shards(2) as deployment, asyncio.timeout(CONFIRMATION_TIMEOUT_S / 2):
        await deployment.restart(1)
        assert deployment.shards[1].sharded.directory.is_confirmed


@pytest.mark.parametrize("keeps_cache", [False, True])
async def test_empty_cluster_cannot_take_over_a_shard(keeps_cache: bool) -> None:
    async with running_shards(2) as deployment:
        previous = deployment.shards[1]
        path = deployment.path_on(1)
        await previous.stop()
        cache = previous.cache if keeps_cache else MemoryDirectoryCache()
        node = await start_cluster(deployment, 1, StallingKv(), cache)
        assert "cluster c1 serves that shard" in str(node.world.fatal[0])
        with pytest.raises(Unavailable):
            await node.router.head(path)
        with pytest.raises(Unavailable):
            await node.router.submit(create(path))


@pytest.mark.parametrize("shard", [0, 1])
async def test_recovered_shard_replaces_its_predecessor_in_the_same_deployment(shard: int) -> None:
    async with running_shards(2) as deployment:
        previous = deployment.shards[shard]
        other = deployment.shards[1 - shard]
        path = deployment.path_on(shard)
        await other.router.submit(create(path))
        node = await start_cluster(deployment, shard, await stop_and_recover(previous), previous.cache)
        assert node.world.fatal == []
        assert node.sharded.directory.deployment_id == "c0"
        assert other.sharded.describe().shards[shard].cluster == node.cluster
        assert isinstance(await other.router.head(path), StreamInfo)


@pytest.mark.parametrize("shard", [0, 1])
async def test_recovered_copy_does_not_replace_a_running_shard(shard: int) -> None:
    async with running_shards(2) as deployment:
        previous = deployment.shards[shard]
        deployment.running_elsewhere.add(previous.cluster)
        node = await start_cluster(deployment, shard, await stop_and_recover(previous), previous.cache)
        assert "it still runs at" in str(node.world.fatal[0])
        assert not node.sharded.check_assigned()[0]
        assert deployment.shards[1 - shard].sharded.describe().shards[shard].cluster == previous.cluster


@pytest.mark.parametrize("keeps_cache", [False, True])
async def test_empty_shard_0_does_not_serve_while_another_shard_has_data(keeps_cache: bool) -> None:
    async with running_shards(2) as deployment:
        await deployment.shards[0].stop()
        if not keeps_cache:
            deployment.shards[1].cache.directory = None
        await deployment.restart(1)
        node = await start_cluster(deployment, 0, StallingKv(), MemoryDirectoryCache())
        assert "have not registered" in node.sharded.check_assigned()[1]
        with pytest.raises(Unavailable):
            await node.router.head(deployment.path_on(0))
        assert deployment.shards[1].world.fatal == []


async def test_replaced_cluster_stops_when_it_returns() -> None:
    async with running_shards(2) as deployment:
        old = deployment.shards[1]
        cache = MemoryDirectoryCache(old.cache.directory)
        await (await start_cluster(deployment, 1, await stop_and_recover(old), cache)).stop()
        node = deployment.shards[1] = ShardNode(deployment, 1, old.world.kv, old.cache, old.cluster)
        await node.start(background=True)
        await asyncio.sleep(2 * CONFIRMATION_TIMEOUT_S)
        assert "cluster new1" in str(node.world.fatal[0])
        assert not node.sharded.check_assigned()[0]


async def test_restored_shard_cannot_take_over_in_a_running_deployment() -> None:
    async with running_shards(2) as deployment:
        kv = await stop_and_recover(deployment.shards[1])
        node = await start_cluster(deployment, 1, kv, MemoryDirectoryCache())
        assert "cluster c1 serves that shard" in str(node.world.fatal[0])
        assert not node.sharded.check_assigned()[0]


async def test_restored_deployment_gets_a_new_id_and_forgets_the_old_addresses() -> None:
    async with running_shards(2) as deployment:
        path = deployment.path_on(1)
        await deployment.shards[0].router.submit(create(path))
        stores = [await stop_and_recover(node, is_restore=True) for node in deployment.shards]
        first = await start_cluster(deployment, 0, stores[0], MemoryDirectoryCache())
        assert first.sharded.directory.registered_in == "new0"
        assert first.sharded.directory.members_of(1) == ()
        await start_cluster(deployment, 1, stores[1], MemoryDirectoryCache())
        assert isinstance(await first.router.head(path), StreamInfo)


async def test_refused_cluster_does_not_route_to_the_deployment() -> None:
    async with running_shards(2) as deployment:
        kv = await stop_and_recover(deployment.shards[1])
        path = deployment.path_on(0)
        await deployment.shards[0].router.submit(create(path))
        node = await start_cluster(deployment, 1, kv, MemoryDirectoryCache())
        with pytest.raises(Unavailable):
            await node.router.submit(Delete(path))
        assert isinstance(await deployment.shards[0].router.head(path), StreamInfo)


async def test_link_without_deployment_id_serves_only_the_directory() -> None:
    async with running_shards(2) as deployment:
        dial = partial(deployment.dial, deployment.shards[1], 0, lambda: "")
        path = deployment.path_on(0)
        client = ShardClient(0, lambda: ["seed:1"], dial, deployment.limits, Metrics(), cache_bytes=0)
        assert (await anext(client.stream(WATCH, True))).deployment == "c0"
        for request in (
            lambda: client.submit(create(path)),
            lambda: client.submit(Delete(DIRECTORY_STREAM)),
            lambda: client.head(path),
            lambda: client.read(DIRECTORY_STREAM, OffsetSentinel.START),
            lambda: client.list_streams("", "", 1),
            lambda: client.call(HOLD, Hold("h"), timeout_s=5),
            lambda: anext(client.stream(Method("other.watch", bool, bool), True)),
        ):
            with pytest.raises(BadRequest, match="is not allowed on"):
                await request()
        await client.aclose()
