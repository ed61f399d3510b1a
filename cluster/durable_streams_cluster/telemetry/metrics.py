"""Prometheus metrics: the registry behind ``/metrics`` and the counters that several subsystems share.

Counters are plain attributes (``metrics.appends += 1``), so the hot path pays for no lock, label lookup or library
call. State that a subsystem already tracks is not copied: the subsystem provides a :data:`Collector`, which reads it at
scrape time. Updates and scrapes both run on the event loop thread, so the values of one scrape are consistent.

Latencies on the path of an append are sampled (see :class:`LatencySampler`), because one Python call costs about 1 % of
a small append.

A label must never hold a stream name or any other client-chosen value, because a series is never freed.
"""

import contextlib
import gc
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import accumulate

from prometheus_client.exposition import generate_latest
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric as Metric  # noqa: PLC0414

from durable_streams_cluster.common.clock import Clock, SystemClock
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry
from durable_streams_cluster.common.version import __version__
from durable_streams_common.output import dropped_stderr_lines

PREFIX = "durable_streams_"
CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

SYNC_BUCKETS_S = (0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1.0)
LAG_BUCKETS_S = (0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0)
LATENCY_BUCKETS_S = (0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0)
EXTERNAL_BUCKETS_S = (0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)
"""Buckets for requests to servers outside the cluster."""

UNSAMPLED_EVENTS_PER_S = 10
"""The number of events per second up to which a ``LatencySampler`` times all of them."""

METHODS = frozenset({"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"})

Collector = Callable[[], Iterable[Metric]]
"""A function that yields one subsystem's metric families. It runs on every scrape and must not block."""

Samples = float | Mapping[str, float] | Mapping[tuple[str, str], float]
"""One unlabelled value, or values by label value (by pair of label values if there are two labels)."""

StopTimer = Callable[[object], None]
"""Records the latency of one event. It ignores its argument, so that it can be the callback of a future."""


def counter(name: str, help_text: str, samples: Samples, *labels: str) -> Metric:
    """Build a counter family. The exported name is ``durable_streams_<name>_total``."""
    return _with_samples(CounterMetricFamily(PREFIX + name, help_text, labels=labels), samples)


def gauge(name: str, help_text: str, samples: Samples, *labels: str) -> Metric:
    """Build a gauge family. The exported name is ``durable_streams_<name>``."""
    return _with_samples(GaugeMetricFamily(PREFIX + name, help_text, labels=labels), samples)


def histograms(name: str, help_text: str, by_label: Mapping[str, Histogram], label: str) -> Metric:
    """Build a histogram family with one label. The exported name is ``durable_streams_<name>``."""
    family = HistogramMetricFamily(PREFIX + name, help_text, labels=(label,))
    for value, histogram in sorted(by_label.items()):
        family.add_metric((value,), histogram.buckets(), histogram.total)
    return family


def _with_samples(family: CounterMetricFamily | GaugeMetricFamily, samples: Samples) -> Metric:
    if isinstance(samples, Mapping):
        for key, value in sorted(samples.items()):
            family.add_metric((key,) if isinstance(key, str) else key, value)
    else:
        family.add_metric((), samples)
    return family


def write_path_gauges(
    *, inflight_bytes: int, proposals_pending: int, clock_untrusted: bool, follower_disk_full: bool
) -> Iterator[Metric]:
    """Build the gauges that both nodes and gateways export for their write path."""
    yield gauge("inflight_bytes", "Request bytes held in memory.", inflight_bytes)
    yield gauge("proposals_pending", "Proposals that have no outcome yet.", proposals_pending)
    clock_help = "1 while the wall clock is untrusted: it jumped forward or disagrees with the other nodes."
    yield gauge("wall_clock_untrusted", clock_help, clock_untrusted)
    yield gauge(
        "follower_disk_full", "1 while this follower rejects entries because its disk is full.", follower_disk_full
    )


