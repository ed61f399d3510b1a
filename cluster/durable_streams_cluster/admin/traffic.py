"""Samples of a process's traffic counters, for clients that chart them without Prometheus."""

from durable_streams_cluster.common.clock import Clock
from durable_streams_cluster.telemetry.metrics import Histogram, Metrics
from durable_streams_proto.v1.peer_pb2 import LatencyHistogram, Traffic


class TrafficSampler:
    """Sampler of the counters of one node or gateway. Clients subtract two samples to compute a rate."""

    def __init__(self, metrics: Metrics, clock: Clock, run_id: int) -> None:
        """Initialize the sampler. ``run_id`` must differ after a restart, which resets the counters."""
        self._metrics = metrics
        self._clock = clock
        self._run_id = run_id
        self._started_ms = clock.monotonic_ms()

    def sample(self) -> Traffic:
        """Return the current values."""
        metrics = self._metrics
        return Traffic(
            run_id=self._run_id,
            uptime_ms=self._clock.monotonic_ms() - self._started_ms,
            appends=metrics.appends,
            append_bytes=metrics.append_bytes,
            read_bytes=metrics.read_bytes,
            live_readers=sum(metrics.live_readers.values()),
            append_latency=_to_wire(metrics.append_seconds),
            commit_latency=_to_wire(metrics.commit_seconds),
            delivery_latency=_to_wire(metrics.delivery_seconds),
        )


def _to_wire(histogram: Histogram) -> LatencyHistogram:
    return LatencyHistogram(bounds_s=histogram.bounds, counts=histogram.counts, sum_s=histogram.total)
