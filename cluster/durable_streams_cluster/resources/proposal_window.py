"""The limit on the bytes that a node has proposed and not yet committed.

A proposed write cannot be taken back, so the excess waits in a backlog, where it can be reordered or rejected.

The window holds the bytes that commit within a target time, at the rate of the last timed write or at least 2 MiB/s.
The target is one second plus ten times the latency of a small fsync. A full window therefore grows after every commit
that is faster than the target.

The target must exceed the part of the commit time that a smaller window does not shorten, or the window would decay to
its minimum. That part can be eight fsyncs, while the ballast grows or the WAL is switched.
"""

from collections.abc import Callable, Hashable
from typing import NamedTuple

from durable_streams_cluster.common.limits import MIB

MIN_BYTES_PER_S = 2 * MIB
BASE_TARGET_MS = 1_000
TARGET_FSYNCS = 10
MIN_WINDOW_BYTES = MIN_BYTES_PER_S * BASE_TARGET_MS // 1000
MIN_SAMPLE_BYTES = MIN_WINDOW_BYTES // 2
"""With fewer bytes in flight, a write is not timed, because its commit time says little about the capacity."""


class _Sample(NamedTuple):
    flight_bytes: int
    proposed_ms: int


class ProposalWindow:
    """The size of the proposal window, and the measurements that adjust it.

    Attributes:
        samples: The proposed writes whose commit time is being measured.
    """

    def __init__(self, fsync_latency_ms: Callable[[], int]) -> None:
        self._fsync_latency_ms = fsync_latency_ms
        self._bytes_per_s = MIN_BYTES_PER_S
        self.samples: dict[Hashable, _Sample] = {}

    @property
    def size_bytes(self) -> int:
        """The number of proposed bytes at which further writes must wait."""
        return self._bytes_per_s * self._target_ms // 1000

    @property
    def _target_ms(self) -> int:
        return BASE_TARGET_MS + TARGET_FSYNCS * self._fsync_latency_ms()

    def start_sample(self, write: Hashable, flight_bytes: int, now_ms: int) -> None:
        """Start to time a write. ``flight_bytes`` is the size of all proposed, unresolved writes, including it."""
        self.samples[write] = _Sample(flight_bytes, now_ms)

    def finish_sample(self, write: Hashable, now_ms: int, *, is_committed: bool) -> None:
        """Resize the window after a write in ``samples`` has committed or failed."""
        sample = self.samples.pop(write)
        elapsed_ms = max(1, now_ms - sample.proposed_ms)
        if not is_committed and elapsed_ms < self._target_ms:
            return  # A prompt rejection is no evidence of capacity.
        self._bytes_per_s = max(MIN_BYTES_PER_S, 1000 * sample.flight_bytes // elapsed_ms)
