"""The progress and statistics of a connector."""

from dataclasses import dataclass
from typing import Literal

Phase = Literal["connecting", "standby", "snapshot", "streaming", "stopped"]


@dataclass(slots=True)
class SyncStatus:
    """The live state of a connector, for progress bars and metrics. Counters start at 0 in each process."""

    phase: Phase = "connecting"
    """The current activity. It returns to ``connecting`` after a failure."""
    snapshot_table: str = ""
    """The table that the snapshot is reading."""
    snapshot_rows: int = 0
    """The number of rows that the current or last snapshot has read."""
    snapshot_estimated_rows: int = 0
    """The planner's estimate of the rows in that snapshot."""
    snapshots: int = 0
    """The number of completed snapshots."""
    changes: int = 0
    """The number of replicated change events that the cluster has acknowledged, excluding snapshots."""
    transactions: int = 0
    """The number of replicated transactions that the cluster has acknowledged."""
    acknowledged_lsn: int = 0
    """The WAL position before which all changes are in the stream."""
    server_lsn: int = 0
    """The end of the server's WAL, polled about once per second."""
    lag_s: float = 0.0
    """The age in seconds of the oldest received transaction that is not acknowledged, or 0 if there is none."""
    reconnects: int = 0
    """The number of failures after which the connector has started over."""
    last_error: str = ""
    """The most recent of these failures. It never contains the password."""

    @property
    def lag_bytes(self) -> int:
        """The amount of WAL after ``acknowledged_lsn``, or 0 until that is known."""
        return max(0, self.server_lsn - self.acknowledged_lsn) if self.acknowledged_lsn else 0
