"""The means of the servers' latency histograms during a trial."""

import contextlib
import urllib.request
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from benchmarks.loadgen.wrk import LoadError
from benchmarks.suite.cases import Measurement


@dataclass(frozen=True, slots=True)
class Histogram:
    """A histogram of seconds, without labels, that one process exports."""

    ops_url: str
    name: str

    def read(self) -> tuple[float, float]:
        """Return the sum and the count."""
        with urllib.request.urlopen(f"{self.ops_url}/metrics", timeout=30) as response:
            lines = response.read().decode().splitlines()
        samples = dict(line.rsplit(" ", 1) for line in lines if line.startswith(self.name))
        return float(samples[f"{self.name}_sum"]), float(samples[f"{self.name}_count"])


@contextlib.contextmanager
def measure_means_ms(histograms: Mapping[str, Histogram]) -> Iterator[Measurement]:
    """Yield a dictionary that, after the block, holds the mean of each histogram's new samples in milliseconds."""
    before = {key: histogram.read() for key, histogram in histograms.items()}
    means_ms: Measurement = {}
    yield means_ms
    for key, histogram in histograms.items():
        old_sum_s, old_count = before[key]
        sum_s, count = histogram.read()
        if count == old_count:
            raise LoadError(f"{histogram.name} at {histogram.ops_url} got no sample during the trial")
        means_ms[key] = round(1e3 * (sum_s - old_sum_s) / (count - old_count), 2)
