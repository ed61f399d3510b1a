"""What one turn asks for, as data."""

from typing import Generic, TypeAlias

import msgspec

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import Event
from durable_streams_cluster.replica.conf_change import Answered, MembershipApplied
from durable_streams_cluster.replica.feature_level import LevelApplied
from durable_streams_cluster.replica.messages import Addressed, Reason
from durable_streams_cluster.replica.proposals import W
from durable_streams_cluster.replica.read_barrier import R
from durable_streams_cluster.replica.snapshots import SnapshotInstalled, SnapshotSent
from durable_streams_cluster.replica.state_hash import Differs
from durable_streams_cluster.storage.kv import WriteBatch
from durable_streams_cluster.streams.outcomes import Outcome


class Asked(msgspec.Struct, frozen=True):
    """A question of another node for this leader: see ``messages.AskRead``."""

    sender: NodeId
    number: int
    renewed: tuple[str, ...]
    seen: tuple[str, ...]


ReplicaEvent: TypeAlias = Event | LevelApplied | MembershipApplied | SnapshotSent | SnapshotInstalled | Differs


class Abandoned(msgspec.Struct, Generic[W, R], kw_only=True):
    """Tokens of requests that the replica no longer tracks.

    Attributes:
        withdrawn: Writes that certainly reached no log.
        unknown: Writes that may still be applied.
        reads: Read barriers.
    """

    withdrawn: list[W]
    unknown: list[W]
    reads: list[R]


class Effects(msgspec.Struct, Generic[W]):
    """See the package's docstring for the order in which they are carried out."""

    batch: WriteBatch
    ticket: int = 0
    """Names what this batch makes durable: the newest hand-over number of the Raft core."""
    must_sync: bool = False
    outbox: list[Addressed] = []
    """To be sent, in this order, at any time: nothing here tells of what is not durable."""
    completions: list[tuple[W, Outcome]] = []
    """Token of ``propose``, and the replicated answer."""
    refusals: list[tuple[W, Reason]] = []
    """Token of ``propose``, and why the leader did not take it: it is certainly not stored."""
    unknown: list[W] = []
    """Token of ``propose``: it was applied, and a snapshot came instead of its outcome."""
    changes: list[Answered] = []
    """What became of changes of the membership that were asked for."""
    asked: list[Asked] = []
    """The caller ends streams whose time is up, notes renewals, and then calls ``Replica.answer_read``."""
    wakes: list[str] = []
    """Paths whose watchers look again."""
    all_moved: bool = False
    """Every stream may have moved: all watchers look again."""
    events: list[ReplicaEvent] = []
    held_ms: int = 0
    """If not 0: writes wait for those under way, so long at most; then a turn is due, though nothing happened."""
    more: bool = False
    """There is more to apply: another turn is due, though nothing happened."""
