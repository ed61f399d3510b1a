"""Tests that all nodes sign with the same key, and that a key is published before it is used."""

import asyncio
from random import Random
from unittest.mock import Mock

import jwt
import pytest

from durable_streams_cluster.api.interface import StreamInfo
from durable_streams_cluster.features.subscriptions.signing import (
    DAY_MS,
    PUBLISH_AFTER_MS,
    PUBLISH_BEFORE_MS,
    ROTATION_MS,
    Key,
    Keyring,
    StoredKey,
)
from durable_streams_cluster.streams.commands import SetWriteMode, WriteMode
from durable_streams_proto.slots import SIGNING_KEY_STREAM
from tests.support.sharded import running_shards
from tests.support.virtual_time_node import World, start_node

pytestmark = pytest.mark.loop("virtual")

START_MS = 1_750_000_000_000


class KeyringPair:
    """Two keyrings that share one node's key stream and a manual clock."""

    def __init__(self, world: World) -> None:
        self.now_ms = START_MS
        self.first, self.second = (
            Keyring(world.streams, lambda: self.now_ms, Random(seed).randbytes) for seed in (1, 2)
        )

    async def advance(self, duration_ms: int) -> None:
        self.now_ms += duration_ms
        await asyncio.gather(self.first.refresh(), self.second.refresh())

    async def published_ids(self) -> list[str]:
        return [key.id for key in await self.first.published()]


async def test_nodes_share_one_key_across_restarts() -> None:
    world = await start_node()
    keyrings = KeyringPair(world)
    keys = await asyncio.gather(*(keyring.current() for keyring in (keyrings.first, keyrings.second, keyrings.first)))
    assert len({key.id for key in keys}) == 1
    assert await keyrings.first.published() == await keyrings.second.published() == [keys[0].published]
    assert (await KeyringPair(world).first.current()).id == keys[0].id


async def test_key_is_published_before_and_after_its_signing_period() -> None:
    keyrings = KeyringPair(await start_node())
    first = (await keyrings.first.current()).id
    await keyrings.advance(ROTATION_MS - PUBLISH_BEFORE_MS - 1)
    assert await keyrings.published_ids() == [first]
    await keyrings.advance(1)
    assert (await keyrings.first.current()).id == first
    still_published, second = await keyrings.published_ids()
    assert still_published == first
    await keyrings.advance(PUBLISH_BEFORE_MS)
    assert (await keyrings.first.current()).id == (await keyrings.second.current()).id == second
    assert await keyrings.published_ids() == [first, second]
    await keyrings.advance(PUBLISH_AFTER_MS)
    assert await keyrings.published_ids() == [second]


async def test_overdue_key_signs_until_successor_is_published_for_a_day() -> None:
    keyrings = KeyringPair(await start_node())
    first = (await keyrings.first.current()).id
    await keyrings.advance(5 * ROTATION_MS)
    assert (await keyrings.first.current()).id == first
    assert first in await keyrings.published_ids(), "the signing key is always published"
    await keyrings.advance(DAY_MS)
    assert (await keyrings.first.current()).id == (await keyrings.published_ids())[-1] != first


async def test_rotates_in_the_background_once_a_key_is_in_use() -> None:
    world = await start_node()
    keyrings = KeyringPair(world)
    await keyrings.second.current()
    keyrings.now_ms += ROTATION_MS
    refreshing = asyncio.create_task(keyrings.first.run())
    assert len(await keyrings.published_ids()) == 1
    await asyncio.sleep(1)
    assert len(await keyrings.published_ids()) == 2
    refreshing.cancel()


async def test_verifies_token_of_a_newer_key_while_shard_0_is_down() -> None:
    async with running_shards(2) as deployment:
        router = deployment.shards[1].router
        path = deployment.path_on(1)
        now_ms = START_MS
        issuer, verifier = (Keyring(router, lambda: now_ms, Random(seed).randbytes, path) for seed in (1, 2))
        old_key = await verifier.current()
        now_ms += ROTATION_MS
        await issuer.refresh()
        deployment.cut(0)
        now_ms += PUBLISH_BEFORE_MS
        key = await issuer.current()
        found_key = await verifier.find(key.issue_token("sub", 7, now_ms))
        assert found_key is not None
        assert found_key.id == key.id != old_key.id


async def test_read_only_shard_without_a_copy_publishes_the_keys_of_shard_0() -> None:
    async with running_shards(2) as deployment:
        router = deployment.shards[1].router
        path = deployment.path_on(1)
        published = await Keyring(router, lambda: START_MS, Random(1).randbytes).published()
        await deployment.shards[1].group.propose(SetWriteMode(WriteMode.READ_ONLY))
        assert await Keyring(router, lambda: START_MS, Random(2).randbytes, path).published() == published


async def test_any_node_verifies_token() -> None:
    keyrings = KeyringPair(await start_node())
    key = await keyrings.first.current()
    token = key.issue_token("sub", 7, START_MS // 1000 + 60)
    found_key = await keyrings.second.find(token)
    assert found_key is not None
    assert found_key.verify(token, START_MS // 1000) == ("sub", 7)
    assert await keyrings.second.find("no token") is None
    assert await keyrings.second.find(token.replace(".", "x")) is None


def test_key_stream_is_reserved() -> None:
    assert SIGNING_KEY_STREAM.startswith("__ds/")


async def test_copy_waits_for_shard_0_without_failing_its_task() -> None:
    async with running_shards(2) as deployment:
        router = deployment.shards[1].router
        path = deployment.path_on(1)
        deployment.cut(0)
        copying = asyncio.create_task(Keyring(router, lambda: START_MS, Random(1).randbytes, path).run())
        await asyncio.sleep(30)
        assert not copying.done()
        deployment.heal(0)
        await asyncio.sleep(10)
        assert isinstance(await router.head(path), StreamInfo)
        copying.cancel()


def test_verifies_token_once_but_checks_its_expiry_and_key_each_time(monkeypatch: pytest.MonkeyPatch) -> None:
    key, other_key = (Key(StoredKey(bytes([number]) * 32, 0)) for number in (1, 2))
    token = key.issue_token("sub", 7, 100)
    decode = Mock(wraps=jwt.decode)
    monkeypatch.setattr(jwt, "decode", decode)
    assert key.verify(token, 98) == key.verify(token, 99) == ("sub", 7)
    with pytest.raises(ValueError, match="expired"):
        key.verify(token, 100)
    assert decode.call_count == 1
    with pytest.raises(ValueError, match="not issued"):
        other_key.verify(token, 99)
