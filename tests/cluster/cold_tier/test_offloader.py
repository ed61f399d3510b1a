"""The selection and the upload of old data."""

import asyncio
from random import Random
from unittest.mock import Mock

import pytest

from durable_streams_cluster.api.interface import StreamInfo
from durable_streams_cluster.cold_tier import uploader
from durable_streams_cluster.common.errors import ShuttingDown
from durable_streams_cluster.common.limits import KIB, MIB
from durable_streams_cluster.driver.handle import GroupHandle
from durable_streams_cluster.raft import DiskPressure
from durable_streams_cluster.service import packer
from durable_streams_cluster.service.scan import OperationAborted
from durable_streams_cluster.storage.kv import ColumnFamily
from durable_streams_cluster.streams import blocks, offloading
from durable_streams_cluster.streams.commands import AddObject, Delete, Fork, Purge, SetLifetime, Trim
from durable_streams_cluster.streams.objects import ObjectRow
from tests.cluster.cold_tier.harness import AGE_S, BODY, ColdNode, start_cold_node
from tests.support.packing import pack
from tests.support.virtual_time_node import create

pytestmark = pytest.mark.loop("virtual")


def local_bytes(node: ColdNode) -> int:
    return sum(len(value) for _, value in node.kv.scan(ColumnFamily.DATA, b"S", b"T"))


async def test_one_encrypted_object_holds_many_streams() -> None:
    node = await start_cold_node()
    for number in range(20):
        await node.write(f"chat{number}")
    await node.offload()
    (content,) = node.bucket.objects.values()
    assert b"token" not in content
    assert len({extent.key for number in range(20) for extent in node.extents(f"chat{number}")}) == 20
    assert (node.state.live_objects, node.state.live_bytes) == (1, len(content))
    assert local_bytes(node) < 20 * 300
    assert [await node.content(f"chat{number}") for number in range(20)] == 20 * [10 * BODY]


async def test_round_ends_if_a_failed_upload_discards_its_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    node = await start_cold_node()
    for path in ("first", "second"):
        await node.write(path)
    with monkeypatch.context() as patch:
        patch.setattr(uploader, "MAX_OBJECT_BLOCKS", 2)
        patch.setattr(GroupHandle, "propose", propose := Mock(side_effect=ShuttingDown("the node is draining")))
        await asyncio.wait_for(node.collect(), AGE_S + 5)
    assert propose.call_count == 1
    await node.offload()
    assert node.extents("first")


async def test_uploads_partial_object_only_after_it_has_waited() -> None:
    node = await start_cold_node()
    await node.write("chat")
    await node.collect()
    assert not node.bucket.objects
    await node.collect()
    assert len(node.extents("chat")) == 1


async def test_uploads_at_once_if_disk_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    node = await start_cold_node()
    await node.write("chat")
    monkeypatch.setattr(GroupHandle, "disk_pressure", DiskPressure.HIGH)
    await node.collect()
    assert node.meta("chat").cold_upto == 10 * len(BODY)


@pytest.mark.parametrize(("pressure", "is_paced"), [(DiskPressure.NORMAL, True), (DiskPressure.MODERATE, False)])
async def test_yields_to_clients_unless_disk_is_low(
    monkeypatch: pytest.MonkeyPatch, pressure: DiskPressure, is_paced: bool
) -> None:
    monkeypatch.setattr(packer, "QUIET_S", 3600)  # The node counts as busy after the first write.
    monkeypatch.setattr(uploader, "APPLY_S", 10)
    node = await start_cold_node()
    loop = asyncio.get_running_loop()
    await node.write("chat")
    monkeypatch.setattr(GroupHandle, "disk_pressure", pressure)
    started_s = loop.time()
    await node.offload()
    assert len(node.extents("chat")) == 1
    assert (loop.time() - started_s > AGE_S + 100) == is_paced


async def test_keeps_recent_small_and_internal_streams_local() -> None:
    node = await start_cold_node(prefixes="state/ compact-state=1MiB")
    for path, count in {"small": 1, "__ds/log": 10, "state/rows": 10, "active": 10}.items():
        await node.write(path, count)
    await asyncio.sleep(AGE_S + 1)
    await node.write("active", 1)
    await node.tier.leader_tasks["offloader"]()
    await node.tier.uploader.flush()
    assert not node.bucket.objects


async def test_offloads_large_records_and_blocks_that_were_packed_earlier() -> None:
    node = await start_cold_node()
    rng = Random(1)
    bodies = [rng.randbytes(size) for size in (5 * KIB, 3 * MIB, 9, 200 * KIB, 20 * KIB, 20 * KIB, 5 * KIB)]
    await node.write("mixed", len(bodies), iter(bodies).__next__)
    await pack(node.group, "mixed")
    assert node.meta("mixed").packed
    await node.offload()
    assert local_bytes(node) < 2 * KIB
    assert await node.content("mixed") == b"".join(bodies)


async def test_offloads_what_forks_keep_of_a_deleted_stream() -> None:
    node = await start_cold_node()
    offsets = await node.write("source", 20)
    await node.streams.submit(create("fork", fork=Fork("source", offsets[9], 0)))
    await node.streams.submit(Delete("source"))
    await node.offload()
    assert [(extent.start, extent.end, extent.is_cut) for extent in node.extents("source")] == [(0, 6_000, False)]
    assert await node.content("fork") == 10 * BODY


