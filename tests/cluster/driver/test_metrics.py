"""What ``/metrics`` shows of a node's part in Raft."""

import asyncio

from durable_streams_cluster.common.ids import Index, NodeId, Term
from durable_streams_cluster.driver.metrics import Figures
from durable_streams_cluster.raft import EntryId, LeaderChanged
from durable_streams_cluster.replica.snapshots import SnapshotInstalled, SnapshotSent
from durable_streams_cluster.replica.state_hash import Differs
from durable_streams_cluster.telemetry.metrics import RAFT_HELP, Metrics
from tests.support.fake_followers import NEXT, OTHER, leading
from tests.support.virtual_time_node import SimulatedClock, StallingKv, World, append, create, simulate, started


def figures_of(world: World) -> Figures:
    return Figures(world.driver, world.kv, world.clock, world.metrics, "c-1")


def test_a_node_that_is_alone_leads_and_its_indices_move() -> None:
    async def main() -> None:
        world = await started()
        figures_of(world)
        before = world.metrics.raft()
        assert set(before) <= set(RAFT_HELP)
        assert (before["is_leader"], before["has_leader"], before["is_voter"], before["voters"]) == (1, 1, 1, 1)
        assert world.metrics.identity() == ("c-1", "n1")
        await world.streams.create(create("s"))
        await asyncio.sleep(90)
        await world.streams.append(append("s"))
        after = world.metrics.raft()
        assert after["applied_index"] == after["committed_index"] == before["applied_index"] + 2
        assert after["log_oldest_entry_age_seconds"] >= 90
        assert world.metrics.followers() == {}

    simulate(main)


def test_a_leader_shows_how_far_behind_each_follower_is() -> None:
    async def main() -> None:
        driver, others = await leading()
        metrics = Metrics()
        Figures(driver, StallingKv(), SimulatedClock(), metrics, "c-1")
        others.leave(OTHER)
        await asyncio.sleep(10)
        for number in range(3):
            driver.propose(create(f"s{number}"), 10)
            await asyncio.sleep(1)
        figures = metrics.followers()
        assert (figures[NEXT].lag_entries, figures[NEXT].heard) == (0, 1)
        assert (figures[OTHER].lag_entries, figures[OTHER].heard) == (3, 0)

    simulate(main)


def test_what_happens_is_counted() -> None:
    async def main() -> None:
        world = await started()
        figures_of(world)
        last = EntryId(Term(1), Index(9))
        for event in (
            LeaderChanged(NodeId("n2"), Term(2)),
            LeaderChanged(None, Term(3)),
            SnapshotSent(NodeId("n2"), last, 1000),
            SnapshotInstalled(NodeId("n3"), last),
            Differs(Index(64), NodeId("n3")),
        ):
            for watch in world.driver.watchers:
                watch(event)
        assert world.metrics.raft_events == {
            "leader_changes": 2,
            "snapshots_sent": 1,
            "snapshots_sent_bytes": 1000,
            "snapshots_installed": 1,
            "replicas_differ": 1,
        }

    simulate(main)
