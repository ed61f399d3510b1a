"""Divergence detection: each replica hashes the results of applied commands and compares them with the leader's.

The log guarantees that all replicas apply the same commands. Identical results also require deterministic code, which
depends on no clock, configuration or set order. A bug there, or a bit flip in memory, would make nodes serve different
data permanently. Each replica therefore hashes the outcomes and writes of every window of log entries.

Hashes are also compared between versions. Every build that can apply an entry must reach the same results, in the same
encoding, so any change to them needs a new feature level.

A majority decides which replica is corrupt. A replica that receives a different hash broadcasts its own, and a replica
that finds a majority of the voters agreeing on a different hash stops. This applies to the leader too. If the leader
were presumed correct, one bit flip in its memory would stop all followers and replace their data with its own.
"""

from collections import deque
from collections.abc import Collection, Sequence
from zlib import crc32

import msgspec

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.formats import EncodedStruct, encode_msgpack
from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.raft.quorum import is_majority
from durable_streams_cluster.streams.outcomes import Outcome, RetryableRejection
from durable_streams_cluster.streams.writes import Write

WINDOW_ENTRIES = 64
"""Number of entries per hash."""
MAX_RETAINED_HASHES = 64
"""Number of recent hashes retained for comparison. A follower rarely lags by more windows than this."""


class WindowHash(EncodedStruct, frozen=True, array_like=True):
    """The hash of one window of log entries."""

    last_index: Index
    """Index of the window's last entry."""
    crc: int
    """CRC-32 of the outcomes and writes."""


class HashMismatch(msgspec.Struct, frozen=True):
    """Event: another member's state hash differs from this node's. Reported once per member."""

    last_index: Index
    node: NodeId


class StateHasher:
    """Calculator and comparer of window hashes. A window that started in an earlier run is skipped."""

    def __init__(self) -> None:
        self.is_disabled = False
        """Whether hashing is off because there is no other member to compare with."""
        self.mismatches: list[HashMismatch] = []
        """New mismatches. The consumer clears this list."""
        self._crc: int | None = None
        self._local: deque[WindowHash] = deque(maxlen=MAX_RETAINED_HASHES)
        self._remote: deque[tuple[NodeId, WindowHash]] = deque(maxlen=4 * MAX_RETAINED_HASHES)
        self._broadcast_indexes: deque[Index] = deque(maxlen=MAX_RETAINED_HASHES)
        self._mismatched_nodes: set[NodeId] = set()
        self._pending: list[WindowHash] = []
        """Local hashes that are due for comparison."""

    def update(self, outcomes: Sequence[Outcome | RetryableRejection], writes: Sequence[Write]) -> None:
        """Add the results of the entry being applied to the current window's hash."""
        if self._crc is not None:
            self._crc = crc32(encode_msgpack((outcomes, writes)), self._crc)

    def finish_entry(self, index: Index) -> None:
        """Mark an entry as applied, and finish the window if this was its last entry."""
        if index % WINDOW_ENTRIES:
            return
        crc = self._crc
        self._crc = None if self.is_disabled else 0
        if crc is not None:
            self._local.append(WindowHash(index, crc))
            self._pending.append(self._local[-1])

    def on_peer_hash(self, sender: NodeId, remote: WindowHash) -> None:
        """Record another member's hash."""
        self._remote.append((sender, remote))
        self._pending += [local for local in self._local if local.last_index == remote.last_index]

    @property
    def has_pending(self) -> bool:
        """Whether a comparison is due, which happens in about one of every ``WINDOW_ENTRIES`` steps."""
        return bool(self._pending)

    def compare(self, voters: Collection[NodeId], *, is_leader: bool) -> list[WindowHash]:
        """Compare the pending local hashes with those of the other members.

        Returns:
            The hashes to broadcast: every hash on the leader, and mismatched hashes on any member.

        Raises:
            CorruptData: A majority of ``voters`` agrees on a different hash.
        """
        to_broadcast: list[WindowHash] = []
        pending = self._pending
        self._pending = []
        for local in pending:
            mismatched = {
                node: remote.crc
                for node, remote in self._remote
                if remote.last_index == local.last_index and remote.crc != local.crc
            }
            for crc in dict.fromkeys(mismatched.values()):
                agreeing = [node for node in mismatched if mismatched[node] == crc]
                if is_majority(agreeing, voters):
                    raise CorruptData(
                        f"state hash mismatch: the hash of {_format_window(local.last_index)} differs from that of "
                        f"the majority ({', '.join(sorted(agreeing))}): this node has diverged. "
                        "Keep a copy of its data directory for a bug report"
                    )
            self.mismatches += [
                HashMismatch(local.last_index, node) for node in mismatched if node not in self._mismatched_nodes
            ]
            self._mismatched_nodes.update(mismatched)
            if (is_leader or mismatched) and local.last_index not in self._broadcast_indexes:
                self._broadcast_indexes.append(local.last_index)
                to_broadcast.append(local)
        return to_broadcast


def _format_window(last_index: Index) -> str:
    return f"log entries {last_index - WINDOW_ENTRIES + 1} to {last_index}"
