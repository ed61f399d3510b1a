"""Measurement of garbage collection pauses."""

import gc

from durable_streams_cluster.telemetry.metrics import LAG_BUCKETS_S, GcPauseMonitor, Histogram


def test_what_is_looked_at_seldom_is_timed_until_it_is_stopped() -> None:
    seconds, now = Histogram(LAG_BUCKETS_S), iter(range(0, 10**12, 7_000_000))
    watch = GcPauseMonitor(lambda: next(now), seconds)
    watch.start()
    gc.collect(2)
    assert (seconds.count, round(seconds.total, 6)) == (1, 0.007)
    gc.collect(0)
    assert seconds.count == 1, "generation 0 must not count as a pause"
    watch.stop()
    gc.collect(2)
    assert seconds.count == 1
    watch.stop()
