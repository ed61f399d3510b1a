"""A copy of a cluster never deletes or overwrites the objects of the original."""

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from durable_streams_cluster.admin.objects import marker_path
from durable_streams_cluster.cold_tier.checks import ACCEPT_LOSS_FILE, check_no_cold_data
from durable_streams_cluster.cold_tier.ownership import DELETING_FILE, Placement
from durable_streams_cluster.common.errors import ConfigError, Unavailable
from durable_streams_cluster.streams.commands import ClaimPrefix, Delete, SetWriteMode, WriteMode
from tests.cluster.cold_tier.harness import BODY, DELAY_S, HOME, ColdNode, MemoryBucket, start_cold_node

pytestmark = [pytest.mark.slow, pytest.mark.loop("virtual")]

THREE = Placement("n1:1", "/data", ("n2:1", "n3:1"), ("n2:1", "n3:1"), ())


async def start_original(placement: Placement = HOME) -> ColdNode:
    node = await start_cold_node(placement=placement)
    await node.write("kept")
    await node.write("deleted")
    await node.offload()
    return node


@pytest.mark.parametrize(
    ("original", "options"),
    [
        pytest.param(HOME, {"cluster": "c-2"}, id="unsafe recovery"),
        pytest.param(HOME, {"placement": HOME._replace(address="n1:5000")}, id="other port"),
        pytest.param(HOME, {"placement": HOME._replace(directory="/copy")}, id="other directory"),
        pytest.param(THREE, {"placement": Placement("m1:1", "/data", ("m2:1", "n3:1"), ("m2:1",), ())}, id="majority"),
    ],
)
async def test_copy_takes_over_objects_without_deleting_them(original: Placement, options: dict[str, Any]) -> None:
    node = await start_original(original)
    before = dict(node.bucket.objects)
    copy = await node.copy(**options)
    await copy.tier.leader_tasks["bucket-claim"]()
    assert copy.state.inherited_objects == 1
    assert await copy.content("kept") == 10 * BODY
    await copy.streams.submit(Delete("deleted"))
    await copy.sweep(6)
    assert before.items() <= node.bucket.objects.items()
    assert (copy.state.inherited_objects, copy.state.live_objects) == (0, 1)
    for path in before:
        del node.bucket.objects[path]
    assert await (await copy.copy(**options)).content("kept") == 10 * BODY


@pytest.mark.parametrize(
    ("original", "later"),
    [
        pytest.param(HOME, HOME, id="restart"),
        pytest.param(HOME, Placement("m1:1", "/moved", (), (), ("n1:4439",)), id="moved-from"),
        pytest.param(HOME, HOME._replace(peer_addresses=("n2:1",)), id="first peer joins"),
        pytest.param(THREE, THREE._replace(address="m1:1", directory="/moved"), id="one member moves"),
        pytest.param(THREE, Placement("n2:1", "/other", (), (), ()), id="cluster shrinks"),
    ],
)
async def test_keeps_prefix(original: Placement, later: Placement) -> None:
    node = await start_original(original)
    restarted = await node.copy(placement=later)
    await restarted.sweep()
    assert restarted.state.claim.prefix == node.state.claim.prefix
    assert restarted.state.claim.locations == later.locations


@pytest.mark.parametrize("is_original_writing", [False, True])
async def test_copy_at_same_location_notices_running_original(is_original_writing: bool) -> None:
    node = await start_original()
    copy = await node.copy()
    for path in ("kept", "deleted"):
        await copy.streams.submit(Delete(path))
    if is_original_writing:
        await node.write("new")
        await node.offload()
    for _ in range(6):
        await copy.sweep()
        await node.tier.sweeper.sweep()
    assert copy.state.claim.prefix != node.state.claim.prefix
    restarted = await node.copy()
    for path in ("kept", "deleted", *["new"] * is_original_writing):
        assert await restarted.content(path) == 10 * BODY


async def delete_streams_in_copy(node: ColdNode, copy: ColdNode) -> None:
    """Run both nodes for two deletion delays, and check that the original keeps the data that the copy deletes."""
    for path in ("kept", "deleted"):
        await copy.streams.submit(Delete(path))
    await asyncio.gather(copy.run_tasks(2 * DELAY_S), node.run_tasks(2 * DELAY_S))
    assert await node.content("kept") == 10 * BODY


