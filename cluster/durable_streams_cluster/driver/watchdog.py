"""The storage watchdog, which measures a node's health by its oldest unfinished operation.

The watchdog samples the unfinished operations on every tick, so it adds no work to an append. It counts ticks instead
of reading a clock: a busy event loop or a paused process delays the ticks too, and is not mistaken for a slow disk.
``raft.storage_health`` decides what the measurements mean for leadership.

See docs/design/failure-handling.md#slow-or-failing-disks.
"""

import logging
from collections import deque
from collections.abc import Hashable, Mapping
from enum import Enum
from statistics import median_low
from typing import NamedTuple

from durable_streams_cluster.raft import StorageDelay

log = logging.getLogger(__name__)

TICK_S = 0.05
"""The unit of the timeouts in ``raft.RaftConfig``."""
DEADLINE_S = 5.0
"""The age at which an operation is overdue. Clients then have ten seconds left to retry on another node."""
LONG_DEADLINE_S = 15.0
"""The deadline of a checkpoint, and of every operation of a sole voter, whose clients have no other node to use."""
RECENT_SYNCS = 9
"""The number of syncs whose median duration counts as typical."""


class Operation(Enum):
    """A kind of storage operation. The values appear in messages to the operator."""

    SYNC = "fsync"
    FLUSH = "memtable flush"
    CHECKPOINT = "checkpoint"
    DISK_CHECK = "disk space check"
    READ = "disk read"
    WRITE = "stalled write"
    APPLY = "apply of a committed entry"


class PendingOperation(NamedTuple):
    """An unfinished operation and its age."""

    operation: Operation
    age_s: float

    def __str__(self) -> str:
        return f"{self.operation.value} has not finished after {self.age_s:.0f} s"


class Watchdog:
    """Tracker of the oldest unfinished operation of each kind.

    An operation ages only while it is the oldest of its kind, so a long queue that makes progress is not overdue.

    Attributes:
        overdue: The oldest operation that has missed its deadline, or None if the storage is healthy.
    """

    def __init__(self) -> None:
        self.overdue: PendingOperation | None = None
        self._pending: Mapping[Operation, Hashable] = {}
        self._age_ticks: dict[Operation, int] = {}
        self._finished_syncs = 0
        self._sync_ticks = deque([0] * RECENT_SYNCS, maxlen=RECENT_SYNCS)

    @property
    def delay(self) -> StorageDelay:
        """The latest measurement, for the Raft core."""
        return StorageDelay(max(self._age_ticks.values(), default=0), median_low(self._sync_ticks))

    def sample(
        self, pending: Mapping[Operation, Hashable], *, finished_syncs: int, elapsed_ticks: int, is_sole_voter: bool
    ) -> None:
        """Age the operations that were already unfinished in the previous sample, and log a change of health.

        Args:
            pending: The identity of the oldest unfinished operation of each kind that has one.
            finished_syncs: The number of syncs that have finished since the node started.
            elapsed_ticks: The time since the previous sample.
            is_sole_voter: Whether this node is the only voter.
        """
        self._record_syncs(finished_syncs)
        age_ticks = dict.fromkeys(pending, 0)
        for operation, identity in self._pending.items():
            if pending.get(operation) == identity:
                age_ticks[operation] = self._age_ticks[operation] + elapsed_ticks
        self._pending = pending
        self._age_ticks = age_ticks
        previous = self.overdue
        self.overdue = self._find_overdue(is_sole_voter=is_sole_voter)
        if self.overdue is not None and previous is None:
            log.warning("storage operation is overdue; this node is not ready", extra=_log_fields(self.overdue))
        elif self.overdue is None and previous is not None:
            log.info("storage has recovered", extra=_log_fields(previous))

    def _record_syncs(self, finished_syncs: int) -> None:
        count = finished_syncs - self._finished_syncs
        self._finished_syncs = finished_syncs
        if count:
            self._sync_ticks.append(self._age_ticks.get(Operation.SYNC, 0))
            # The other syncs started and finished between two samples.
            self._sync_ticks.extend([0] * min(count - 1, RECENT_SYNCS))

    def _find_overdue(self, *, is_sole_voter: bool) -> PendingOperation | None:
        oldest = None
        for operation, ticks in self._age_ticks.items():
            age_s = ticks * TICK_S
            deadline_s = LONG_DEADLINE_S if is_sole_voter or operation is Operation.CHECKPOINT else DEADLINE_S
            if age_s >= deadline_s and (oldest is None or age_s > oldest.age_s):
                oldest = PendingOperation(operation, age_s)
        return oldest


def _log_fields(pending: PendingOperation) -> dict[str, object]:
    return {"fields": {"operation": pending.operation.value, "age_s": round(pending.age_s, 1)}}
