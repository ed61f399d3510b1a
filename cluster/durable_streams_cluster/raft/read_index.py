"""The read index protocol: linearizable reads without a log entry (thesis 6.4).

The leader records its commit index as the read index and confirms its leadership with a round of heartbeats. The read
is served once that index is applied. Concurrent reads share a round.
"""

from collections import deque
from collections.abc import Collection
from typing import NamedTuple

from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.raft import quorum


class ReadContext(NamedTuple):
    """The caller's identifier of a read request, returned in ``Ready``. ``requester`` is None for a local read."""

    requester: NodeId | None
    number: int


class ReadQueue:
    """The leader's pending read index requests, grouped by heartbeat round."""

    def __init__(self) -> None:
        self.round = 0
        """The number of the latest round."""
        self._fresh: list[ReadContext] = []
        self._rounds: deque[tuple[int, Index, list[ReadContext]]] = deque()
        self._heard: dict[NodeId, int] = {}

    def add(self, token: ReadContext) -> None:
        """Queue a read for the next round."""
        self._fresh.append(token)

    def begin(self, commit: Index) -> bool:
        """Start a round for all queued reads at this commit index. Return False if no read is queued."""
        if not self._fresh:
            return False
        self.round += 1
        self._rounds.append((self.round, commit, self._fresh))
        self._fresh = []
        return True

    def heard(self, node: NodeId, number: int) -> None:
        """Record that ``node`` replied to the heartbeat of round ``number``, and thus knew of no higher term."""
        self._heard[node] = max(number, self._heard.get(node, 0))

    def answered(self, leader: NodeId, voters: Collection[NodeId]) -> list[tuple[ReadContext, Index]]:
        """Remove and return the reads that a majority, including the leader, has confirmed, with their read indexes."""
        found: list[tuple[ReadContext, Index]] = []
        while self._rounds:
            number, index, tokens = self._rounds[0]
            heard = [leader, *(node for node, newest in self._heard.items() if newest >= number)]
            if not quorum.is_majority(heard, voters):
                break
            self._rounds.popleft()
            found += [(token, index) for token in tokens]
        return found

    def drop(self) -> list[ReadContext]:
        """Reset the queue and return all unconfirmed reads."""
        dropped = [token for _, _, tokens in self._rounds for token in tokens] + self._fresh
        self._rounds.clear()
        self._fresh = []
        self._heard.clear()
        return dropped
