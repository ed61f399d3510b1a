"""Group membership and single-server configuration changes (thesis chapter 4).

Voters are added or removed one at a time, so that any majority before a change overlaps any majority after it. Joint
consensus is not supported. A learner receives the log but does not count toward a quorum. A membership takes effect as
soon as its entry is in the log, committed or not, and is rolled back if the entry is truncated (thesis 4.1).
"""

from enum import Enum
from typing import NamedTuple

import msgspec

from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.common.limits import MAX_MEMBERS

REMEMBERED = 64
"""The number of removed instance IDs to retain, so that a removed member that reconnects learns of its removal."""
_FORMAT = 1


class Member(msgspec.Struct, frozen=True, array_like=True):
    """One member of a group."""

    node: NodeId
    incarnation: int = 0
    """The instance ID of the member's data directory. A wiped directory gets a new ID and is a different member."""
    address: str = ""
    """``HOST:PORT`` of the member's peer listener."""
    voter: bool = True
    rises: bool = False
    """Whether this learner is promoted to voter as soon as it has caught up."""


class ReplicaId(NamedTuple):
    """The identity of a replica: its node name and the instance ID of its data directory (DESIGN: Identity)."""

    node: NodeId
    incarnation: int = 0
    """A member with the same name but another instance ID is not this replica."""


class Membership(msgspec.Struct, frozen=True, array_like=True):
    """The voters and learners of a group.

    Invariants: members are sorted by name, names are unique, and no member's instance ID is in ``removed``.
    """

    members: tuple[Member, ...] = ()
    removed: tuple[int, ...] = ()
    """The instance IDs of removed members, oldest first."""

    @classmethod
    def of(cls, *voters: str) -> "Membership":
        """Return a membership of these voters, without addresses or instance IDs."""
        return cls(tuple(Member(NodeId(name)) for name in sorted(voters)))

    @property
    def nodes(self) -> tuple[NodeId, ...]:
        """The names of all members."""
        return tuple(each.node for each in self.members)

    @property
    def voters(self) -> tuple[NodeId, ...]:
        """The names of the voters."""
        return tuple(each.node for each in self.members if each.voter)

    @property
    def learners(self) -> tuple[NodeId, ...]:
        """The names of the learners."""
        return tuple(each.node for each in self.members if not each.voter)

    def member(self, node: NodeId) -> Member | None:
        """Return the member with this name, or None."""
        return next((each for each in self.members if each.node == node), None)

    def _with(self, member: Member) -> "Membership":
        others = [each for each in self.members if each.node != member.node]
        return Membership(tuple(sorted([*others, member], key=lambda each: each.node)), self.removed)


# ------------------------------------------------------------------------------------------------------------ changes


class AddLearner(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A change that adds a member as a learner."""

    member: Member


class Promote(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A change that promotes a learner to voter."""

    node: NodeId


class Remove(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """A change that removes a voter or learner."""

    node: NodeId


class Readdress(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """A change that updates a member's peer address."""

    node: NodeId
    address: str


Change = AddLearner | Promote | Remove | Readdress


class Objection(Enum):
    """The reason why a membership change is rejected. The values are user-facing messages."""

    NOT_LEADER = "this node is not the leader"
    NEW_TERM = "the leader has not committed an entry in its term yet"
    IN_FLIGHT = "another membership change is in progress"
    TRANSFER = "a leadership transfer is in progress"
    NOTHING = "the change is already in effect"
    NAME = "another member has this name"
    REMOVED = "this data directory belongs to a removed member; join with an empty one"
    COPY = "this data directory is a copy of another member's; join with an empty one"
    FULL = f"the cluster has reached its limit of {MAX_MEMBERS} members"
    UNKNOWN = "no member has this name"
    LAST = "the last voter cannot be removed"
    BEHIND = "the member has not caught up with the leader"
    QUORUM = "too few voters are active to keep a quorum after this change"


def changed(now: Membership, change: Change) -> Membership | Objection:
    """Return the membership that results from the change, or the reason why the change is invalid."""
    match change:
        case AddLearner(member):
            known = now.member(member.node)
            if known is not None:
                return Objection.NOTHING if known.incarnation == member.incarnation else Objection.NAME
            if member.incarnation and member.incarnation in now.removed:
                return Objection.REMOVED
            if member.incarnation and any(each.incarnation == member.incarnation for each in now.members):
                return Objection.COPY
            if len(now.members) >= MAX_MEMBERS:
                return Objection.FULL
            return now._with(msgspec.structs.replace(member, voter=False))
        case Promote(node):
            known = now.member(node)
            if known is None or known.voter:
                return Objection.UNKNOWN if known is None else Objection.NOTHING
            return now._with(msgspec.structs.replace(known, voter=True, rises=False))
        case Remove(node):
            known = now.member(node)
            if known is None or now.voters == (node,):
                return Objection.UNKNOWN if known is None else Objection.LAST
            removed = (*now.removed, known.incarnation) if known.incarnation else now.removed
            left = tuple(each for each in now.members if each.node != node)
            return Membership(left, removed[-REMEMBERED:])
        case Readdress(node, address):
            known = now.member(node)
            if known is None or known.address == address:
                return Objection.UNKNOWN if known is None else Objection.NOTHING
            return now._with(msgspec.structs.replace(known, address=address))


def voters_apart(one: Membership, other: Membership) -> int:
    """Return the number of voters that are in only one of the two memberships."""
    return len(set(one.voters) ^ set(other.voters))


# ---------------------------------------------------------------------------------------------------- in the log

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(tuple[int, Membership])


def encode(membership: Membership) -> bytes:
    """Encode a membership as the data of a log entry."""
    return _encoder.encode((_FORMAT, membership))


def decode(data: bytes) -> Membership:
    """Decode the data of a membership entry.

    Raises:
        ValueError: The data is malformed (``msgspec.DecodeError``) or has an unsupported format.
    """
    format_, membership = _decoder.decode(data)
    if format_ != _FORMAT:
        raise ValueError(f"unsupported membership format {format_}; this build supports format {_FORMAT}")
    return membership


class Memberships:
    """The applied membership and the memberships in the unapplied part of the log."""

    def __init__(self, base: Membership) -> None:
        self._base = base
        self._later: list[tuple[Index, Membership]] = []

    @property
    def newest(self) -> Membership:
        """The effective membership."""
        return self._later[-1][1] if self._later else self._base

    @property
    def newest_index(self) -> Index:
        """The index of the effective membership's entry, or 0 if that entry is already applied."""
        return self._later[-1][0] if self._later else Index(0)

    @property
    def applied(self) -> Membership:
        """The membership at the applied index."""
        return self._base

    def append(self, index: Index, membership: Membership) -> None:
        """Record the membership entry at ``index``."""
        assert index > self.newest_index
        self._later.append((index, membership))

    def truncate(self, index: Index) -> None:
        """Discard the memberships from ``index`` onward."""
        while self._later and self._later[-1][0] >= index:
            self._later.pop()

    def mark_applied(self, index: Index) -> None:
        """Advance the applied membership to the one in effect at ``index``."""
        while self._later and self._later[0][0] <= index:
            self._base = self._later.pop(0)[1]

    def restore(self, membership: Membership) -> None:
        """Reset the history to the membership of a snapshot."""
        self._base = membership
        self._later.clear()

    def at(self, index: Index) -> Membership:
        """Return the membership in effect at ``index``, which must not precede the applied index."""
        found = self._base
        for place, membership in self._later:
            if place <= index:
                found = membership
        return found
