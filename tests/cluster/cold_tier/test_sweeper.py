"""The rewriting of blocks, and the deletion of garbage."""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from random import Random

import pytest

from durable_streams_cluster.cold_tier import sweeper
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.storage import keys
from durable_streams_cluster.storage.bucket import decrypt_block
from durable_streams_cluster.storage.kv import ColumnFamily
from durable_streams_cluster.streams.blocks import decode_block
from durable_streams_cluster.streams.commands import AddObject, Delete, Fork, MarkObject, Purge, Trim
from durable_streams_cluster.streams.objects import ObjectRow
from durable_streams_cluster.streams.offsets import Offset
from tests.cluster.cold_tier.harness import BODY, DELAY_S, ColdNode, start_cold_node
from tests.support.virtual_time_node import SimulatedDisk, create

pytestmark = pytest.mark.loop("virtual")


async def start_with_chats(count: int) -> ColdNode:
    node = await start_cold_node()
    for number in range(count):
        await node.write(f"chat{number}")
    await node.offload()
    return node


async def trim(node: ColdNode, path: str, offset: Offset) -> None:
    await node.streams.submit(Trim(path, None, offset.position, offset.generation))


def decryptable_bytes(node: ColdNode, path: str) -> bytes:
    """Return everything that the stored keys of a stream can decrypt."""
    bodies = []
    for extent in node.extents(path):
        row = node.view.object_row(extent.object_number)
        assert row is not None
        bodies.append(decode_block(decrypt_block(extent, node.bucket.objects[row.path]) or b"").body)
    return b"".join(bodies)


async def test_deletes_object_only_after_delay_and_empties_bucket() -> None:
    node = await start_with_chats(1)
    paths = node.bucket.data_paths
    await node.sweep(5)
    assert node.bucket.data_paths == paths
    await node.streams.submit(Delete("chat0"))
    await node.sweep()
    assert node.state.live_objects == node.state.live_bytes == 0
    await asyncio.sleep(DELAY_S - 1)
    await node.tier.sweeper.sweep()
    assert node.bucket.data_paths == paths
    await node.sweep(2)
    assert not node.bucket.objects
    assert not list(node.kv.scan(ColumnFamily.DATA, b"K", b"L"))
    assert not list(node.kv.scan(ColumnFamily.DATA, b"S", b"T"))


@pytest.mark.parametrize(("deleted_count", "is_rewritten"), [(4, False), (6, True)])
async def test_rewrites_object_that_is_less_than_half_live(deleted_count: int, is_rewritten: bool) -> None:
    node = await start_with_chats(10)
    before = node.bucket.data_paths
    for number in range(deleted_count):
        await node.streams.submit(Delete(f"chat{number}"))
    await node.sweep(4)
    assert len(node.bucket.data_paths) == 1
    assert (node.bucket.data_paths != before) == is_rewritten
    assert await node.content("chat9") == 10 * BODY


@pytest.mark.parametrize("is_purge", [False, True])
async def test_rewrites_cut_blocks_so_that_deleted_bytes_cannot_be_decrypted(is_purge: bool) -> None:
    node = await start_cold_node()
    rng = Random(1)
    bodies = [rng.randbytes(600) for _ in range(10)]
    offsets = await node.write("trimmed", 10, iter(bodies).__next__)
    source_offsets = await node.write("source", 10, iter(bodies).__next__)
    await node.offload()
    await node.streams.submit(create("fork", fork=Fork("source", source_offsets[7], 0)))
    await node.streams.submit(Delete("source"))
    await trim(node, "trimmed", offsets[1])
    assert decryptable_bytes(node, "trimmed") == b"".join(bodies)
    if is_purge:
        await node.group.propose(Purge(1))
        await node.tier.sweeper.finish_purge()
        assert node.state.rewritten_purge == 1
    else:
        await node.sweep()
    assert decryptable_bytes(node, "trimmed") == await node.content("trimmed") == b"".join(bodies[2:])
    assert decryptable_bytes(node, "source") == await node.content("fork") == b"".join(bodies[:8])


async def test_purge_needs_bucket_only_for_cut_blocks() -> None:
    node = await start_cold_node()
    offsets = await node.write("chat")
    await node.offload()
    await node.streams.submit(Delete("other"))
    await trim(node, "chat", offsets[0])
    await node.group.propose(Purge(1))
    node.bucket.is_down = True
    with pytest.raises(Unavailable):
        await node.tier.sweeper.finish_purge()
    assert node.state.rewritten_purge == 0
    await node.streams.submit(Delete("chat"))
    await node.tier.sweeper.finish_purge()
    assert node.state.rewritten_purge == 1


