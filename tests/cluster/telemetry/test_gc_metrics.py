"""Measurement of garbage collection pauses."""

import gc

from durable_streams_cluster.telemetry.metrics import LAG_BUCKETS_S, GcPauseMonitor, Histogram


def test_times_older_generations_until_stopped() -> None:
    histogram = Histogram(LAG_BUCKETS_S)
    now = iter(range(0, 10**12, 7_000_000))
    monitor = GcPauseMonitor(lambda: next(now), histogram)
    monitor.start()
    gc.collect(2)
    assert (histogram.count, round(histogram.total, 6)) == (1, 0.007)
    gc.collect(0)
    assert histogram.count == 1, "generation 0 must not count as a pause"
    monitor.stop()
    gc.collect(2)
    assert histogram.count == 1
    monitor.stop()
