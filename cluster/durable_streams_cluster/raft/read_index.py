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
    request_id: int


class ReadIndexQueue:
    """The leader's pending read index requests, grouped by heartbeat round."""

    def __init__(self) -> None:
        self.round = 0
        """The number of the latest round."""
        self._queued: list[ReadContext] = []
        self._rounds: deque[tuple[int, Index, list[ReadContext]]] = deque()
        self._acked_rounds: dict[NodeId, int] = {}

    @property
    def has_pending(self) -> bool:
        """Whether any read is queued or waits for its round to be confirmed."""
        return bool(self._queued or self._rounds)

    def add(self, context: ReadContext) -> None:
        """Queue a read for the next round."""
        self._queued.append(context)

    def start_round(self, commit: Index) -> bool:
        """Start a round for all queued reads at this commit index. Return False if no read is queued."""
        if not self._queued:
            return False
        self.round += 1
        self._rounds.append((self.round, commit, self._queued))
        self._queued = []
        return True

    def record_ack(self, node: NodeId, round_number: int) -> None:
        """Record that ``node`` replied to the heartbeat of round ``round_number``, and thus knew of no higher term."""
        self._acked_rounds[node] = max(round_number, self._acked_rounds.get(node, 0))

    def take_confirmed(self, leader: NodeId, voters: Collection[NodeId]) -> list[tuple[ReadContext, Index]]:
        """Remove and return the reads that a majority, including the leader, has confirmed, with their read indexes."""
        confirmed: list[tuple[ReadContext, Index]] = []
        while self._rounds:
            round_number, index, contexts = self._rounds[0]
            acked = [leader, *(node for node, acked_round in self._acked_rounds.items() if acked_round >= round_number)]
            if not quorum.is_majority(acked, voters):
                break
            self._rounds.popleft()
            confirmed += [(context, index) for context in contexts]
        return confirmed

    def drain(self) -> list[ReadContext]:
        """Reset the queue and return all unconfirmed reads."""
        dropped = [context for _, _, contexts in self._rounds for context in contexts] + self._queued
        self._rounds.clear()
        self._queued = []
        self._acked_rounds.clear()
        return dropped