async def test_trim_during_rewrite_stays_in_effect() -> None:
    node = await start_cold_node()
    offsets = await node.write("chat")
    await node.offload()
    await trim(node, "chat", offsets[0])
    await node.group.propose(Purge(1))
    put = node.bucket.put

    async def trim_and_put(path: str, content: bytes) -> None:
        await trim(node, "chat", offsets[1])
        await put(path, content)

    node.bucket.put = trim_and_put  # type: ignore[method-assign]
    await node.tier.sweeper.finish_purge()
    assert [(extent.block.start, extent.start) for extent in node.extents("chat")] == [(600, 1_200)]
    assert node.state.rewritten_purge == 1


async def start_with_sparse_object() -> tuple[ColdNode, list[Offset]]:
    """Return a node whose next sweep copies the only block of "chat", and the offsets of that stream."""
    node = await start_cold_node()
    await node.write("first")
    await node.offload()
    await node.write("deleted", 10, partial(Random(1).randbytes, 600))
    offsets = await node.write("chat")
    await node.offload()
    await node.streams.submit(Delete("deleted"))
    return node, offsets


async def test_slow_sweep_does_not_restore_purged_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    node, offsets = await start_with_sparse_object()
    get = node.bucket.get

    async def purge_and_get(path: str, start: int, end: int) -> bytes:
        monkeypatch.setattr(node.bucket, "get", get)
        await trim(node, "chat", offsets[1])
        await node.group.propose(Purge(1))
        await node.tier.sweeper.finish_purge()
        return await get(path, start, end)

    monkeypatch.setattr(node.bucket, "get", purge_and_get)
    await node.sweep()
    assert node.state.rewritten_purge == 1
    assert decryptable_bytes(node, "chat") == 8 * BODY


async def test_purge_finds_cut_block_that_a_sweep_moves_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    node, offsets = await start_with_sparse_object()
    flush = node.tier.uploader.flush
    get = node.bucket.get

    async def flush_and_get(path: str, start: int, end: int) -> bytes:
        monkeypatch.setattr(node.bucket, "get", get)
        await flush()
        return await get(path, start, end)

    async def purge_before_flush() -> None:
        monkeypatch.setattr(node.tier.uploader, "flush", flush)
        await node.streams.submit(Trim("first", None, len(BODY), node.meta("first").generation))
        await trim(node, "chat", offsets[1])
        await node.group.propose(Purge(1))
        monkeypatch.setattr(node.bucket, "get", flush_and_get)
        await node.tier.sweeper.finish_purge()

    monkeypatch.setattr(node.tier.uploader, "flush", purge_before_flush)
    await node.sweep()
    assert node.state.rewritten_purge == 1
    assert decryptable_bytes(node, "chat") == 8 * BODY


async def test_keeps_object_whose_blocks_could_not_be_moved() -> None:
    node = await start_with_chats(3)
    for number in range(2):
        await node.streams.submit(Delete(f"chat{number}"))
    paths = node.bucket.data_paths
    node.bucket.damaged_gets = 1_000
    await node.sweep(4)
    node.bucket.damaged_gets = 0
    assert node.bucket.data_paths == paths
    assert await node.content("chat2") == 10 * BODY


async def test_purge_does_not_finish_while_cut_block_is_lost() -> None:
    node = await start_cold_node()
    offsets = await node.write("chat")
    await node.offload()
    await trim(node, "chat", offsets[0])
    await node.group.propose(Purge(1))
    node.bucket.damaged_gets = 2
    with pytest.raises(Unavailable, match="was not rewritten"):
        await node.tier.sweeper.finish_purge()
    assert node.state.rewritten_purge == 0


async def test_unreadable_object_does_not_keep_other_garbage(monkeypatch: pytest.MonkeyPatch) -> None:
    node = await start_cold_node()
    offsets = await node.write("cut")
    await node.offload()
    unreadable = node.bucket.data_paths
    await node.write("deleted")
    await node.offload()
    await trim(node, "cut", offsets[0])
    await node.streams.submit(Delete("deleted"))
    get = node.bucket.get

    async def get_unless_archived(path: str, start: int, end: int) -> bytes:
        if path in unreadable:
            raise Unavailable("the object is archived")
        return await get(path, start, end)

    monkeypatch.setattr(node.bucket, "get", get_unless_archived)
    for _ in range(4):
        with pytest.raises(Unavailable, match="cannot finish the sweep"):
            await node.sweep()
    assert node.bucket.data_paths == unreadable


