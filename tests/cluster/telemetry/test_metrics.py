"""The metrics registry and its Prometheus output."""

from random import Random

import pytest
from prometheus_client import REGISTRY

from durable_streams_cluster.common.version import __version__
from durable_streams_cluster.telemetry.metrics import UNSAMPLED_EVENTS_PER_S, Histogram, Metrics, counter, gauge
from tests.cluster.http_server.harness import ManualClock
from tests.support.metrics import scrape


def test_all_series_start_at_zero() -> None:
    samples = scrape(Metrics())
    assert samples.pop(f"build_info{{version={__version__}}}") == 1
    assert set(samples.values()) == {0}
    for name in (
        "wal_syncs_total",
        "replica_steps_total",
        "appends_total",
        "append_bytes_total",
        "wal_sync_seconds_count",
    ):
        assert f"{name}{{}}" in samples
    for name in ("live_readers{mode=sse}", "event_loop_lag_seconds_sum{}"):
        assert name in samples


def test_exports_counter_values() -> None:
    metrics = Metrics()
    metrics.appends += 2
    metrics.append_bytes += 300
    metrics.wal_syncs += 1
    metrics.replica_steps += 1
    metrics.live_readers["sse"] += 3
    metrics.count_request("GET", 200)
    metrics.count_request("GET", 200)
    metrics.count_request("POST", 409)
    samples = scrape(metrics)
    assert samples["appends_total{}"] == 2
    assert samples["append_bytes_total{}"] == 300
    assert samples["wal_syncs_total{}"] == samples["replica_steps_total{}"] == 1
    assert samples["live_readers{mode=sse}"] == 3
    assert samples["http_requests_total{method=GET,status=200}"] == 2
    assert samples["http_requests_total{method=POST,status=409}"] == 1


def test_unknown_methods_share_one_series() -> None:
    metrics = Metrics()
    for number in range(100):
        metrics.count_request(f"M{number}", 405)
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
    samples = scrape(metrics)
    assert samples["wal_sync_seconds_bucket{le=0.00025}"] == 0
    assert samples["wal_sync_seconds_bucket{le=0.0005}"] == samples["wal_sync_seconds_bucket{le=+Inf}"] == 1
    assert samples["wal_sync_seconds_sum{}"] == pytest.approx(0.0004)


def test_registered_collectors_are_read_at_scrape_time() -> None:
    metrics = Metrics()
    sizes = {"a": 1}
    metrics.register(lambda: [gauge("size", "", sizes, "name"), counter("sent", "", {("n2", "bulk"): 5}, "to", "via")])
    sizes["a"] = 7
    samples = scrape(metrics)
    assert (samples["size{name=a}"], samples["sent_total{to=n2,via=bulk}"]) == (7, 5)


def test_registries_are_independent() -> None:
    first = Metrics()
    second = Metrics()
    first.appends += 1
    assert scrape(second)["appends_total{}"] == 0
    assert not any(family.name.startswith("durable_streams") for family in REGISTRY.collect())


def run_events(metrics: Metrics, clock: ManualClock, latencies_ms: list[int]) -> int:
    """Start all events at once, end each after its latency, and return the number of samples."""
    sampler = metrics.commit_sampler
    started_ms = clock.ms
    timers = []
    for latency_ms in latencies_ms:
        if sampler.skip:
            sampler.skip -= 1
        else:
            timers.append((latency_ms, sampler.start()))
    for latency_ms, stop in sorted(timers, key=lambda timer: timer[0]):
        clock.ms = started_ms + latency_ms
        stop(None)
    return len(timers)


def test_sampler_times_every_event_at_a_low_rate() -> None:
    clock = ManualClock()
    metrics = Metrics(clock)
    for _ in range(3):
        assert run_events(metrics, clock, [2] * UNSAMPLED_EVENTS_PER_S) == UNSAMPLED_EVENTS_PER_S
        clock.ms += 1000
    assert metrics.commit_seconds.count == 3 * UNSAMPLED_EVENTS_PER_S


def test_weighted_samples_estimate_the_count_and_the_distribution() -> None:
    clock = ManualClock()
    rng = Random(1)
    metrics = Metrics(clock)
    for _ in range(10):
        assert run_events(metrics, clock, rng.choices([2, 200], [9, 1], k=10_000)) < 160
        clock.ms += 800
    histogram = metrics.commit_seconds
    assert histogram.count == pytest.approx(100_000, rel=0.002)
    assert dict(histogram.buckets())["0.0025"] / histogram.count == pytest.approx(0.9, abs=0.03)


def test_append_latency_combines_http_and_grpc() -> None:
    metrics = Metrics()
    metrics.http_request_seconds["stream.append"].observe(1)
    metrics.http_request_seconds["stream.read"].observe(2)
    metrics.grpc_call_seconds["Write"].observe(4, weight=2)
    assert (metrics.append_seconds.count, metrics.append_seconds.total) == (3, 9)
    assert scrape(metrics)["grpc_call_seconds_count{method=Write}"] == 2
