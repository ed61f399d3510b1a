"""Group membership and single-server configuration changes (thesis chapter 4).

Voters are added or removed one at a time, so that any majority before a change overlaps any majority after it. Joint
consensus is not supported. A learner receives the log but does not count toward a quorum. A membership takes effect as
soon as its entry is in the log, committed or not, and is rolled back if the entry is truncated (thesis 4.1).
"""

from enum import Enum
from typing import NamedTuple

import msgspec

from durable_streams_cluster.common.errors import NewerBuildRequired
from durable_streams_cluster.common.formats import EncodedStruct, encode_msgpack, is_from_newer_build
from durable_streams_cluster.common.ids import Index, NodeId
from durable_streams_cluster.common.limits import MAX_MEMBERS

MAX_REMOVED_IDS = 64
"""The number of removed instance IDs to retain, so that a removed member that reconnects learns of its removal."""
_FORMAT = 1


class Member(EncodedStruct, frozen=True, array_like=True):
    """One member of a group."""

    node: NodeId
    instance_id: int = 0
    """The instance ID of the member's data directory. A wiped directory gets a new ID and is a different member."""
    address: str = ""
    """``HOST:PORT`` of the member's peer listener."""
    is_voter: bool = True
    auto_promote: bool = False
    """Whether this learner is promoted to voter as soon as it has caught up."""


class ReplicaId(NamedTuple):
    """The identity of a replica: its node name and the instance ID of its data directory.

    See docs/design/membership.md#identity.
    """

    node: NodeId
    instance_id: int = 0
    """A member with the same name but another instance ID is not this replica."""


class Membership(EncodedStruct, frozen=True, array_like=True):
    """The voters and learners of a group.

    Invariants: members are sorted by name, names are unique, and no member's instance ID is in ``removed``.
    """

    members: tuple[Member, ...] = ()
    removed: tuple[int, ...] = ()
    """The instance IDs of removed members, oldest first."""

    @classmethod
    def of(cls, *voters: str) -> Membership:
        """Return a membership of these voters, without addresses or instance IDs."""
        return cls(tuple(Member(NodeId(name)) for name in sorted(voters)))

    @property
    def nodes(self) -> tuple[NodeId, ...]:
        """The names of all members."""
        return tuple(member.node for member in self.members)

    @property
    def voters(self) -> tuple[NodeId, ...]:
        """The names of the voters."""
        return tuple(member.node for member in self.members if member.is_voter)

    @property
    def learners(self) -> tuple[NodeId, ...]:
        """The names of the learners."""
        return tuple(member.node for member in self.members if not member.is_voter)

    def member(self, node: NodeId) -> Member | None:
        """Return the member with this name, or None."""
        for member in self.members:
            if member.node == node:
                return member
        return None

    def _with_member(self, member: Member) -> Membership:
        others = [other for other in self.members if other.node != member.node]
        return Membership(tuple(sorted([*others, member], key=lambda other: other.node)), self.removed)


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
    instance_id: int = 0
    """The member's instance ID, so that a late request cannot remove a successor of the same name. 0 matches any."""


