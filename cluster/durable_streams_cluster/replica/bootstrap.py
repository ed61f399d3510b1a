"""Cluster bootstrap: form a new cluster exactly once from ``--initial-cluster``.

An empty data directory may be one that was wiped. It has then forgotten its votes and acknowledgements, and if it voted
again, an acknowledged append could be lost. Bootstrap therefore has two phases, and no node votes before both are
complete:

1. Every initial member reports that it is empty, together with its instance ID.
2. Every initial member persists the resulting member list and reports that it has done so.

A node that later appears with an initial member's name but another instance ID learns that the cluster exists. It can
then join like any other new node.

One phase is not enough. If each node started as soon as it had heard from all others, n1 and n2 could start and
acknowledge a write, and n2 could then be wiped. The new n2 and n3, which both have reports from before n1 started,
would form a second cluster without that write. With two phases, n1 starts only after n3 has persisted the first member
list, and n3 waits in vain for n1 to report the second one.

See docs/design/membership.md#bootstrap.
"""

from collections.abc import Mapping
from hashlib import blake2b

import msgspec

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import Member


class BootstrapInfo(msgspec.Struct, frozen=True):
    """The bootstrap state that a node reports to its peers."""

    node: NodeId
    instance_id: int
    cluster: str = ""
    """The cluster ID; empty if the node has none yet."""
    initial_members: tuple[Member, ...] = ()
    """The initial members that the node has persisted; empty if it has not done so yet, or if it joined later."""
    bootstrapped: bool = False
    """Whether the node knows that all initial members have persisted this list. It then participates in Raft."""
    initial_cluster: tuple[tuple[NodeId, str], ...] = ()
    """The names and addresses from the node's ``--initial-cluster``."""
    members: tuple[Member, ...] = ()
    """The current members. Sent to a node that was added to the cluster and may not know it yet."""


class WaitForPeers(msgspec.Struct, frozen=True):
    """Action: poll the peers again, because the ``missing`` ones have not sent the required report."""

    missing: tuple[NodeId, ...]


class PersistMembers(msgspec.Struct, frozen=True):
    """Action: persist these initial members before sending any further report."""

    members: tuple[Member, ...]


class CompleteBootstrap(msgspec.Struct, frozen=True):
    """Action: persist that bootstrap is complete and start Raft. All initial members have the same member list."""


class JoinExisting(msgspec.Struct, frozen=True):
    """Action: join an existing cluster, of which this data directory is not an initial member."""

    cluster: str
    reported_by: NodeId
    """The node that reported the cluster."""


class BootstrapConflict(msgspec.Struct, frozen=True):
    """Action: report a misconfiguration that blocks bootstrap. ``text`` tells the operator how to fix it."""

    text: str


BootstrapAction = WaitForPeers | PersistMembers | CompleteBootstrap | JoinExisting | BootstrapConflict


def derive_cluster_id(initial_members: tuple[Member, ...]) -> str:
    """Return the unique ID of the cluster that has these initial members."""
    text = "\n".join(f"{member.node} {member.instance_id}" for member in initial_members)
    return "c-" + blake2b(text.encode(), digest_size=8).hexdigest()


class Bootstrap:
    """State machine that takes one initial member through bootstrap."""

    def __init__(
        self, local: Member, initial_cluster: Mapping[NodeId, str], initial_members: tuple[Member, ...] = ()
    ) -> None:
        """Start or resume bootstrap.

        Args:
            local: This node.
            initial_cluster: The peer address of each initial member.
            initial_members: The member list that an earlier run persisted, if any.
        """
        assert local.node in initial_cluster
        self._local = local
        self._initial_cluster = dict(sorted(initial_cluster.items()))
        self._initial_members = initial_members
        self._reports: dict[NodeId, BootstrapInfo] = {}

    @property
    def info(self) -> BootstrapInfo:
        """The report to send to the peers."""
        cluster = derive_cluster_id(self._initial_members) if self._initial_members else ""
        initial_cluster = tuple(self._initial_cluster.items())
        return BootstrapInfo(
            self._local.node,
            self._local.instance_id,
            cluster,
            self._initial_members,
            bootstrapped=False,
            initial_cluster=initial_cluster,
        )

    @property
    def peers(self) -> dict[NodeId, str]:
        """The addresses of the other initial members, by name."""
        return {node: address for node, address in self._initial_cluster.items() if node != self._local.node}

    def on_peer_info(self, info: BootstrapInfo) -> bool:
        """Record a peer's report, and return whether it is new. Reports from unknown nodes are ignored."""
        if info.node not in self.peers or self._reports.get(info.node) == info:
            return False
        self._reports[info.node] = info
        return True

    def on_persisted(self, members: tuple[Member, ...]) -> None:
        """Confirm that a ``PersistMembers`` action is durable, and discard all earlier reports.

        Earlier reports are unsafe because two processes may both run as n2. n1 could then start with one of them, based
        on a report that n3 sent before it persisted the other, while n3 starts with the other.
        """
        self._initial_members = members
        self._reports.clear()

    def on_join_rejected(self, peer: NodeId) -> None:
        """Record that the cluster of ``peer`` rejected the join, so that any other known cluster is tried next."""
        if peer in self._reports:
            self._reports[peer] = self._reports.pop(peer)

    def next_action(self) -> BootstrapAction:
        """Return the next action, based on the reports received so far."""
        for info in self._reports.values():
            if info.bootstrapped:
                return self._follow_bootstrapped_peer(info)
        for info in self._reports.values():
            if info.initial_cluster and info.initial_cluster != tuple(self._initial_cluster.items()):
                remote = _format_initial_cluster(info.initial_cluster)
                local = _format_initial_cluster(tuple(self._initial_cluster.items()))
                return BootstrapConflict(
                    f"the initial cluster of {info.node} ({remote}) differs from that of this node ({local}). "
                    "Next step: use the same --initial-cluster on all nodes"
                )
        missing = tuple(node for node in self.peers if node not in self._reports)
        if missing:
            return WaitForPeers(missing)
        instance_ids = {
            self._local.node: self._local.instance_id,
            **{report.node: report.instance_id for report in self._reports.values()},
        }
        initial_members = tuple(
            Member(node, instance_ids[node], address) for node, address in self._initial_cluster.items()
        )
        if len({member.instance_id for member in initial_members}) < len(initial_members):
            return BootstrapConflict(
                "two members have the same instance ID, so one data directory is a copy of the other. "
                "Next step: empty one of them"
            )
        if initial_members != self._initial_members:
            return PersistMembers(initial_members)
        waiting = tuple(info.node for info in self._reports.values() if info.initial_members != initial_members)
        return WaitForPeers(waiting) if waiting else CompleteBootstrap()

    def _follow_bootstrapped_peer(self, info: BootstrapInfo) -> BootstrapAction:
        """Return the next action when a peer has already completed bootstrap.

        The peer did so only after all of its initial members had persisted the list. If this node is on that list, it
        has therefore persisted it too.
        """
        if not any(
            member.node == self._local.node and member.instance_id == self._local.instance_id
            for member in info.initial_members
        ):
            return JoinExisting(info.cluster, info.node)
        # This node may have persisted another list since, because a member was wiped. No node has started with that
        # list.
        return (
            CompleteBootstrap()
            if info.initial_members == self._initial_members
            else PersistMembers(info.initial_members)
        )


def _format_initial_cluster(initial_cluster: tuple[tuple[NodeId, str], ...]) -> str:
    return ", ".join(f"{node}={address}" for node, address in initial_cluster)
