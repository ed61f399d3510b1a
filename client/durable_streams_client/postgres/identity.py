"""The handling of tables and partitions that lack ``REPLICA IDENTITY FULL``, without I/O.

PostgreSQL then sends only a part of an old row, so the connector may not know which stream the row must leave. A
snapshot repairs that. Such changes can arrive constantly, so they never restart a snapshot, but request the next one.
"""

from collections.abc import Iterable
from typing import NamedTuple

from durable_streams_client.postgres.catalog import Table
from durable_streams_client.postgres.pgoutput import Delete, Insert, Relation, Update
from durable_streams_client.postgres.routing import Route

_MIN_PAUSE_S = 10.0
_PAUSE_FACTOR = 9
"""A pause is this many times as long as the snapshot before it, so that repairs take at most 10% of the time."""


class PartialIdentities:
    """The replica identities within a table that omit a column of its primary key or its route.

    Args:
        table: The table's definition in the catalog.
        root: The form of the table's changes.
        members: The latest announcements of the table and its partitions.
    """

    def __init__(self, table: Table, root: Relation, members: Iterable[Relation]) -> None:
        needed = {*table.key, *Route(table.template).columns}
        self._names = [column.name for column in root.columns]
        self._identities = {member.identity for member in members if not needed <= member.identity}

    def hide_old_row(self, change: Insert | Update | Delete) -> bool:
        """Return whether a change may lack the previous key or the previous stream of its row.

        A change does not name its partition. However, a partition with a full identity always sends the old row, and
        only such a partition sends values outside the partial identities.
        """
        if not self._identities or isinstance(change, Insert):
            return False
        if change.old is None:
            return True
        sent = {name for name, value in zip(self._names, change.old, strict=True) if value is not None}
        return any(sent <= identity for identity in self._identities)


class RepairPause(NamedTuple):
    """The time after a snapshot in which incomplete changes cause no further one.

    Attributes:
        generation: The table's generation. A snapshot for any other reason does not wait.
        has_full_identity: The state of the table. Once an administrator has corrected it, the last repair can start.
        end_s: The monotonic time at which the pause ends.
    """

    generation: int
    has_full_identity: bool
    end_s: float

    @classmethod
    def after_snapshot(cls, table: Table, generation: int, start_s: float, end_s: float) -> RepairPause:
        """Return the pause after a snapshot that ran between two monotonic times."""
        pause_s = max(_MIN_PAUSE_S, _PAUSE_FACTOR * (end_s - start_s))
        return cls(generation, table.has_full_identity, end_s + pause_s)

    def applies(self, table: Table, generation: int, now_s: float) -> bool:
        """Return whether the table's next snapshot has to wait."""
        is_unchanged = generation == self.generation and table.has_full_identity == self.has_full_identity
        return is_unchanged and now_s < self.end_s