class Histogram:
    """A histogram with fixed, inclusive upper bounds."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: tuple[float, ...]) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    def observe(self, value: float, weight: int = 1) -> None:
        """Record a value ``weight`` times."""
        self.counts[bisect_left(self.bounds, value)] += weight
        self.total += value * weight

    @contextlib.contextmanager
    def time(self, monotonic_ns: Callable[[], int]) -> Iterator[None]:
        """Record the duration of the block in seconds, even if it raises."""
        started_ns = monotonic_ns()
        try:
            yield
        finally:
            self.observe((monotonic_ns() - started_ns) / 1e9)

    @property
    def count(self) -> int:
        """The number of recorded values."""
        return sum(self.counts)

    def buckets(self) -> list[tuple[str, float]]:
        """Return the cumulative buckets in Prometheus form."""
        names = [*map(str, self.bounds), "+Inf"]
        return list(zip(names, map(float, accumulate(self.counts)), strict=True))

    def family(self, name: str, help_text: str) -> Metric:
        """Build a histogram family. The exported name is ``durable_streams_<name>``."""
        return HistogramMetricFamily(PREFIX + name, help_text, buckets=self.buckets(), sum_value=self.total)


class LatencySampler:
    """Adaptive sampler of the latency of frequent events.

    It times the first ``UNSAMPLED_EVENTS_PER_S`` events of each second. It then skips one event, then two, and so on,
    which amounts to about 150 samples of 10,000 events. A sample is weighted by the number of events that it
    represents. The choice is made when an event starts, so it does not depend on the latency.

    To avoid a call for the skipped events, the caller counts them down itself::

        if sampler.skip:
            sampler.skip -= 1
        else:
            future.add_done_callback(sampler.start())

    Attributes:
        skip: The number of events before the next one to time.
    """

    __slots__ = ("_histogram", "_monotonic_ns", "_samples_in_second", "_second", "_weight", "skip")

    def __init__(self, histogram: Histogram, monotonic_ns: Callable[[], int]) -> None:
        self._histogram = histogram
        self._monotonic_ns = monotonic_ns
        self._second = self._samples_in_second = self.skip = 0
        self._weight = 1

    def start(self, started_ns: int | None = None) -> StopTimer:
        """Time an event that starts now, or that started at ``started_ns`` on the monotonic clock."""
        if started_ns is None:
            started_ns = self._monotonic_ns()
        second = started_ns // 1_000_000_000
        weight = self._weight
        self._samples_in_second = self._samples_in_second + 1 if second == self._second else 1
        self._second = second
        self.skip = max(0, self._samples_in_second - UNSAMPLED_EVENTS_PER_S)
        self._weight = self.skip + 1
        return partial(self._stop, started_ns, weight)

    def _stop(self, started_ns: int, weight: int, _result: object) -> None:
        self._histogram.observe((self._monotonic_ns() - started_ns) / 1e9, weight)


class Metrics:
    """The metrics registry of a node or gateway, and its hot-path counters."""

    def __init__(self, clock: Clock | None = None) -> None:
        self.monotonic_ns = (clock or SystemClock()).monotonic_ns
        """The clock for all latencies."""
        self.http_requests: defaultdict[tuple[str, int], int] = defaultdict(int)
        """Requests by method and status. Update it through :meth:`count_request`, which bounds the label values."""
        self.grpc_calls: defaultdict[tuple[str, str], int] = defaultdict(int)
        """Completed client calls, by method and status code."""
        self.cors_rejections = 0
        self.limit_registry = LimitRegistry()
        self.http_request_seconds = defaultdict[str, Histogram](partial(Histogram, LATENCY_BUCKETS_S))
        """Latency by route name."""
        self.grpc_call_seconds = defaultdict[str, Histogram](partial(Histogram, LATENCY_BUCKETS_S))
        """Latency by method."""
        self.commit_seconds = Histogram(LATENCY_BUCKETS_S)
        self.commit_sampler = LatencySampler(self.commit_seconds, self.monotonic_ns)
        self.delivery_seconds = Histogram(LATENCY_BUCKETS_S)
        self.delivery_sampler = LatencySampler(self.delivery_seconds, self.monotonic_ns)
        self.step_started_ns = 0
        """Monotonic time at which the latest replica step started. A step applies the entries that have committed."""
        self.background_task_errors: defaultdict[tuple[str, str], int] = defaultdict(int)
        """Errors that ``Supervisor`` handled, by task and outcome."""
        self.wal_syncs = 0
        self.wal_sync_seconds = Histogram(SYNC_BUCKETS_S)
        self.replica_steps = self.appends = self.append_bytes = self.read_bytes = 0
        self.live_readers: dict[str, int] = {"long-poll": 0, "sse": 0}
        self.event_loop_lag_seconds = Histogram(LAG_BUCKETS_S)
        self.gc_pause_seconds = Histogram(LAG_BUCKETS_S)
        self._collectors: list[Collector] = []
        self.shard: int | None = None
        """The value of the label ``shard`` on every series. Only a node of a deployment with several shards sets it."""

    @property
    def append_seconds(self) -> Histogram:
        """The latency of append requests over HTTP and gRPC together, including all operations of ``Write`` calls."""
        http = self.http_request_seconds
        grpc = self.grpc_call_seconds
        merged = Histogram(LATENCY_BUCKETS_S)
        for part in (http.get("stream.append"), grpc.get("Append"), grpc.get("Write"), grpc.get("Link")):
            if part is not None:
                merged.counts = [left + right for left, right in zip(merged.counts, part.counts, strict=True)]
                merged.total += part.total
        return merged

    def register(self, collector: Collector) -> None:
        """Include the collector's families in every scrape. Family names must be unique across collectors."""
        self._collectors.append(collector)

    def count_request(self, method: str, status: int, limit: Limit | None = None) -> None:
        """Count one completed HTTP request, which ``limit`` may have rejected. Unknown methods count as ``other``."""
        self.http_requests[method if method in METHODS else "other", status] += 1
        if limit is not None:
            self.limit_registry.rejections[limit] += 1

    def count_cors_rejection(self, method: str) -> None:
        """Count one request that gets 403 because of its origin or host. It never reaches the application."""
        self.cors_rejections += 1
        self.count_request(method, 403)

    def count_http_append(self, status: int, size: int) -> None:
        """Count one completed HTTP request that appended ``size`` bytes."""
        self.http_requests["POST", status] += 1
        self.appends += 1
        self.append_bytes += size

    def render(self) -> bytes:
        """Return all metrics in the Prometheus text format (:data:`CONTENT_TYPE`)."""
        return generate_latest(self)

    def collect(self) -> Iterator[Metric]:
        """Yield the shared counters, then the families of every registered collector."""
        for family in self._families():
            if self.shard is not None:
                label = {"shard": str(self.shard)}
                family.samples = [sample._replace(labels=sample.labels | label) for sample in family.samples]
            yield family

    def _families(self) -> Iterator[Metric]:
        yield gauge("build_info", "Server version; always 1.", {__version__: 1}, "version")
        requests = {(method, str(status)): count for (method, status), count in self.http_requests.items()}
        yield counter("http_requests", "Completed HTTP requests.", requests, "method", "status")
        cors_help = "Requests rejected with 403 because their Origin or Host is not allowed."
        yield counter("cors_rejections", cors_help, self.cors_rejections)
        http_help = "Time until the response starts, by route. Excludes live reads. Stream appends are sampled."
        yield histograms("http_request_seconds", http_help, self.http_request_seconds, "route")
        yield counter("grpc_calls", "Completed gRPC calls from clients.", self.grpc_calls, "method", "code")
        grpc_help = "Latency of unary gRPC calls. Operations on a Write call and appends on a Link call are sampled."
        yield histograms("grpc_call_seconds", grpc_help, self.grpc_call_seconds, "method")
        yield self.commit_seconds.family(
            "commit_seconds", "Time from proposing a write (on a gateway: forwarding it) to its outcome. Sampled."
        )
        yield self.delivery_seconds.family(
            "delivery_seconds",
            "Time from a commit (on a gateway: the arrival of its data) until all live readers were served. Sampled.",
        )
        yield counter(
            "background_task_errors",
            "Background work that was skipped: postponed by a transient error, or failed unexpectedly.",
            self.background_task_errors,
            "task",
            "outcome",
        )
        yield counter("wal_syncs", "Completed fsyncs of the write-ahead log.", self.wal_syncs)
        yield self.wal_sync_seconds.family("wal_sync_seconds", "Fsync latency of the write-ahead log.")
        yield counter("replica_steps", "Replica steps; each writes one batch.", self.replica_steps)
        yield counter("appends", "Acknowledged appends.", self.appends)
        yield counter("append_bytes", "Bytes of acknowledged appends.", self.append_bytes)
        yield counter("read_bytes", "Bytes of stream data sent to readers, before encoding.", self.read_bytes)
        yield gauge("live_readers", "Open live reads.", self.live_readers, "mode")
        yield self.event_loop_lag_seconds.family("event_loop_lag_seconds", "Timer delay of the event loop.")
        yield self.gc_pause_seconds.family("gc_pause_seconds", "Pauses caused by Python's garbage collector.")
        dropped_help = "Log lines that were lost because standard error was blocked or failed."
        yield counter("log_lines_dropped", dropped_help, dropped_stderr_lines())
        yield from self._limit_families()
        for collector in self._collectors:
            yield from collector()

    def _limit_families(self) -> Iterator[Metric]:
        # Every limit has a series from the start, so that ``rate`` includes its first rejections.
        rejections = {limit.label: self.limit_registry.rejections[limit] for limit in Limit}
        rejections_help = "Requests that a limit has rejected, and connections or data that it has dropped."
        yield counter("limit_rejections", rejections_help, rejections, "limit")
        usages = self.limit_registry.measure()
        used = {limit.label: usage.used for limit, usage in usages.items()}
        used_help = "Use of a limit. For a limit per principal, call or link, the use of the fullest one."
        yield gauge("limit_used", used_help, used, "limit")
        capacities = {limit.label: usage.capacity for limit, usage in usages.items()}
        yield gauge("limit_capacity", "Capacity of a limit; 0 if it is not configured.", capacities, "limit")


class GcPauseMonitor:
    """Recorder of the process's garbage collection pauses, active between ``start`` and ``stop``."""

    def __init__(self, monotonic_ns: Callable[[], int], histogram: Histogram) -> None:
        self._monotonic_ns = monotonic_ns
        self._histogram = histogram
        self._started_ns: int | None = None

    def start(self) -> None:
        """Start recording."""
        gc.callbacks.append(self._on_gc)

    def stop(self) -> None:
        """Stop recording. Safe to call if it never started."""
        with contextlib.suppress(ValueError):
            gc.callbacks.remove(self._on_gc)

    def _on_gc(self, phase: str, info: Mapping[str, int]) -> None:
        # Generation 0 is collected constantly and takes microseconds, so it does not count as a pause.
        if info["generation"] == 0:
            return
        if phase == "start":
            self._started_ns = self._monotonic_ns()
        elif self._started_ns is not None:
            self._histogram.observe((self._monotonic_ns() - self._started_ns) / 1e9)
            self._started_ns = None
