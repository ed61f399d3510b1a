"""The rules that spread the shards' leaders over machines. This module performs no I/O."""

from collections import Counter
from collections.abc import Collection, Mapping
from typing import NamedTuple

from durable_streams_cluster.common.formats import EncodedStruct

STABLE_MS = 60_000
"""Time for which a leader must have seen a voter in sync before that voter may take over."""
NEW_SHARD_STABLE_MS = 2_000
"""Replaces ``STABLE_MS`` in a new shard. New shards tend to elect the node that started first."""
NEW_SHARD_MS = 120_000
"""Cluster time until which a shard is new."""
TRANSFER_COOLDOWN_MS = 15 * 60_000
"""Time for which the balancer leaves the result of any leadership transfer alone, unless a voter recovers."""


class LeaderReport(EncodedStruct, frozen=True):
    """The machine of a shard's leader, and the voters that may take over now, with their machines."""

    machine: str
    transferees: dict[str, str]


class Move(NamedTuple):
    """A leadership transfer."""

    shard: int
    transferee: str


def choose_move(reports: Mapping[int, LeaderReport]) -> Move | None:
    """Return the transfer that evens out the number of leaders per machine most, or None if none does.

    The target must have at least two leaders fewer than the source. Every move therefore lowers the sum of the squared
    counts, so moves cannot form a cycle. Ties go to the highest shard, because shard 0's leader makes the decisions.
    """
    leaders = Counter(report.machine for report in reports.values())
    candidates = (
        (leaders[report.machine] - leaders[machine], Move(shard, node))
        for shard, report in reports.items()
        for node, machine in report.transferees.items()
    )
    difference, move = max(candidates, default=(0, None))
    return move if difference >= 2 else None


class TransfereeTracker:
    """A leader's record of its voters' health during one term. All times are cluster times.

    After a leadership transfer, the balancer leaves the shard alone for ``TRANSFER_COOLDOWN_MS``, because the leader
    cannot tell whether an operator, a drain, a full disk or the balancer caused it. That pause ends early if a voter
    restarts or frees disk space, because the reason for the transfer is then probably gone.
    """

    def __init__(self, now_ms: int, *, was_transferred: bool) -> None:
        self._in_sync_since_ms: dict[str, int] = {}
        self._impaired: set[str] = set()
        self._cooldown_until_ms = now_ms + TRANSFER_COOLDOWN_MS if was_transferred else 0

    def observe(self, now_ms: int, *, in_sync: Collection[str], impaired: Collection[str]) -> None:
        """Record which voters are healthy and caught up, and which are unreachable or low on disk space."""
        self._in_sync_since_ms = {node: self._in_sync_since_ms.get(node, now_ms) for node in in_sync}
        if self._impaired.intersection(in_sync):
            self._cooldown_until_ms = 0
        self._impaired = self._impaired.union(impaired).difference(in_sync)

    def record_failed_transfer(self, now_ms: int) -> None:
        """Delay the next attempt, because each one pauses the shard's writes."""
        self._cooldown_until_ms = now_ms + TRANSFER_COOLDOWN_MS

    def transferees(self, now_ms: int) -> list[str]:
        """Return the voters that may take over."""
        if now_ms < self._cooldown_until_ms:
            return []
        stable_ms = NEW_SHARD_STABLE_MS if now_ms < NEW_SHARD_MS else STABLE_MS
        return [node for node, since_ms in self._in_sync_since_ms.items() if now_ms - since_ms >= stable_ms]