async def test_copy_with_shorter_delay_deletes_nothing_of_quiet_original() -> None:
    node = await start_original()
    await node.run_tasks(1)
    await delete_streams_in_copy(node, await node.copy(delay_s=DELAY_S / 20))


async def test_copy_deletes_nothing_of_original_that_restarts_with_longer_delay() -> None:
    node = await start_original()
    await node.run_tasks(1)
    await delete_streams_in_copy(await node.copy(delay_s=100 * DELAY_S, seed=2), await node.copy())


@pytest.mark.parametrize("mode", [WriteMode.READ_ONLY, WriteMode.SEALED])
@pytest.mark.parametrize("is_copied_first", [False, True])
async def test_copy_deletes_nothing_of_read_only_original(mode: WriteMode, is_copied_first: bool) -> None:
    node = await start_original()
    await node.run_tasks(1)
    earlier_copy = await node.copy()
    await node.group.propose(SetWriteMode(mode, False))
    copy = earlier_copy if is_copied_first else await node.copy()
    await copy.group.propose(SetWriteMode(WriteMode.WRITABLE, True))
    await delete_streams_in_copy(node, copy)


async def test_shorter_delay_applies_once_the_previous_one_has_passed() -> None:
    node = await start_original()
    await node.run_tasks(1)
    restarted = await node.copy(delay_s=4)
    await restarted.run_tasks(DELAY_S)
    for path in ("kept", "deleted"):
        await restarted.streams.submit(Delete(path))
    await restarted.run_tasks(12)
    assert not node.bucket.data_paths