class UpdateAddress(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """A change that updates a member's peer address."""

    node: NodeId
    address: str


ConfChange = AddLearner | Promote | Remove | UpdateAddress


class ConfChangeRejection(Enum):
    """The reason why a membership change is rejected. The values are user-facing messages."""

    NOT_LEADER = "this node is not the leader"
    NO_COMMIT_IN_TERM = "the leader has not committed an entry in its term yet"
    IN_FLIGHT = "another membership change is in progress"
    TRANSFER_IN_PROGRESS = "a leadership transfer is in progress"
    NO_CHANGE = "the change is already in effect"
    NAME_IN_USE = "another member has this name"
    REMOVED = "this data directory belongs to a removed member; join with a new one"
    DUPLICATE_INSTANCE = "this data directory is a copy of another member's; join with a new one"
    TOO_MANY_MEMBERS = f"the cluster has reached its limit of {MAX_MEMBERS} members"
    UNKNOWN_MEMBER = "no member has this name"
    REPLACED = "the member has rejoined with a new data directory since the request was made"
    LAST_VOTER = "the last voter cannot be removed"
    NOT_CAUGHT_UP = "the member has not caught up with the leader"
    QUORUM_AT_RISK = "too few voters are active to keep a quorum after this change"


def apply_change(current: Membership, change: ConfChange) -> Membership | ConfChangeRejection:
    """Return the membership that results from the change, or the reason why the change is invalid."""
    match change:
        case AddLearner(member):
            existing = current.member(member.node)
            if existing is not None:
                return (
                    ConfChangeRejection.NO_CHANGE
                    if existing.instance_id == member.instance_id
                    else ConfChangeRejection.NAME_IN_USE
                )
            if member.instance_id and member.instance_id in current.removed:
                return ConfChangeRejection.REMOVED
            if member.instance_id and any(other.instance_id == member.instance_id for other in current.members):
                return ConfChangeRejection.DUPLICATE_INSTANCE
            if len(current.members) >= MAX_MEMBERS:
                return ConfChangeRejection.TOO_MANY_MEMBERS
            return current._with_member(msgspec.structs.replace(member, is_voter=False))
        case Promote(node):
            existing = current.member(node)
            if existing is None or existing.is_voter:
                return ConfChangeRejection.UNKNOWN_MEMBER if existing is None else ConfChangeRejection.NO_CHANGE
            return current._with_member(msgspec.structs.replace(existing, is_voter=True, auto_promote=False))
        case Remove(node, instance_id):
            existing = current.member(node)
            if existing is None or current.voters == (node,):
                return ConfChangeRejection.UNKNOWN_MEMBER if existing is None else ConfChangeRejection.LAST_VOTER
            if instance_id not in (0, existing.instance_id):
                return ConfChangeRejection.REPLACED
            removed = (*current.removed, existing.instance_id) if existing.instance_id else current.removed
            remaining = tuple(other for other in current.members if other.node != node)
            return Membership(remaining, removed[-MAX_REMOVED_IDS:])
        case UpdateAddress(node, address):
            existing = current.member(node)
            if existing is None or existing.address == address:
                return ConfChangeRejection.UNKNOWN_MEMBER if existing is None else ConfChangeRejection.NO_CHANGE
            return current._with_member(msgspec.structs.replace(existing, address=address))


def count_voter_changes(one: Membership, other: Membership) -> int:
    """Return the number of voters that are in only one of the two memberships."""
    return len(set(one.voters) ^ set(other.voters))


# ---------------------------------------------------------------------------------------------------- in the log

_decoder = msgspec.msgpack.Decoder(tuple[int, Membership])


def encode(membership: Membership) -> bytes:
    """Encode a membership as the data of a log entry."""
    return encode_msgpack((_FORMAT, membership))


def decode(data: bytes) -> Membership:
    """Decode the data of a membership entry.

    Raises:
        ValueError: The data is malformed (``msgspec.DecodeError``) or has an unsupported format.
        NewerBuildRequired: The membership has an unknown field.
    """
    try:
        format_, membership = _decoder.decode(data)
    except msgspec.ValidationError as error:
        if is_from_newer_build(error):
            raise NewerBuildRequired.describe("membership", error) from error
        raise
    if format_ != _FORMAT:
        raise ValueError(f"unsupported membership format {format_}; this build supports format {_FORMAT}")
    return membership


class MembershipHistory:
    """The applied membership and the memberships in the unapplied part of the log."""

    def __init__(self, applied: Membership) -> None:
        self._applied = applied
        self._unapplied: list[tuple[Index, Membership]] = []

    @property
    def latest(self) -> Membership:
        """The effective membership."""
        return self._unapplied[-1][1] if self._unapplied else self._applied

    @property
    def latest_index(self) -> Index:
        """The index of the effective membership's entry, or 0 if that entry is already applied."""
        return self._unapplied[-1][0] if self._unapplied else Index(0)

    @property
    def applied(self) -> Membership:
        """The membership at the applied index."""
        return self._applied

    def append(self, index: Index, membership: Membership) -> None:
        """Record the membership entry at ``index``."""
        assert index > self.latest_index
        self._unapplied.append((index, membership))

    def truncate(self, index: Index) -> None:
        """Discard the memberships from ``index`` onward."""
        while self._unapplied and self._unapplied[-1][0] >= index:
            self._unapplied.pop()

    def mark_applied(self, index: Index) -> None:
        """Advance the applied membership to the one in effect at ``index``."""
        while self._unapplied and self._unapplied[0][0] <= index:
            self._applied = self._unapplied.pop(0)[1]

    def restore(self, membership: Membership) -> None:
        """Reset the history to the membership of a snapshot."""
        self._applied = membership
        self._unapplied.clear()

    def at(self, index: Index) -> Membership:
        """Return the membership in effect at ``index``, which must not precede the applied index."""
        result = self._applied
        for entry_index, membership in self._unapplied:
            if entry_index <= index:
                result = membership
        return result