async def test_replaces_damaged_object_once_its_lost_blocks_are_deleted() -> None:
    node = await start_with_chats(6)
    ((path, content),) = node.bucket.objects.items()
    node.bucket.objects[path] = bytes([content[0] ^ 1]) + content[1:]
    number = node.extents("chat0")[0].object_number
    await node.tier.sweeper.sweep_if_due()
    await node.streams.submit(Delete("chat0"))
    await node.group.propose(MarkObject(number))
    await node.tier.losses.recheck_if_due()
    await node.tier.sweeper.sweep_if_due()
    assert [row.number > number for row in node.view.object_rows(0) if row.is_live] == [True]
    assert await node.content("chat5") == 10 * BODY


async def test_leaves_object_that_another_leader_is_uploading(monkeypatch: pytest.MonkeyPatch) -> None:
    node = await start_with_chats(1)
    add_heartbeat = node.tier.uploader.add_heartbeat
    row = ObjectRow(node.state.last_object + 2, node.state.claim.prefix, "rival", 100)

    async def add_heartbeat_before_rival(deletion_delay_ms: int) -> int:
        number = await add_heartbeat(deletion_delay_ms)
        await node.group.propose(AddObject(row, ()))
        return number

    monkeypatch.setattr(node.tier.uploader, "add_heartbeat", add_heartbeat_before_rival)
    await node.sweep()
    assert node.view.object_row(row.number) == row


async def test_deletes_orphan_even_if_its_upload_arrives_late() -> None:
    node = await start_with_chats(1)
    row = ObjectRow(node.state.last_object + 1, node.state.claim.prefix, f"{9:012}-{0:016x}", 6)
    await node.group.propose(AddObject(row, ()))
    await node.sweep(5)
    node.bucket.objects[row.path] = b"orphan"
    await node.sweep()
    assert row.path not in node.bucket.objects
    assert node.state.claim.prefix == row.prefix


async def test_forgets_old_rows_and_ignores_unrelated_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sweeper, "MIN_FORGET_DELAY_MS", 0)
    node = await start_with_chats(1)
    prefix = node.state.claim.prefix
    node.bucket.objects[f"{prefix}/README"] = b"do not delete"
    await node.sweep(100)
    assert len(list(node.view.object_rows(0))) <= 2 * sweeper.FORGET_DELAY_FACTOR + 3
    assert node.state.claim.prefix == prefix
    assert f"{prefix}/README" in node.bucket.objects
    assert await node.content("chat0") == 10 * BODY


async def test_schedule_survives_restart_and_failed_sweep_pauses() -> None:
    node = await start_with_chats(1)
    await node.tier.sweeper.sweep_if_due()
    restarted = await node.copy()
    await restarted.tier.sweeper.sweep_if_due()
    assert restarted.state.swept_wall_ms == node.state.swept_wall_ms
    await asyncio.sleep(DELAY_S / 2)

    async def fail(_prefix: str) -> list[str]:
        raise Unavailable("no permission")

    node.bucket.list_paths = fail  # type: ignore[method-assign]
    with pytest.raises(Unavailable):
        await restarted.tier.sweeper.sweep_if_due()
    await restarted.tier.sweeper.sweep_if_due()


async def test_sweep_prefetches_the_extents_that_it_examines(monkeypatch: pytest.MonkeyPatch) -> None:
    node = await start_with_chats(3)
    loaded: set[bytes] = set()

    def load(_disk: object, stored_keys: Sequence[bytes], done: Callable[[None], None]) -> None:
        loaded.update(stored_keys)
        done(None)

    monkeypatch.setattr(node.kv, "is_cached", lambda _family, key: key in loaded)
    monkeypatch.setattr(SimulatedDisk, "load", load, raising=False)
    await node.sweep()
    for number in range(3):
        for extent in node.extents(f"chat{number}"):
            ref = extent.block.ref
            assert keys.cold_extent(ref.slot, node.view.epoch, ref.id, extent.end) + b"\0" in loaded


async def test_rewrites_block_that_was_cut_while_it_waited_for_its_upload() -> None:
    node = await start_cold_node()
    offsets = await node.write("chat")
    await node.collect()
    await trim(node, "chat", offsets[1])
    await node.sweep()
    assert decryptable_bytes(node, "chat") == 8 * BODY
