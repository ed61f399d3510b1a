"""Feature level negotiation, which makes rolling upgrades possible.

Every log entry carries the feature level that is needed to apply it. A build applies entries up to its own level and
stops at a higher one. The leader therefore raises the level it writes only after every member has reported support for
it for one hour. During that hour the upgrade can be rolled back. A new cluster has nothing to roll back to, and starts
at the highest level its members support.

The level never decreases. Once a level has been applied, the data directory is marked with it (``storage.data_dir``)
and older builds refuse to open it: they would silently diverge by rewriting state that they do not understand.

A node proposes a command only if it has applied an entry of the level that the command needs (``common.formats``).
Every later leader writes at least that level. This one check covers writes from clients, gateways and other shards.

To add a level, follow docs/contributing/recipes.md#change-a-format.
"""

from collections.abc import Iterable

import msgspec

from durable_streams_cluster.common.errors import NewerBuildRequired, UpgradeIncomplete
from durable_streams_cluster.common.formats import ADDED_AT_LEVEL, find_addition
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.streams.commands import Command

ROLLBACK_WINDOW_MS = 3_600_000
"""The rollback window: how long all members must support a higher level before the leader uses it."""


class FeatureLevelApplied(msgspec.Struct, frozen=True):
    """Event: this node applied an entry of this feature level for the first time."""

    level: int


class FeatureLevels:
    """Tracker of the feature levels that this node supports, has applied and writes."""

    def __init__(self, supported: int, applied: int = 0) -> None:
        self.supported = supported
        """The highest level that this build supports."""
        self.applied = applied
        """The highest level of any applied entry; 0 before the first entry."""
        self.active = supported
        """The level that this node writes as the leader."""
        self._peer_levels: dict[NodeId, int] = {}
        self._since_ms: int | None = None
        """The cluster time since which all members have supported a level above ``active``."""

    def check(self, level: int, subject: str) -> None:
        """Raise ``NewerBuildRequired`` if this build does not support ``level``, which ``subject`` needs."""
        if level > self.supported:
            advice = "run the newer build on this node"
            raise NewerBuildRequired(
                f"{subject} needs feature level {level}, but this build supports {self.supported}: {advice}"
            )

    def check_command(self, command: Command) -> None:
        """Raise ``UpgradeIncomplete`` if a command uses something that the shard's level does not allow yet."""
        if (name := find_addition(command, self.applied)) is not None:
            raise UpgradeIncomplete.for_level(f"the write ({name})", ADDED_AT_LEVEL[name], self.applied)

    def record_peer_level(self, node: NodeId, level: int) -> None:
        """Record the highest level that a current or future member supports."""
        self._peer_levels[node] = level

    def begin_term(self, last_entry_level: int | None) -> None:
        """Choose the level for a new leader. ``last_entry_level`` is None in a new cluster, whose log is empty."""
        if last_entry_level is None:
            last_entry_level = min([self.supported, *self._peer_levels.values()])
        # This exceeds ``supported`` on a node that was rolled back as the level rose. That node stops when it applies
        # the log. Until then, it must keep the level, because the next leader continues with that of the last entry.
        self.active = max(last_entry_level, self.applied)
        self._since_ms = None

    def maybe_raise(self, peers: Iterable[NodeId], now_ms: int) -> None:
        """Raise the active level if this node and all ``peers`` have supported a higher one for long enough.

        ``now_ms`` is the cluster time.
        """
        peer_levels = [self._peer_levels.get(node, 0) for node in peers]
        common_level = min([self.supported, *peer_levels])
        if common_level <= self.active:
            self._since_ms = None
            return
        if self._since_ms is None:
            self._since_ms = now_ms
        if now_ms - self._since_ms >= ROLLBACK_WINDOW_MS:
            self.active = common_level
            self._since_ms = None
