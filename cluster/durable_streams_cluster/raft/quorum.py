"""Majority quorum arithmetic (thesis 3.6.2)."""

from collections.abc import Collection, Mapping
from enum import Enum

from durable_streams_cluster.common.ids import Index, NodeId


class VoteResult(Enum):
    """The outcome of an election so far."""

    PENDING = "pending"
    WON = "won"
    LOST = "lost"


def majority(voters: Collection[NodeId]) -> int:
    """Return the size of a majority of ``voters``, for example three of four."""
    return len(voters) // 2 + 1


def committed_index(match: Mapping[NodeId, Index], voters: Collection[NodeId]) -> Index:
    """Return the highest index that is durable on a majority. Voters missing from ``match`` count as 0."""
    indexes = [match.get(voter, Index(0)) for voter in voters]
    indexes.sort()
    return indexes[-majority(voters)]


def is_majority(nodes: Collection[NodeId], voters: Collection[NodeId]) -> bool:
    """Return whether the distinct voters in ``nodes`` are a majority of ``voters``."""
    return len(set(nodes) & set(voters)) >= majority(voters)


def tally(votes: Mapping[NodeId, bool], voters: Collection[NodeId]) -> VoteResult:
    """Return the outcome of an election. Voters missing from ``votes`` have not replied yet."""
    if is_majority([node for node, granted in votes.items() if granted], voters):
        return VoteResult.WON
    rejections = sum(node in voters for node, granted in votes.items() if not granted)
    return VoteResult.LOST if len(voters) - rejections < majority(voters) else VoteResult.PENDING
