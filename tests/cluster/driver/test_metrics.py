"""The Raft and storage metrics that the driver exports."""

import asyncio

import pytest

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.common.limits import RESERVED_PREFIX
from durable_streams_cluster.driver.metrics import DriverCollector
from durable_streams_cluster.raft import EntryId, LeaderChanged
from durable_streams_cluster.replica.snapshots import SnapshotInstalled, SnapshotSent
from durable_streams_cluster.replica.state_hash import HashMismatch
from durable_streams_cluster.streams.commands import Delete, Fork, SetWriteMode, WriteMode
from durable_streams_cluster.telemetry.metrics import Metrics
from tests.support.fake_followers import FIRST_PEER, SECOND_PEER, start_leader
from tests.support.metrics import scrape
from tests.support.virtual_time_node import SimulatedClock, StallingKv, append, create, start_node

pytestmark = pytest.mark.loop("virtual")


async def test_single_node_reports_leadership_and_advancing_indexes() -> None:
    world = await start_node()
    metrics = world.metrics
    before = scrape(metrics)
    assert [before[f"raft_{name}{{}}"] for name in ("is_leader", "has_leader", "is_voter", "voters")] == [1] * 4
    assert (before["cluster_info{cluster=c-1,node=n1}"], before["storage_durable{}"]) == (1, 0)
    assert before["inflight_bytes{}"] == before["proposals_pending{}"] == before["raft_snapshots_sent_total{}"] == 0
    await world.streams.submit(create("s"))
    await asyncio.sleep(90)
    await world.streams.submit(append("s"))
    after = scrape(metrics)
    assert after["raft_applied_index{}"] == after["raft_committed_index{}"] == before["raft_applied_index{}"] + 2
    assert after["raft_log_oldest_entry_age_seconds{}"] >= 90
    assert not any(name.startswith(("raft_follower", "disk_")) for name in after)


async def test_reports_disk_space(monkeypatch: pytest.MonkeyPatch) -> None:
    world = await start_node()
    disk = {"free_bytes": 7, "size_bytes": 9, "reserve_bytes": 8, "writes_rejected": 1}
    monkeypatch.setattr(world.driver.space, "metrics", lambda: disk)
    samples = scrape(world.metrics)
    assert {name: samples[f"disk_{name}{{}}"] for name in disk} == disk


async def test_reports_rejected_appends_without_counting_the_probe() -> None:
    world = await start_node()
    names = ("appends_rejected{}", "proposals_total{}", "proposals_pending{}", "inflight_bytes{}")
    assert [scrape(world.metrics)[name] for name in names] == [0, 0, 0, 0]
    await world.driver.group.propose(SetWriteMode(WriteMode.SEALED))
    assert [scrape(world.metrics)[name] for name in names] == [1, 1, 0, 0]


async def test_reports_read_only_mode() -> None:
    world = await start_node()
    assert scrape(world.metrics)["read_only{}"] == 0
    await world.driver.group.propose(SetWriteMode(WriteMode.SEALED))
    assert scrape(world.metrics)["read_only{}"] == 1


async def test_leader_reports_follower_lag() -> None:
    driver, followers = await start_leader()
    metrics = Metrics()
    metrics.register(DriverCollector(driver, kv=StallingKv(), clock=SimulatedClock(), cluster="c-1").collect)
    followers.disconnect(SECOND_PEER)
    await asyncio.sleep(10)
    for number in range(3):
        driver.group.propose(create(f"s{number}"), 10)
        await asyncio.sleep(1)
    samples = scrape(metrics)
    assert [samples[f"raft_follower_lag_entries{{peer={peer}}}"] for peer in (FIRST_PEER, SECOND_PEER)] == [0, 3]
    assert [samples[f"raft_follower_active{{peer={peer}}}"] for peer in (FIRST_PEER, SECOND_PEER)] == [1, 0]


async def test_counts_replica_events() -> None:
    world = await start_node()
    metrics = world.metrics
    last = EntryId(Term(1), Index(9))
    for event in (
        LeaderChanged(NodeId("n2"), Term(2)),
        LeaderChanged(None, Term(3)),
        SnapshotSent(NodeId("n2"), last, 1000),
        SnapshotInstalled(NodeId("n3"), last),
        HashMismatch(Index(64), NodeId("n3")),
    ):
        for listener in world.driver._ready_loop._listeners:
            listener(event)
    expected = {
        "leader_changes": 3,  # Including the election at startup.
        "snapshots_sent": 1,
        "snapshots_sent_bytes": 1000,
        "snapshots_installed": 1,
        "state_hash_mismatches": 1,
    }
    samples = scrape(metrics)
    assert {name: samples[f"raft_{name}_total{{}}"] for name in expected} == expected


async def test_counts_streams_without_soft_deleted_ones() -> None:
    world = await start_node()
    metrics = world.metrics
    for path in ("a", "a", "b", f"{RESERVED_PREFIX}yjs/doc"):
        await world.streams.submit(create(path))
    await world.streams.submit(create("fork", fork=Fork("a", None, 0)))
    counts = [scrape(metrics)["streams{kind=user}"]]
    for path in ("a", "a", "fork"):
        await world.streams.submit(Delete(path))
        counts.append(scrape(metrics)["streams{kind=user}"])
    assert counts == [3, 2, 2, 1]
    assert scrape(metrics)["streams{kind=internal}"] == 1
