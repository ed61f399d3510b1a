"""The rates and quantiles behind the charts, computed by the console's modules from prepared status responses."""

from collections.abc import Callable
from typing import Any

import pytest

from tests.e2e.console.harness import Console, Deployment

pytestmark = pytest.mark.nightly(part="console")

Json = dict[str, Any]
Record = Callable[..., list[Json]]

RECORD = """async (statuses) => {
    const { TrafficHistory } = await import("./views/cluster/traffic.js");
    const history = new TrafficHistory();
    for (const status of statuses) history.record(status, status.timeMs);
    return history.points;
}"""


@pytest.fixture
def record(console: Console, open_deployment: Deployment) -> Record:
    """Return a function that turns status responses into chart points."""
    page = console.open(open_deployment, "#/cluster")
    return lambda *statuses: page.evaluate(RECORD, list(statuses))


def traffic(
    run_id: str,
    uptime_s: float,
    appends: int = 0,
    counts: tuple[int, ...] = (0, 0, 0),
    bounds: tuple[float, ...] = (0.01, 0.1),
) -> Json:
    latency = {"append": {"bounds": list(bounds), "counts": list(counts)}}
    counters = {"appends": appends, "appendBytes": 0, "readBytes": 0, "liveReaders": 1}
    return {"runId": run_id, "uptimeSeconds": uptime_s, "latency": latency, **counters}


def status(time_s: float, *samples: Json | None, leader: str | None = "n1") -> Json:
    nodes = [{"traffic": sample} for sample in samples]
    return {"timeMs": time_s * 1000, "shards": [{"id": 0, "leader": leader}], "nodes": nodes, "gateway": None}


def test_rate_neither_drops_below_zero_nor_spikes_when_a_node_restarts_or_reconnects(record: Record) -> None:
    points = record(
        status(0, traffic("a", 50, 1000), traffic("b", 90, 9000)),
        status(2, traffic("a", 52, 1020), traffic("b", 92, 9040)),
        status(4, traffic("a", 54, 1040), None),
        status(6, traffic("a", 56, 1060), traffic("b", 96, 9120)),
        status(8, traffic("a", 58, 1080), traffic("b restarted", 1, 5)),
        status(10, traffic("a", 60, 1100), traffic("b restarted", 3, 45)),
    )
    assert [point["appendsPerS"] for point in points] == [None, 30, 10, 10, 10, 30]
    assert [point["readers"] for point in points] == [2, 2, 1, 2, 2, 2]


def test_quantiles_cover_only_the_latest_interval_of_all_nodes(record: Record) -> None:
    points = record(
        status(0, traffic("a", 0, counts=(0, 0, 500)), traffic("b", 0)),
        status(2, traffic("a", 2, counts=(80, 0, 500)), traffic("b", 2, counts=(0, 20, 0))),
        status(4, traffic("a", 4, counts=(80, 0, 500)), traffic("b", 4, counts=(0, 20, 0))),
        status(6, traffic("a", 6, counts=(80, 0, 501)), traffic("b", 6, counts=(0, 20, 0))),
    )
    _, busy, idle, overflow = ((point["latencyP50S"], point["latencyP99S"]) for point in points)
    assert busy == pytest.approx((0.00625, 0.0955))
    assert idle == (None, None)
    assert overflow == (0.1, 0.1)


def test_quantiles_combine_nodes_with_different_buckets(record: Record) -> None:
    points = record(
        status(0, traffic("a", 0), traffic("b", 0, counts=(0, 0), bounds=(1,))),
        status(2, traffic("a", 2, counts=(50, 0, 0)), traffic("b", 2, counts=(50, 0), bounds=(1,))),
    )
    assert (points[1]["latencyP50S"], points[1]["latencyP99S"]) == pytest.approx((0.01, 0.982))


def test_marks_a_leader_change_once_the_election_is_over(record: Record) -> None:
    leaders = ["n1", None, "n1", None, "n2", "n2"]
    points = record(*(status(time_s, leader=leader) for time_s, leader in enumerate(leaders)))
    assert [point["newLeaders"] for point in points] == [[], [], [], [], ["n2"], []]


def test_pause_leaves_a_gap_and_old_points_expire(record: Record) -> None:
    points = record(*(status(time_s, traffic("a", time_s, time_s)) for time_s in (0, 100, 102, 350, 352)))
    assert [point.get("appendsPerS") for point in points] == [None, 1, None, None, 1]
