"""The limit on the bytes that a node has proposed and not yet committed.

A proposed write cannot be taken back, so the excess waits in a backlog, where it can be reordered or rejected.

A write's *flight size* is the number of proposed, unresolved bytes just after its proposal. When the write commits, the
window becomes its flight size, multiplied by two seconds and divided by its commit time. A full window therefore grows
after every commit that takes less than two seconds, and shrinks only after a slower one.

The target must stay well above the commit time of a slow disk or a long round trip, which a smaller window does not
shorten. With fsyncs of 400 ms, a commit takes 0.8 seconds, because it first waits for the sync in progress.
"""

from collections.abc import Hashable
from typing import NamedTuple

from durable_streams_cluster.common.limits import MIB

MIN_WINDOW_BYTES = 2 * MIB
TARGET_COMMIT_MS = 2_000
MIN_SAMPLE_BYTES = MIN_WINDOW_BYTES // 2
"""Writes with a smaller flight size are not timed, because their commit time says little about the capacity."""


class _Sample(NamedTuple):
    flight_bytes: int
    proposed_ms: int


class ProposalWindow:
    """The size of the proposal window, and the measurements that adjust it.

    Attributes:
        size_bytes: The number of proposed bytes at which further writes must wait.
        samples: The proposed writes whose commit time is being measured.
    """

    def __init__(self) -> None:
        self.size_bytes = MIN_WINDOW_BYTES
        self.samples: dict[Hashable, _Sample] = {}

    def start_sample(self, write: Hashable, flight_bytes: int, now_ms: int) -> None:
        """Start to measure the commit time of a write."""
        self.samples[write] = _Sample(flight_bytes, now_ms)

    def finish_sample(self, write: Hashable, now_ms: int, *, is_committed: bool) -> None:
        """Resize the window after a write in ``samples`` has committed or failed."""
        sample = self.samples.pop(write)
        elapsed_ms = max(1, now_ms - sample.proposed_ms)
        if not is_committed and elapsed_ms < TARGET_COMMIT_MS:
            return  # A prompt rejection is no evidence of capacity.
        self.size_bytes = max(MIN_WINDOW_BYTES, sample.flight_bytes * TARGET_COMMIT_MS // elapsed_ms)
