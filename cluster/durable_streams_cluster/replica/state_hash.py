"""Divergence detection: each replica hashes the results of applied commands and compares them with the leader's.

The log guarantees that all replicas apply the same commands. Identical results also require deterministic code, which
depends on no clock, configuration or set order. A bug there, or a bit flip in memory, would make nodes serve different
data permanently. Each replica therefore hashes the outcomes and writes of every window of log entries.

A majority decides which replica is corrupt. A replica that receives a different hash broadcasts its own, and a replica
that finds a majority of the voters agreeing on a different hash stops. This applies to the leader too. If the leader
were presumed correct, one bit flip in its memory would stop all followers and replace their data with its own.
"""

from collections import deque
from collections.abc import Collection, Iterable, Sequence
from zlib import crc32

import msgspec

from durable_streams_cluster.common.errors import CorruptData
from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.raft.quorum import is_majority
from durable_streams_cluster.streams.outcomes import Outcome
from durable_streams_cluster.streams.view import Write

WINDOW = 64
"""Number of entries per hash."""
ENCODING = 6
"""Version of the hashed data. Increment it whenever the writes of a command change.

2: consecutive appends are one write. 3: streams have owners. 4: streams have a compacted prefix. 5: the extent of forks
is tracked. 6: a majority decides which replica is corrupt.
"""
KEPT = 64
"""Number of recent hashes retained for comparison. A follower rarely lags by more windows than this."""

Did = tuple[Sequence[Outcome], Iterable[Write]]
"""The outcomes and writes of commands that were applied together."""

_encode = msgspec.msgpack.Encoder().encode


class Hashed(msgspec.Struct, frozen=True, array_like=True):
    """The hash of one window of log entries."""

    upto: Index
    """Index of the window's last entry."""
    crc: int
    """CRC-32 of the outcomes and writes, in the encoding of the build that computed it."""


class Differs(msgspec.Struct, frozen=True):
    """Event: another member's state hash differs from this node's. Reported once per member."""

    upto: Index
    node: NodeId


class Hashes:
    """Calculator and comparer of window hashes. A window that started in an earlier run is skipped."""

    def __init__(self) -> None:
        self.alone = False
        """Whether hashing is off because there is no other member to compare with."""
        self.differs: list[Differs] = []
        """New mismatches. The consumer clears this list."""
        self._crc: int | None = None
        self._mine: deque[Hashed] = deque(maxlen=KEPT)
        self._theirs: deque[tuple[NodeId, Hashed]] = deque(maxlen=4 * KEPT)
        self._told: deque[Index] = deque(maxlen=KEPT)
        self._differing: set[NodeId] = set()
        self._fresh: list[Hashed] = []
        """Local hashes that are due for comparison."""

    def applied(self, did: list[Did]) -> None:
        """Add the results of the entry being applied to the current window's hash."""
        if self._crc is not None:
            self._crc = crc32(_encode(did), self._crc)

    def end_of(self, index: Index) -> None:
        """Mark an entry as applied, and finish the window if this was its last entry."""
        if index % WINDOW:
            return
        crc, self._crc = self._crc, None if self.alone else 0
        if crc is not None:
            self._mine.append(Hashed(index, crc))
            self._fresh.append(self._mine[-1])

    def heard(self, sender: NodeId, theirs: Hashed) -> None:
        """Record another member's hash."""
        self._theirs.append((sender, theirs))
        self._fresh += [mine for mine in self._mine if mine.upto == theirs.upto]

    @property
    def has_news(self) -> bool:
        """Whether a comparison is due, which happens in about one of every ``WINDOW`` steps."""
        return bool(self._fresh)

    def compare(self, voters: Collection[NodeId], *, leads: bool) -> list[Hashed]:
        """Compare the pending local hashes with those of the other members.

        Returns:
            The hashes to broadcast: every hash on the leader, and mismatched hashes on any member.

        Raises:
            CorruptData: A majority of ``voters`` agrees on a different hash.
        """
        tell: list[Hashed] = []
        fresh, self._fresh = self._fresh, []
        for mine in fresh:
            others = {node: each.crc for node, each in self._theirs if each.upto == mine.upto and each.crc != mine.crc}
            for crc in dict.fromkeys(others.values()):
                agreed = [node for node in others if others[node] == crc]
                if is_majority(agreed, voters):
                    raise CorruptData(
                        f"state hash mismatch: the hash of {_window(mine.upto)} differs from that of the majority "
                        f"({', '.join(sorted(agreed))}): this node has diverged. "
                        "Keep a copy of its data directory for a bug report"
                    )
            self.differs += [Differs(mine.upto, node) for node in others if node not in self._differing]
            self._differing.update(others)
            if (leads or others) and mine.upto not in self._told:
                self._told.append(mine.upto)
                tell.append(mine)
        return tell


def _window(upto: Index) -> str:
    return f"log entries {upto - WINDOW + 1} to {upto}"
