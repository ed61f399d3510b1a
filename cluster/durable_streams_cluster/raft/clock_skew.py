"""Clock skew detection, based on the wall times that members report in heartbeat replies.

A leader whose clock disagrees with the other voters does not expire anything by its wall time.
"""

from collections.abc import Collection

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft.quorum import is_majority

MAX_SKEW_MS = 5_000


class ClockSkewDetector:
    """One member's estimate of the other members' wall clocks."""

    def __init__(self, node: NodeId) -> None:
        self._node = node
        self.local_wall_ms = 0
        """This node's wall time at the latest step, in Unix milliseconds; 0 before the first update."""
        self._monotonic_ms = 0
        self._offsets_ms: dict[NodeId, int | None] = {}
        """Each peer's wall time minus this node's monotonic time; None if the peer reported no time."""

    def record_local(self, monotonic_ms: int, wall_ms: int) -> None:
        """Record this node's clock readings at the start of a step."""
        self._monotonic_ms = monotonic_ms
        self.local_wall_ms = wall_ms

    def record_peer(self, node: NodeId, wall_ms: int) -> None:
        """Record a peer's wall time. 0 means that the peer has not read its clock yet, and counts as agreement."""
        self._offsets_ms[node] = wall_ms - self._monotonic_ms if wall_ms else None

    def is_untrusted(self, voters: Collection[NodeId], monotonic_ms: int, wall_ms: int) -> bool:
        """Return whether some voter disagrees with ``wall_ms`` and no majority agrees with it.

        ``wall_ms`` is the reading that the caller is about to use. The reading at the time of the last reply would not
        do, because the local clock may have jumped forward since then.
        """
        skews_ms = {
            node: 0 if offset_ms is None else offset_ms + monotonic_ms - wall_ms
            for node, offset_ms in self._offsets_ms.items()
            if node in voters
        }
        agreeing = [self._node, *(node for node, ms in skews_ms.items() if abs(ms) <= MAX_SKEW_MS)]
        return any(abs(ms) > MAX_SKEW_MS for ms in skews_ms.values()) and not is_majority(agreeing, voters)
