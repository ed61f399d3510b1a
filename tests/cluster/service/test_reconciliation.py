"""A shard that lost its latest commands in an unsafe recovery reconciles with the other shards."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from durable_streams_cluster.api.interface import OffsetGone, OffsetSentinel, Page
from durable_streams_cluster.auth.revocation_list import RevocationList, revocation_key
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.features.revocation.store import RevocationStore
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams.commands import Delete, Fork
from durable_streams_cluster.streams.generations import MAX_LOST_GENERATIONS
from durable_streams_cluster.streams.outcomes import Appended, Created, Deleted, NotFound
from durable_streams_cluster.streams.recovery import recover_group
from tests.support.sharded import Deployment, running_shards
from tests.support.virtual_time_node import StallingKv, append, create

pytestmark = [pytest.mark.slow, pytest.mark.loop("virtual")]

SETTLE_S = 15
"""Virtual time in which the shards reconnect, reconcile, and audit their pins."""


@pytest.fixture(autouse=True)
def _small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("durable_streams_cluster.service.pins.AUDIT_DELAY_MS", 2_000)
    monkeypatch.setattr("durable_streams_cluster.service.reconciliation.PAGE_SIZE", 2)


class Scene:
    """Three shards whose stores can be rolled back."""

    def __init__(self, deployment: Deployment) -> None:
        self.deployment = deployment

    def owner(self, path: str) -> LocalStreamService:
        return self.deployment.shards[self.deployment.slots.shard_of(path)].local

    async def create(self, shard: int, name: str, body: bytes, source: str | None = None) -> str:
        path = self.deployment.path_on(shard, name)
        command = replace(create(path, fork=Fork(source, None, 0) if source else None), body=body)
        assert isinstance(await self.owner(path).submit(command), Created)
        return path

    async def delete(self, path: str) -> None:
        assert isinstance(await self.owner(path).submit(Delete(path)), Deleted)

    async def read(self, path: str) -> bytes:
        page = await self.owner(path).read(path, OffsetSentinel.START)
        assert isinstance(page, Page)
        return b"".join(page.bodies)

    async def is_dropped(self, path: str) -> bool:
        return isinstance(await self.owner(path).head(path), NotFound)

    def copy_store(self, shard: int) -> StallingKv:
        """Return the store of a replica that receives nothing from now on."""
        copy = StallingKv()
        batch = WriteBatch()
        for family in (ColumnFamily.LOG, ColumnFamily.DATA):
            for key, value in self.deployment.shards[shard].world.kv.scan(family, b"", b"\xff"):
                batch.put(family, key, value)
        copy.write(batch)
        return copy

    async def recover(self, shard: int, kv: StallingKv, jitter: int = 0) -> None:
        applied = StreamReader(kv).applied
        batch = WriteBatch()
        recovered = replace(applied, group=recover_group(applied.group, jitter))
        batch.put(ColumnFamily.DATA, keys.APPLIED_STATE, codecs.encode_applied(recovered))
        kv.write(batch)
        self.deployment.shards[shard].world.kv = kv
        await self.deployment.restart(shard)


@asynccontextmanager
async def running_scene() -> AsyncIterator[Scene]:
    async with running_shards(3) as deployment:
        yield Scene(deployment)


@pytest.mark.parametrize("recover_all", [False, True])
async def test_restores_lost_pins(recover_all: bool) -> None:
    async with running_scene() as scene:
        source = await scene.create(0, "source", b"a")
        survivor = scene.copy_store(0)
        forks = [await scene.create(1 + number % 2, f"fork{number}", b"b", source) for number in range(7)]
        inner = await scene.create(1, "inner", b"c", forks[0])
        await scene.delete(forks[0])  # It is only soft-deleted, and still needs its pin.
        stores = [survivor, scene.copy_store(1), scene.copy_store(2)] if recover_all else [survivor]
        for shard, kv in enumerate(stores):
            await scene.recover(shard, kv)
        await asyncio.sleep(SETTLE_S)
        await scene.delete(source)
        for fork in forks[1:]:
            assert await scene.read(fork) == b"ab"
            await scene.delete(fork)
        assert await scene.read(inner) == b"abc"
        await scene.delete(inner)
        assert await scene.is_dropped(source)


async def test_keeps_source_until_every_shard_has_answered() -> None:
    async with running_scene() as scene:
        source = scene.deployment.path_on(0, "source")
        await scene.owner(source).submit(replace(create(source, ttl_s=5), body=b"a"))
        survivor = scene.copy_store(0)
        fork = scene.deployment.path_on(2, "fork")
        await scene.owner(fork).submit(create(fork, ttl_s=3600, fork=Fork(source, None, 0)))
        scene.deployment.cut(2)
        await scene.recover(0, survivor)
        await asyncio.sleep(4 * SETTLE_S)  # The source's TTL elapses.
        with pytest.raises(Unavailable, match="must reach all other shards"):
            await scene.delete(source)
        scene.deployment.heal(2)
        await asyncio.sleep(SETTLE_S)
        assert await scene.read(fork) == b"a"


async def test_revokes_tokens_while_recovering() -> None:
    async with running_scene() as scene:
        shards = scene.deployment.shards
        revoked = RevocationList()
        store = RevocationStore(shards[1].router, revoked, shards[1].world.clock)
        await store.revoke("ann", 1.0)
        survivor = scene.copy_store(0)
        for subject in ("bob", "cy"):  # The recovery loses these, and the store's offset is then beyond the tail.
            await store.revoke(subject, 1.0)
        scene.deployment.cut(2)
        await scene.recover(0, survivor)
        await asyncio.sleep(SETTLE_S)
        await RevocationStore(shards[0].router, RevocationList(), shards[0].world.clock).revoke("eve", 1.0)
        await store.revoke("mallory", 1.0)
        assert shards[0].group.view.group_state().is_recovering
        assert revocation_key("eve") in revoked.cutoffs


async def test_pins_source_of_fork_whose_deletion_was_lost() -> None:
    async with running_scene() as scene:
        source = await scene.create(0, "source", b"a")
        fork = await scene.create(1, "fork", b"b", source)
        survivor = scene.copy_store(1)
        await scene.delete(fork)
        await scene.recover(1, survivor)
        await asyncio.sleep(SETTLE_S)
        await scene.delete(source)
        assert await scene.read(fork) == b"ab"


async def test_drops_audited_pins_of_lost_forks() -> None:
    async with running_scene() as scene:
        source = await scene.create(0, "source", b"a")
        survivor = scene.copy_store(1)
        for number in range(5):
            await scene.create(1, f"fork{number}", b"b", source)
        await scene.delete(source)
        await asyncio.sleep(SETTLE_S)
        assert not await scene.is_dropped(source)
        await scene.recover(1, survivor)
        await asyncio.sleep(SETTLE_S)
        assert await scene.is_dropped(source)


async def test_drops_audited_pin_whose_unpin_was_lost() -> None:
    async with running_scene() as scene:
        source = await scene.create(0, "source", b"a")
        fork = await scene.create(1, "fork", b"b", source)
        await scene.delete(source)
        await asyncio.sleep(SETTLE_S)
        survivor = scene.copy_store(0)
        await scene.delete(fork)
        await scene.recover(0, survivor)
        await asyncio.sleep(SETTLE_S)
        assert await scene.is_dropped(source)


@pytest.mark.parametrize("is_source_lost", [False, True])
async def test_lost_inherited_range_is_gone_even_if_new_data_replaces_it(is_source_lost: bool) -> None:
    async with running_scene() as scene:
        empty = scene.copy_store(0)
        source = await scene.create(0, "source", b"a")
        survivor = empty if is_source_lost else scene.copy_store(0)
        await scene.owner(source).submit(append(source, b"lost"))
        fork = await scene.create(1, "fork", b"own", source)
        await scene.recover(0, survivor)
        await asyncio.sleep(SETTLE_S)
        await scene.create(0, "source", b"a")
        assert isinstance(await scene.owner(source).submit(append(source, b"next")), Appended)
        gone = await scene.owner(fork).read(fork, OffsetSentinel.START)
        assert isinstance(gone, OffsetGone)
        page = await scene.owner(fork).read(fork, gone.first)
        assert isinstance(page, Page)
        assert b"".join(page.bodies) == b"own"
        await scene.delete(source)
        await scene.delete(fork)
        assert await scene.is_dropped(source)


async def test_new_offsets_are_above_those_that_a_lost_fork_inherited() -> None:
    async with running_scene() as scene:
        await scene.recover(0, scene.copy_store(0), jitter=MAX_LOST_GENERATIONS - 1)
        await asyncio.sleep(SETTLE_S)
        path = await scene.create(1, "stream", b"")
        survivor = scene.copy_store(1)
        await scene.create(1, "fork", b"", await scene.create(0, "source", b"a"))
        lost = await scene.owner(path).submit(append(path))
        assert isinstance(lost, Appended)
        await scene.recover(1, survivor)
        await asyncio.sleep(SETTLE_S)
        appended = await scene.owner(path).submit(append(path))
        assert isinstance(appended, Appended)
        assert appended.next_offset.generation > lost.next_offset.generation
        assert isinstance(await scene.owner(path).read(path, lost.next_offset), OffsetGone)
