"""Cluster bootstrap: form a new cluster exactly once from ``--initial-cluster`` (DESIGN: Identity).

An empty data directory may be one that was wiped. It has then forgotten its votes and acknowledgements, and if it voted
again, an acknowledged append could be lost. Bootstrap therefore has two phases, and no node votes before both are
complete:

1. Every founding member reports that it is empty, together with its instance ID.
2. Every founding member persists the resulting member list and reports that it has done so.

A node that later appears with a founding member's name but another instance ID learns that the cluster exists. It can
then join like any other new node.

One phase is not enough. If each node started as soon as it had heard from all others, n1 and n2 could start and
acknowledge a write, and n2 could then be wiped. The new n2 and n3, which both have reports from before n1 started,
would form a second cluster without that write. With two phases, n1 starts only after n3 has persisted the first member
list, and n3 waits in vain for n1 to report the second one.
"""

from collections.abc import Mapping
from hashlib import blake2b

import msgspec

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import Member


class Said(msgspec.Struct, frozen=True):
    """The bootstrap state that a node reports to its peers."""

    node: NodeId
    incarnation: int
    cluster: str = ""
    """The cluster ID; empty if the node has none yet."""
    record: tuple[Member, ...] = ()
    """The founding members that the node has persisted; empty if it has not done so yet, or if it joined later."""
    begun: bool = False
    """Whether the node knows that all founding members have persisted this list. It then participates in Raft."""
    initial: tuple[tuple[NodeId, str], ...] = ()
    """The names and addresses from the node's ``--initial-cluster``."""
    members: tuple[Member, ...] = ()
    """The current members. Sent to a node that was added to the cluster and may not know it yet."""


class Wait(msgspec.Struct, frozen=True):
    """Action: poll the peers again, because the ``missing`` ones have not sent the required report."""

    whom: tuple[NodeId, ...]


class Record(msgspec.Struct, frozen=True):
    """Action: persist these founding members before sending any further report."""

    members: tuple[Member, ...]


class Begin(msgspec.Struct, frozen=True):
    """Action: persist that bootstrap is complete and start Raft. All founding members have the same member list."""


class JoinInstead(msgspec.Struct, frozen=True):
    """Action: join an existing cluster, of which this data directory is not a founding member."""

    cluster: str
    by: NodeId
    """The node that reported the cluster."""


class Disagree(msgspec.Struct, frozen=True):
    """Action: report a misconfiguration that blocks bootstrap. ``text`` tells the operator how to fix it."""

    text: str


Step = Wait | Record | Begin | JoinInstead | Disagree


def cluster_of(record: tuple[Member, ...]) -> str:
    """Return the unique ID of the cluster that has these founding members."""
    text = "\n".join(f"{each.node} {each.incarnation}" for each in record)
    return "c-" + blake2b(text.encode(), digest_size=8).hexdigest()


class Bootstrap:
    """State machine that takes one founding member through bootstrap."""

    def __init__(self, own: Member, initial: Mapping[NodeId, str], record: tuple[Member, ...] = ()) -> None:
        """Start or resume bootstrap.

        Args:
            own: This node.
            initial: The peer address of each founding member.
            record: The member list that an earlier run persisted, if any.
        """
        assert own.node in initial
        self._own = own
        self._initial = dict(sorted(initial.items()))
        self._record = record
        self._heard: dict[NodeId, Said] = {}

    @property
    def said(self) -> Said:
        """The report to send to the peers."""
        cluster = cluster_of(self._record) if self._record else ""
        initial = tuple(self._initial.items())
        return Said(self._own.node, self._own.incarnation, cluster, self._record, begun=False, initial=initial)

    @property
    def others(self) -> dict[NodeId, str]:
        """The addresses of the other founding members, by name."""
        return {node: address for node, address in self._initial.items() if node != self._own.node}

    def hear(self, said: Said) -> bool:
        """Record a peer's report, and return whether it is new. Reports from unknown nodes are ignored."""
        if said.node not in self.others or self._heard.get(said.node) == said:
            return False
        self._heard[said.node] = said
        return True

    def recorded(self, members: tuple[Member, ...]) -> None:
        """Confirm that a ``PersistMembers`` action is durable, and discard all earlier reports.

        Earlier reports are unsafe because two processes may both run as n2. n1 could then start with one of them, based
        on a report that n3 sent before it persisted the other, while n3 starts with the other.
        """
        self._record = members
        self._heard.clear()

    def turned_away(self, by: NodeId) -> None:
        """Record that the cluster of ``peer`` rejected the join, so that any other known cluster is tried next."""
        if by in self._heard:
            self._heard[by] = self._heard.pop(by)

    def step(self) -> Step:
        """Return the next action, based on the reports received so far."""
        for said in self._heard.values():
            if said.begun:
                return self._late(said)
        for said in self._heard.values():
            if said.initial and said.initial != tuple(self._initial.items()):
                return Disagree(
                    f"the initial cluster of {said.node} ({_listed(said.initial)}) differs from that of this node "
                    f"({_listed(tuple(self._initial.items()))}). Next step: use the same --initial-cluster on all nodes"
                )
        missing = tuple(node for node in self.others if node not in self._heard)
        if missing:
            return Wait(missing)
        everyone = {self._own.node: self._own.incarnation, **{s.node: s.incarnation for s in self._heard.values()}}
        record = tuple(Member(node, everyone[node], address) for node, address in self._initial.items())
        if len({each.incarnation for each in record}) < len(record):
            return Disagree(
                "two members have the same instance ID, so one data directory is a copy of the other. "
                "Next step: empty one of them"
            )
        if record != self._record:
            return Record(record)
        waiting = tuple(said.node for said in self._heard.values() if said.record != record)
        return Wait(waiting) if waiting else Begin()

    def _late(self, said: Said) -> Step:
        """Return the next action when a peer has already completed bootstrap.

        The peer did so only after all of its founding members had persisted the list. If this node is on that list, it
        has therefore persisted it too.
        """
        if not any(each.node == self._own.node and each.incarnation == self._own.incarnation for each in said.record):
            return JoinInstead(said.cluster, said.node)
        # This node may have persisted another list since, because a member was wiped. No node has started with that
        # list.
        return Begin() if said.record == self._record else Record(said.record)


def _listed(initial: tuple[tuple[NodeId, str], ...]) -> str:
    return ", ".join(f"{node}={address}" for node, address in initial)
