"""The reports of lost objects and of outages, which appear without a client's read and end with their cause."""

import pytest
from msgspec.structs import replace

from durable_streams_cluster.common.errors import DataLoss, Unavailable
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.kv import ColumnFamily, WriteBatch
from durable_streams_cluster.streams.commands import (
    Delete,
    FinishRecovery,
    MarkObject,
    Purge,
    SetWriteMode,
    Trim,
    WriteMode,
)
from tests.cluster.cold_tier.harness import BODY, DELAY_S, ColdNode, start_cold_node

pytestmark = pytest.mark.loop("virtual")


async def start_with_object() -> tuple[ColdNode, str, bytes]:
    """Return a node that has swept once, and the path and the content of the object with its two streams."""
    node = await start_cold_node()
    await node.write("first")
    await node.write("second")
    await node.offload()
    await node.run_tasks(1)
    (path,) = node.bucket.data_paths
    return node, path, node.bucket.objects[path]


def count_lost(node: ColdNode) -> int:
    (metric,) = (each for each in node.tier.collect_metrics() if each.name.endswith("bucket_lost_objects"))
    assert metric.samples[0].value == node.tier.status().lost_objects
    return node.tier.status().lost_objects


@pytest.mark.parametrize("mode", list(WriteMode))
async def test_reports_missing_object_until_it_is_back(mode: WriteMode) -> None:
    node, path, content = await start_with_object()
    await node.group.propose(SetWriteMode(mode, False))
    del node.bucket.objects[path]
    await node.run_tasks(DELAY_S // 2 + 1)
    assert count_lost(node) == count_lost(await node.copy()) == 1
    node.bucket.objects[path] = content[:-1]
    await node.run_tasks(1)
    assert count_lost(node) == 1
    node.bucket.objects[path] = content
    await node.run_tasks(5)
    assert count_lost(node) == 0
    assert await node.content("first") == await node.content("second") == 10 * BODY


async def test_new_leader_finds_missing_object_before_its_first_sweep() -> None:
    node, path, _ = await start_with_object()
    del node.bucket.objects[path]
    restarted = await node.copy()
    await restarted.run_tasks(1)
    assert count_lost(restarted) == 1


async def test_reports_missing_object_under_old_prefix() -> None:
    node, path, _ = await start_with_object()
    await node.group.propose(SetWriteMode(WriteMode.READ_ONLY, False))
    del node.bucket.objects[path]
    recovered = await node.copy(cluster="c-2")
    await recovered.run_tasks(1)
    assert (recovered.state.inherited_objects, count_lost(recovered)) == (1, 1)


async def test_report_of_damaged_object_ends_when_its_unreadable_stream_is_deleted() -> None:
    node, path, content = await start_with_object()
    node.bucket.objects[path] = bytes([content[0] ^ 1]) + content[1:]
    with pytest.raises(DataLoss):
        await node.content("first")
    assert count_lost(node) == 1
    await node.run_tasks(5)
    lists = node.bucket.requests["list"]
    await node.run_tasks(10)
    assert node.bucket.requests["list"] == lists, "an unchanged loss causes no further sweeps"
    await node.streams.submit(Delete("first"))
    await node.run_tasks(5)
    assert count_lost(node) == 0
    assert await node.content("second") == 10 * BODY


async def test_object_that_is_absent_from_listing_but_readable_is_not_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    async def list_nothing(_prefix: str) -> list[str]:
        return []

    node, _, _ = await start_with_object()
    monkeypatch.setattr(node.bucket, "list_paths", list_nothing)
    await node.tier.losses.mark_missing()
    assert count_lost(node) == 0


async def test_late_mark_of_retired_object_is_ignored() -> None:
    node, _, _ = await start_with_object()
    number = node.extents("first")[0].object_number
    for path in ("first", "second"):
        await node.streams.submit(Delete(path))
    await node.sweep()
    await node.group.propose(MarkObject(number))
    assert count_lost(node) == 0


async def test_idle_node_reports_outage_until_it_ends() -> None:
    node, _, _ = await start_with_object()
    for is_down in (True, False):
        node.bucket.is_down = is_down
        await node.tier.probe()
        assert node.tier.status().read_failing == is_down
        assert count_lost(node) == 0


async def test_reports_failing_sweeps_until_one_succeeds(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(_prefix: str) -> list[str]:
        raise Unavailable("no permission")

    node, _, _ = await start_with_object()
    monkeypatch.setattr(node.bucket, "list_paths", refuse)
    with pytest.raises(Unavailable):
        await node.run_tasks(DELAY_S)
    assert node.tier.status().sweep_failing
    monkeypatch.undo()
    await node.run_tasks(DELAY_S // 2 + 1)
    assert not node.tier.status().sweep_failing


async def test_unfinished_recovery_delays_sweep_without_reporting_a_failure() -> None:
    node, _, _ = await start_with_object()
    applied = replace(node.view.applied, group=replace(node.view.group_state(), is_recovering=True))
    batch = WriteBatch()
    batch.put(ColumnFamily.DATA, keys.APPLIED_STATE, codecs.encode_applied(applied))
    node.kv.write(batch)
    recovered = await node.copy(cluster="c-2")
    await recovered.tier.sweeper.sweep_if_due()
    assert not recovered.tier.status().sweep_failing
    await recovered.group.propose(FinishRecovery(0))
    await recovered.run_tasks(DELAY_S)
    assert recovered.state.inherited_objects == 0


async def test_cut_block_counts_as_rewritten_only_once_it_is() -> None:
    node, path, content = await start_with_object()
    before = node.state.rewritten_wall_ms
    await node.streams.submit(Trim("first", None, len(BODY), node.meta("first").generation))
    del node.bucket.objects[path]
    await node.sweep()
    assert node.state.rewritten_wall_ms == before
    node.bucket.objects[path] = content
    await node.group.propose(Purge(1))
    await node.tier.sweeper.finish_purge()
    assert node.state.rewritten_wall_ms > before
