"""The progress and statistics of a connector."""

import logging
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Literal

Phase = Literal["connecting", "standby", "snapshot", "streaming", "stopped"]

MAX_READY_LAG_S = 30.0
"""The lag above which a connector is not ready."""

log = logging.getLogger(__name__)


def get_unix_time_s() -> float:
    """Return the current Unix time."""
    return datetime.now(UTC).timestamp()


@dataclass(slots=True)
class SyncStatus:
    """The live state of a connector, for progress bars and metrics. Counters start at 0 in each process."""

    phase: Phase = "connecting"
    """The current activity. It returns to ``connecting`` after a failure. Replication continues in a snapshot."""
    snapshot_table: str = ""
    """The event type of the table that the snapshot is reading."""
    snapshot_rows: int = 0
    """The number of rows that the current or last snapshot has read."""
    snapshot_estimated_rows: int = 0
    """The number of rows in the statistics of that table."""
    snapshots: int = 0
    """The number of completed snapshots. Each covers one table."""
    changes: int = 0
    """The number of replicated row changes that the cluster has acknowledged, excluding snapshots."""
    transactions: int = 0
    """The number of replicated transactions that the cluster has acknowledged."""
    acknowledged_lsn: int = 0
    """The WAL position before which all changes are in the streams."""
    server_lsn: int = 0
    """The end of the server's WAL, polled about once per second."""
    behind_since_s: float | None = None
    """The Unix time since which the streams may lack a committed transaction, or None if they are up to date."""
    skipped_rows: int = 0
    """The number of times that a row was left out because it is too large, not valid text, or has an invalid route."""
    problems: dict[str, str] = field(default_factory=dict)
    """The tables and streams that are not being synced, each with the reason and, if one is known, the fix."""
    reconnects: int = 0
    """The number of failures after which the connector has started over."""
    last_error: str = ""
    """The most recent of these failures. It never contains the password."""

    @property
    def lag_bytes(self) -> int:
        """The amount of WAL after ``acknowledged_lsn``, or 0 until that is known."""
        return max(0, self.server_lsn - self.acknowledged_lsn) if self.acknowledged_lsn else 0

    @property
    def lag_s(self) -> float:
        """The age in seconds of the oldest transaction that the streams may lack. It grows while reconnecting."""
        return 0.0 if self.behind_since_s is None else max(0.0, get_unix_time_s() - self.behind_since_s)

    @property
    def is_ready(self) -> bool:
        """Whether the connector is a standby, or is syncing every table and stream with a lag of at most 30 seconds."""
        is_running = self.phase in ("standby", "snapshot", "streaming")
        return is_running and not self.problems and self.lag_s <= MAX_READY_LAG_S

    def report(self, subject: str, problem: str | None) -> None:
        """Record and log the problem of a table or a stream. None records that it is resolved."""
        if problem is None:
            if self.problems.pop(subject, None) is not None:
                log.info("sync problem resolved", extra={"fields": {"subject": subject}})
        elif self.problems.get(subject) != problem:
            self.problems[subject] = problem
            log.warning("sync problem", extra={"fields": {"subject": subject, "problem": problem}})

    def report_skipped_row(self, event_type: str, key: str, reason: str) -> None:
        """Count and log a row that is left out of the streams."""
        self.skipped_rows += 1
        log.warning("skipping a row", extra={"fields": {"type": event_type, "key": key[:200], "reason": reason}})
