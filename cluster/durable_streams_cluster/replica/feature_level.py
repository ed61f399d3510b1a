"""With which feature level a leader writes the log: one that all members know, so that they can be upgraded in turn.

A build applies entries up to its own level and stops at a newer one (``applying``). So what a new build could write
waits until no member runs an older one, and then for an hour more: as long, there is a way back. A cluster that begins
has nowhere to go back to, and waits for nothing.

From then on there is none: an older build would change what it does not understand, and differ from the others without
a word. It does not open the data directory any more (``storage.data_dir``), and the level never falls.
"""

from collections.abc import Iterable

import msgspec

from durable_streams_cluster.common.errors import FromNewerBuild
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.streams.commands import Command, Create

SILENT = 5
"""The level of builds that do not say which they know."""
OWNERS = 6
"""From here on a stream can have an owner."""
BASES = 7
"""From here on a stream can be compacted. Level 8 is of the streams' own rules: ``commands.REACHES``."""
SETTLES_MS = 3_600_000


class LevelApplied(msgspec.Struct, frozen=True):
    """For the first time an entry of this level was applied."""

    level: int


class Levels:
    """Of one node in one group."""

    def __init__(self, own: int, applied: int = 0) -> None:
        self.own = own
        """The newest level that this build knows."""
        self.applied = applied
        """The newest of an entry that was applied; 0: not known."""
        self.used = own
        """What it writes as a leader."""
        self._told: dict[NodeId, int] = {}
        self._since_ms: int | None = None
        """Cluster time since which every member knows more than is used."""

    def check(self, level: int, what: str) -> None:
        """Raise FromNewerBuild: ``what`` is of a newer ``level`` than this build knows."""
        if level > self.own:
            advice = "run the newer build on this node"
            raise FromNewerBuild(f"{what} needs feature level {level}, this build knows {self.own}: {advice}")

    def heard(self, node: NodeId, level: int) -> None:
        """A member, or whoever becomes one, says what it knows."""
        self._told[node] = level

    def begin(self, newest: int | None) -> None:
        """This node begins to lead; ``newest`` is the level of the last entry in the log, None of one that begins."""
        if newest is None:
            newest = min([self.own, *self._told.values()])
        self.used, self._since_ms = min(self.own, max(newest, self.applied)), None

    def look(self, others: Iterable[NodeId], now_ms: int) -> None:
        """Some time has passed, as cluster time says; ``others`` belong to the group."""
        told = [self._told.get(node, 0) for node in others]
        known = min([self.own, *told])
        if known <= self.used:
            self._since_ms = None
            return
        if self._since_ms is None:
            self._since_ms = now_ms
        if now_ms - self._since_ms >= SETTLES_MS:
            self.used, self._since_ms = known, None

    def fit(self, command: Command) -> Command:
        """The command without what members do not know."""
        if self.used < OWNERS and type(command) is Create and command.owner is not None:
            return msgspec.structs.replace(command, owner=None)
        return command
