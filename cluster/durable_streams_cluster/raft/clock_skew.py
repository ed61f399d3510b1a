"""Wall clocks of members, as answers to heartbeats tell: a leader that is alone with its time ends nothing by date."""

from collections.abc import Collection

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft.quorum import is_majority

APART_MS = 5_000


class Clocks:
    """As one member sees them."""

    def __init__(self, node: NodeId) -> None:
        self._node = node
        self.own_ms = 0
        """This one's wall clock (Unix ms), as of the last turn; 0: nobody said."""
        self._steady_ms = 0
        self._began_ms: dict[NodeId, int | None] = {}
        """What the clocks of others showed when this node's steady one was at 0; None: they do not say."""

    def show(self, steady_ms: int, wall_ms: int) -> None:
        """What this node's clocks show, at the start of a turn."""
        self._steady_ms, self.own_ms = steady_ms, wall_ms

    def heard(self, node: NodeId, wall_ms: int) -> None:
        """Another member's clock shows this; 0: it has not read its clock yet, and is taken to agree."""
        self._began_ms[node] = wall_ms - self._steady_ms if wall_ms else None

    def is_doubted(self, voters: Collection[NodeId], steady_ms: int, wall_ms: int) -> bool:
        """Whether somebody has another time than ``wall_ms``, which this node is about to go by, and no majority has.

        Not than what it had when others were last heard: a clock that is set may be ahead since.
        """
        ahead = {
            node: 0 if began_ms is None else began_ms + steady_ms - wall_ms
            for node, began_ms in self._began_ms.items()
            if node in voters
        }
        same = [self._node, *(node for node, ms in ahead.items() if abs(ms) <= APART_MS)]
        return any(abs(ms) > APART_MS for ms in ahead.values()) and not is_majority(same, voters)
