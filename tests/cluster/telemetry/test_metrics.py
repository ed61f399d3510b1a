"""The metrics registry and its Prometheus output."""

import pytest
from prometheus_client import REGISTRY

from durable_streams_cluster.common.version import __version__
from durable_streams_cluster.telemetry.metrics import Histogram, Metrics, counter, gauge
from tests.support.metrics import scrape


def test_a_new_node_has_every_series_at_zero() -> None:
    found = scrape(Metrics())
    assert found.pop(f"build_info{{version={__version__}}}") == 1
    assert set(found.values()) == {0}
    for name in (
        "wal_syncs_total",
        "replica_steps_total",
        "appends_total",
        "append_bytes_total",
        "wal_sync_seconds_count",
    ):
        assert f"{name}{{}}" in found
    for name in ("live_readers{mode=sse}", "event_loop_lag_seconds_sum{}"):
        assert name in found


def test_counts_what_was_counted() -> None:
    metrics = Metrics()
    metrics.appends += 2
    metrics.append_bytes += 300
    metrics.wal_syncs += 1
    metrics.turns += 1
    metrics.live_readers["sse"] += 3
    metrics.request("GET", 200)
    metrics.request("GET", 200)
    metrics.request("POST", 409)
    found = scrape(metrics)
    assert found["appends_total{}"] == 2
    assert found["append_bytes_total{}"] == 300
    assert found["wal_syncs_total{}"] == found["replica_steps_total{}"] == 1
    assert found["live_readers{mode=sse}"] == 3
    assert found["http_requests_total{method=GET,status=200}"] == 2
    assert found["http_requests_total{method=POST,status=409}"] == 1


def test_a_method_that_a_client_made_up_makes_no_series() -> None:
    metrics = Metrics()
    for number in range(100):
        metrics.request(f"M{number}", 405)
    assert scrape(metrics)["http_requests_total{method=other,status=405}"] == 100
    assert len(metrics.http_requests) == 1


def test_histograms_are_cumulative_and_their_bounds_inclusive() -> None:
    histogram = Histogram((1.0, 2.0))
    for value in (0.5, 1.0, 1.5, 2.0, 99.0):
        histogram.observe(value)
    assert histogram.buckets() == [("1.0", 2), ("2.0", 4), ("+Inf", 5)]
    assert (histogram.count, histogram.total) == (5, 104.0)
    metrics = Metrics()
    metrics.wal_sync_seconds.observe(0.0004)
    found = scrape(metrics)
    assert found["wal_sync_seconds_bucket{le=0.00025}"] == 0
    assert found["wal_sync_seconds_bucket{le=0.0005}"] == found["wal_sync_seconds_bucket{le=+Inf}"] == 1
    assert found["wal_sync_seconds_sum{}"] == pytest.approx(0.0004)


def test_registered_collectors_are_read_at_scrape_time() -> None:
    metrics, sizes = Metrics(), {"a": 1}
    metrics.register(lambda: [gauge("size", "", sizes, "name"), counter("sent", "", {("n2", "bulk"): 5}, "to", "via")])
    sizes["a"] = 7
    found = scrape(metrics)
    assert (found["size{name=a}"], found["sent_total{to=n2,via=bulk}"]) == (7, 5)


def test_two_nodes_in_one_process_share_nothing() -> None:
    one, other = Metrics(), Metrics()
    one.appends += 1
    assert scrape(other)["appends_total{}"] == 0
    assert not any(family.name.startswith("durable_streams") for family in REGISTRY.collect())
