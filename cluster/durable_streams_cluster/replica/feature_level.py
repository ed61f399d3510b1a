"""Feature level negotiation, which makes rolling upgrades possible.

Every log entry carries the feature level that is needed to apply it. A build applies entries up to its own level and
stops at a higher one. The leader therefore raises the level it writes only after every member has reported support for
it for one hour. During that hour the upgrade can be rolled back. A new cluster has nothing to roll back to, and starts
at the highest level its members support.

The level never decreases. Once a level has been applied, the data directory is marked with it (``storage.data_dir``)
and older builds refuse to open it: they would silently diverge by rewriting state that they do not understand.

To add a level, increment ``raft.FEATURE_LEVEL``, propose the new commands only if ``Levels.used`` has reached it, and
add a fixture to ``tests/compat``. A change to how an existing command is applied must depend on the entry's level.
"""

from collections.abc import Iterable

import msgspec

from durable_streams_cluster.common.errors import FromNewerBuild
from durable_streams_cluster.common.ids import NodeId

MIN_FEATURE_LEVEL = 1
"""The level that every build supports."""
ROLLBACK_WINDOW_MS = 3_600_000
"""The rollback window: how long all members must support a higher level before the leader uses it."""


class LevelApplied(msgspec.Struct, frozen=True):
    """Event: this node applied an entry of this feature level for the first time."""

    level: int


class Levels:
    """Tracker of the feature levels that this node supports, has applied and writes."""

    def __init__(self, own: int, applied: int = 0) -> None:
        self.own = own
        """The highest level that this build supports."""
        self.applied = applied
        """The highest level of any applied entry; 0 before the first entry."""
        self.used = own
        """The level that this node writes as the leader."""
        self._told: dict[NodeId, int] = {}
        self._since_ms: int | None = None
        """The cluster time since which all members have supported a level above ``active``."""

    def check(self, level: int, what: str) -> None:
        """Raise ``FromNewerBuild`` if this build does not support ``level``, which ``subject`` needs."""
        if level > self.own:
            advice = "run the newer build on this node"
            raise FromNewerBuild(f"{what} needs feature level {level}, but this build supports {self.own}: {advice}")

    def heard(self, node: NodeId, level: int) -> None:
        """Record the highest level that a current or future member supports."""
        self._told[node] = level

    def begin(self, newest: int | None) -> None:
        """Choose the level for a new leader. ``last_entry_level`` is None in a new cluster, whose log is empty."""
        if newest is None:
            newest = min([self.own, *self._told.values()])
        self.used, self._since_ms = min(self.own, max(newest, self.applied)), None

    def look(self, others: Iterable[NodeId], now_ms: int) -> None:
        """Raise the active level if this node and all ``peers`` have supported a higher one for long enough.

        ``now_ms`` is the cluster time.
        """
        told = [self._told.get(node, 0) for node in others]
        known = min([self.own, *told])
        if known <= self.used:
            self._since_ms = None
            return
        if self._since_ms is None:
            self._since_ms = now_ms
        if now_ms - self._since_ms >= ROLLBACK_WINDOW_MS:
            self.used, self._since_ms = known, None