async def test_limits_time_span_of_block(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(offloading, "MAX_BLOCK_SPAN_MS", 5_000)
    node = await start_cold_node()
    await node.write("slow")
    await asyncio.sleep(6)
    await node.write("slow")
    await node.offload()
    assert [extent.end for extent in node.extents("slow")] == [6_000, 12_000]


async def test_starts_new_object_when_one_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uploader, "MAX_OBJECT_BLOCKS", 2)
    node = await start_cold_node()
    for path in "abcde":
        await node.write(path)
    await node.collect()
    assert len(node.bucket.objects) == 2


async def test_keeps_local_data_until_object_reads_back_intact() -> None:
    node = await start_cold_node()
    await node.write("chat")
    node.bucket.damaged_puts = 2
    await node.offload()
    assert node.bucket.requests["put"] == 3
    assert await node.content("chat") == 10 * BODY


async def test_serves_writes_during_outage_and_uploads_afterwards() -> None:
    node = await start_cold_node()
    await node.write("chat")
    node.bucket.is_down = True
    offloading_task = asyncio.create_task(node.offload())
    await asyncio.sleep(1_000)
    await node.write("chat", 1)
    assert await node.content("chat") == 11 * BODY
    assert node.tier.uploader.upload_age_s > 900
    node.bucket.is_down = False
    await offloading_task
    assert (node.state.last_object, node.meta("chat").cold_upto) == (2, 10 * len(BODY))
    assert node.tier.uploader.upload_age_s == 0


async def test_does_not_put_keys_of_deleted_data_into_log() -> None:
    node = await start_cold_node()
    offsets = await node.write("trimmed", 20)
    await node.write("deleted")
    await node.collect()
    keys = [extent.key for extent in node.tier.uploader._pending.extents]
    await node.streams.submit(Delete("deleted"))
    await node.streams.submit(Trim("trimmed", None, offsets[0].position, offsets[0].generation))
    await node.group.propose(Purge(1))
    await node.tier.uploader.flush()
    stored = b"".join(value for family in ColumnFamily for _, value in node.kv.scan(family, b"", b"\xff"))
    assert [key in stored for key in keys] == [False, False]
    await node.offload()
    assert [(extent.start, extent.is_cut) for extent in node.extents("trimmed")] == [(len(BODY), False)]


async def test_trims_do_not_make_pending_blocks_useless(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocks, "MAX_BLOCK_APPENDS", 10)
    node = await start_cold_node()
    offsets = await node.write("log", 40)
    for offset in offsets[:3]:
        await node.tier.leader_tasks["offloader"]()
        await asyncio.sleep(AGE_S / 2 + 1)
        await node.streams.submit(Trim("log", None, offset.position, offset.generation))
    await node.tier.uploader.flush()
    assert len(node.view.object_blocks(node.state.last_object)) == 4
    assert [extent.is_cut for extent in node.extents("log")] == [True, False, False, False]
    assert await node.content("log", offsets[2]) == 37 * BODY


async def test_recreated_stream_does_not_get_pending_block() -> None:
    node = await start_cold_node()
    await node.write("chat")
    await node.collect()
    await node.streams.submit(Delete("chat"))
    await node.write("chat", body=BODY.upper)
    await node.offload()
    assert await node.content("chat") == 10 * BODY.upper()


async def test_abandons_upload_if_another_leader_took_its_number(monkeypatch: pytest.MonkeyPatch) -> None:
    node = await start_cold_node()
    await node.write("chat")
    await node.collect()
    propose = node.group.propose

    def propose_after_rival(command: AddObject, size: int = 0) -> object:
        if isinstance(command, AddObject):
            propose(AddObject(ObjectRow(command.row.number, command.row.prefix, "rival", 1), ()))
        return propose(command, size)

    monkeypatch.setattr(node.group, "propose", propose_after_rival)
    with pytest.raises(OperationAborted):
        await node.tier.uploader.flush()
    assert not node.bucket.objects
    assert await node.content("chat") == 10 * BODY


async def test_offloaded_stream_follows_its_changed_lifetime() -> None:
    node = await start_cold_node()
    await node.streams.submit(create("chat", ttl_s=2 * AGE_S))
    await node.write("chat")
    await node.offload()
    assert node.extents("chat")
    await node.streams.submit(SetLifetime("chat", None, None))
    await asyncio.sleep(3 * AGE_S)
    assert await node.content("chat") == 10 * BODY
    await node.streams.submit(SetLifetime("chat", 1, None))
    await asyncio.sleep(2)
    assert not isinstance(await node.streams.head("chat"), StreamInfo)
    await node.sweep(4)
    assert not node.bucket.data_paths


async def test_offloading_does_not_renew_ttl() -> None:
    node = await start_cold_node()
    await node.streams.submit(create("chat", ttl_s=2 * AGE_S))
    await node.write("chat")
    await node.offload()
    assert node.extents("chat")
    await asyncio.sleep(AGE_S)
    assert not isinstance(await node.streams.head("chat"), StreamInfo)
