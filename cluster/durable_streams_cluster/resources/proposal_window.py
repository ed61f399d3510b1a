"""The limit on the bytes that a node has proposed and not yet committed.

A proposed write cannot be taken back, so the excess waits in a backlog, where it can be reordered or rejected.

The window is the larger of two amounts, and at least 2 MiB:

- The bytes that commit in two seconds, at the rate of the last timed write. A full window therefore grows after every
  commit that takes less than two seconds.
- A bandwidth-delay product: 100 MB/s times the latency of a small fsync. A commit can wait for eight fsyncs, which a
  smaller window does not shorten. This amount does not depend on the window, so a slow disk cannot make it decay.
"""

from collections.abc import Callable, Hashable
from typing import NamedTuple

from durable_streams_cluster.common.limits import MIB

MIN_WINDOW_BYTES = 2 * MIB
TARGET_COMMIT_MS = 2_000
BYTES_PER_FSYNC_MS = 100_000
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
        self._committable_bytes = 0
        self.samples: dict[Hashable, _Sample] = {}

    @property
    def size_bytes(self) -> int:
        """The number of proposed bytes at which further writes must wait."""
        bandwidth_delay_bytes = BYTES_PER_FSYNC_MS * self._fsync_latency_ms()
        return max(MIN_WINDOW_BYTES, self._committable_bytes, bandwidth_delay_bytes)

    def start_sample(self, write: Hashable, flight_bytes: int, now_ms: int) -> None:
        """Start to time a write. ``flight_bytes`` is the size of all proposed, unresolved writes, including it."""
        self.samples[write] = _Sample(flight_bytes, now_ms)

    def finish_sample(self, write: Hashable, now_ms: int, *, is_committed: bool) -> None:
        """Resize the window after a write in ``samples`` has committed or failed."""
        sample = self.samples.pop(write)
        elapsed_ms = max(1, now_ms - sample.proposed_ms)
        if not is_committed and elapsed_ms < TARGET_COMMIT_MS:
            return  # A prompt rejection is no evidence of capacity.
        self._committable_bytes = sample.flight_bytes * TARGET_COMMIT_MS // elapsed_ms