@pytest.mark.parametrize("requests_before_restore", range(10))
async def test_restore_either_stops_sweep_or_sees_its_deletions(
    requests_before_restore: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = await start_original()
    (path,) = node.bucket.data_paths
    prefix = node.state.claim.prefix
    announcement = f"{prefix}/{DELETING_FILE}"
    for stream in ("kept", "deleted"):
        await node.streams.submit(Delete(stream))
    await node.sweep()
    await asyncio.sleep(DELAY_S)
    node.bucket.requests.clear()
    begin = node.bucket._begin
    inherited: list[str] = []

    async def restore_before_request(operation: str) -> None:
        objects = node.bucket.objects
        if node.bucket.requests.total() == requests_before_restore:
            objects[marker_path(prefix, "0" * 16)] = b""
            if path in objects and announcement not in objects:
                inherited.append(path)
        await begin(operation)

    monkeypatch.setattr(node.bucket, "_begin", restore_before_request)
    await node.sweep()
    assert node.bucket.requests.total() <= 10, "the test must try every position"
    assert node.bucket.data_paths.issuperset(inherited)


async def test_sweep_stops_deleting_when_the_prefix_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    node = await start_original()
    (path,) = node.bucket.data_paths
    claim = node.state.claim
    for stream in ("kept", "deleted"):
        await node.streams.submit(Delete(stream))
    await node.sweep()
    await asyncio.sleep(DELAY_S)
    put = node.bucket.put

    async def replace_prefix_during_announcement(path: str, content: bytes) -> None:
        if path.endswith(DELETING_FILE):
            await node.group.propose(ClaimPrefix(claim, replace(claim, prefix=f"objects-{'0' * 16}")))
        await put(path, content)

    monkeypatch.setattr(node.bucket, "put", replace_prefix_during_announcement)
    await node.sweep()
    assert node.state.claim.prefix != claim.prefix
    assert path in node.bucket.data_paths


async def test_sweep_removes_announcement_of_interrupted_sweep() -> None:
    node = await start_original()
    announcement = f"{node.state.claim.prefix}/{DELETING_FILE}"
    node.bucket.objects[announcement] = b""
    await node.sweep()
    assert announcement not in node.bucket.objects


async def roll_back_after_rewrite() -> ColdNode:
    """Return a node on a snapshot whose only object was rewritten and deleted after the snapshot was taken."""
    node = await start_cold_node()
    for path in ("kept", "x", "y"):
        await node.write(path)
    await node.offload()
    await node.sweep()
    snapshot = await node.copy()
    for path in ("x", "y"):
        await node.streams.submit(Delete(path))
    await node.sweep(4)
    return snapshot


async def test_refuses_snapshot_whose_objects_are_gone_until_loss_is_accepted() -> None:
    snapshot = await roll_back_after_rewrite()
    with pytest.raises(ConfigError, match="the data directory is an older copy"):
        await snapshot.tier.check_data()
    snapshot.bucket.objects[f"{snapshot.state.claim.prefix}/{ACCEPT_LOSS_FILE}"] = b""
    await snapshot.tier.check_data()
    await snapshot.run_tasks(1)
    assert snapshot.tier.status().lost_objects == 1


async def test_starts_on_snapshot_that_needs_no_missing_block() -> None:
    snapshot = await roll_back_after_rewrite()
    for path in ("kept", "x", "y"):
        await snapshot.streams.submit(Delete(path))
    await snapshot.tier.check_data()


async def test_refuses_snapshot_whose_prefix_was_emptied_until_loss_is_accepted() -> None:
    node = await start_original()
    await node.sweep()
    snapshot = await node.copy()
    for path in ("kept", "deleted"):
        await node.streams.submit(Delete(path))
    await node.sweep(5)
    assert not node.bucket.objects
    with pytest.raises(ConfigError, match="the data directory is an older copy"):
        await snapshot.tier.check_data()
    snapshot.bucket.objects[f"{snapshot.state.claim.prefix}/{ACCEPT_LOSS_FILE}"] = b""
    await snapshot.tier.check_data()


@pytest.mark.parametrize("was_restored", [False, True])
async def test_starts_on_newest_directory_although_object_is_missing(was_restored: bool) -> None:
    node = await start_original()
    await node.sweep()
    if was_restored:
        node.bucket.objects[marker_path(node.state.claim.prefix, "0" * 16)] = b""
    del node.bucket.objects[node.bucket.data_paths.pop()]
    await asyncio.sleep(2 * DELAY_S)
    await (await node.copy()).tier.check_data()


async def test_rejects_bucket_that_lacks_the_objects() -> None:
    node = await start_original()
    moved = await node.copy(bucket=MemoryBucket(), url="s3://other")
    with pytest.raises(ConfigError, match="keeps old data in s3://bucket, and s3://other lacks"):
        await moved.tier.check_data()
    await moved.write("new")
    with pytest.raises(ConfigError):
        await moved.offload()
    assert not moved.bucket.objects
    moved.bucket.objects |= node.bucket.objects
    await moved.sweep()
    assert (moved.state.claim.url, moved.state.claim.prefix) == ("s3://other", node.state.claim.prefix)


async def test_uploads_nothing_to_another_store_with_same_url(caplog: pytest.LogCaptureFixture) -> None:
    node = await start_original()
    restarted = await node.copy(bucket=MemoryBucket())
    await restarted.tier.check_data()
    assert "the bucket lacks this cluster's objects" in caplog.text
    await restarted.write("new")
    for task in (restarted.offload, restarted.sweep):
        with pytest.raises(ConfigError, match="has none of this cluster's objects"):
            await task()
    assert not restarted.bucket.objects
    restarted.bucket.objects[f"{node.state.claim.prefix}/lost"] = b""
    await restarted.offload()
    assert restarted.extents("new")


@pytest.mark.parametrize("is_down", [False, True], ids=["empty", "unreachable"])
async def test_reports_that_bucket_has_been_unusable_since_startup(is_down: bool) -> None:
    def upload_age_s() -> float:
        (metric,) = (each for each in restarted.tier.collect_metrics() if each.name.endswith("upload_age_seconds"))
        return metric.samples[0].value

    node = await start_original()
    restarted = await node.copy(bucket=MemoryBucket())
    restarted.bucket.is_down = is_down
    await restarted.tier.check_data()
    await asyncio.sleep(1_000)
    with pytest.raises(Unavailable if is_down else ConfigError):
        await restarted.tier.leader_tasks["bucket-claim"]()
    assert restarted.tier.status().upload_failing
    assert restarted.tier.status().lost_objects == (0 if is_down else 1)
    assert upload_age_s() > 900
    restarted.bucket.is_down = False
    restarted.bucket.objects |= node.bucket.objects
    await restarted.tier.leader_tasks["bucket-claim"]()
    assert not restarted.tier.status().upload_failing
    assert upload_age_s() == 0


async def test_starts_during_outage_but_not_without_setting() -> None:
    node = await start_original()
    restarted = await node.copy(url="s3://other")
    node.bucket.is_down = True
    await restarted.tier.check_access()
    await restarted.tier.check_data()
    with pytest.raises(ConfigError, match="is not set, but this cluster keeps old data in s3://bucket"):
        check_no_cold_data(node.state)
