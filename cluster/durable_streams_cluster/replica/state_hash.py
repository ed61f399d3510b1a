"""Whether replicas stay equal: each hashes what commands did, and the leader's hashes are compared with one's own.

The log makes sure that all apply the same commands. That the same commands do the same everywhere is up to code that
reads no clock, no configuration and no set's order; a slip there, or a bit that flips in memory, would show different
streams at different nodes for ever. So what was answered and written is hashed, for each window of log entries.

Who is wrong, a majority says: whoever hears of another hash than its own tells all what it has itself, and one that
finds a majority of the voters agreed on another one is damaged. It may be the leader. Were it taken for right, one bit
in its memory would end all others, and what they hold be replaced by what it shows.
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
"""Entries hashed together."""
ENCODING = 6
"""Of what is hashed: one more with each change of what commands write. 2: appends that came together are one write; 3:
streams have owners; 4: streams have a base; 5: it is known how far forks reach; 6: a majority says who is wrong."""
KEPT = 64
"""Hashes that are kept here to be compared: a leader and a follower are seldom that far apart."""

Did = tuple[Sequence[Outcome], Iterable[Write]]
"""What was answered to commands that were applied together, and what they wrote."""

_encode = msgspec.msgpack.Encoder().encode


class Hashed(msgspec.Struct, frozen=True, array_like=True):
    """What the commands of one window did."""

    upto: Index
    """The window's last entry."""
    crc: int
    """CRC-32 over the outcomes and writes, encoded as by the build that hashed."""


class Differs(msgspec.Struct, frozen=True):
    """Another member's state is not this one's; told once of each."""

    upto: Index
    node: NodeId

    def __str__(self) -> str:
        return f"{_window(self.upto)} did something else here than at {self.node}: one of both shows wrong streams"


class Hashes:
    """Of the entries that are applied since the start; a window that was begun by an earlier life does not count."""

    def __init__(self) -> None:
        self.alone = False
        """There is nobody to compare with, and nothing is hashed."""
        self.differs: list[Differs] = []
        """News; whoever reads it empties it."""
        self._crc: int | None = None
        self._mine: deque[Hashed] = deque(maxlen=KEPT)
        self._theirs: deque[tuple[NodeId, Hashed]] = deque(maxlen=4 * KEPT)
        self._told: deque[Index] = deque(maxlen=KEPT)
        self._differing: set[NodeId] = set()
        self._fresh: list[Hashed] = []
        """Of this node's: those that are to be compared."""

    def applied(self, did: list[Did]) -> None:
        """The commands of the entry that is being applied did this."""
        if self._crc is not None:
            self._crc = crc32(_encode(did), self._crc)

    def end_of(self, index: Index) -> None:
        """The entry is applied, and with it perhaps a window."""
        if index % WINDOW:
            return
        crc, self._crc = self._crc, None if self.alone else 0
        if crc is not None:
            self._mine.append(Hashed(index, crc))
            self._fresh.append(self._mine[-1])

    def heard(self, sender: NodeId, theirs: Hashed) -> None:
        """Another member has this one."""
        self._theirs.append((sender, theirs))
        self._fresh += [mine for mine in self._mine if mine.upto == theirs.upto]

    @property
    def has_news(self) -> bool:
        """Whether there is something to compare: in one of ``WINDOW`` turns, about."""
        return bool(self._fresh)

    def compare(self, voters: Collection[NodeId], *, leads: bool) -> list[Hashed]:
        """See to what is new.

        Returns:
            What all other members are to be told: all windows by who leads, and those of which anybody has another one.

        Raises:
            CorruptData: a majority of ``voters`` agrees on another hash than this node's.
        """
        tell: list[Hashed] = []
        fresh, self._fresh = self._fresh, []
        for mine in fresh:
            others = {node: each.crc for node, each in self._theirs if each.upto == mine.upto and each.crc != mine.crc}
            for crc in dict.fromkeys(others.values()):
                agreed = [node for node in others if others[node] == crc]
                if is_majority(agreed, voters):
                    raise CorruptData(
                        f"{_window(mine.upto)} did something else here than at {', '.join(sorted(agreed))}: this node "
                        "shows other streams than the majority. Keep a copy of its data directory for a report"
                    )
            self.differs += [Differs(mine.upto, node) for node in others if node not in self._differing]
            self._differing.update(others)
            if (leads or others) and mine.upto not in self._told:
                self._told.append(mine.upto)
                tell.append(mine)
        return tell


def _window(upto: Index) -> str:
    return f"the log entries {upto - WINDOW + 1} to {upto}"
