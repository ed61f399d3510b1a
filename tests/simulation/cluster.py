"""One simulated Raft group: its nodes, its observer and its fault injector."""

import asyncio
from collections.abc import Sequence
from random import Random
from typing import TYPE_CHECKING

from durable_streams_cluster.common.errors import CorruptData, NewerBuildRequired
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.raft import FEATURE_LEVEL, Remove, Role
from durable_streams_cluster.raft.quorum import is_majority
from tests.simulation.churn import request_conf_change
from tests.simulation.cold_tier.observer import ColdObserver
from tests.simulation.faults import FaultInjector
from tests.simulation.node import NEXT_LEVEL, Node, NodeProcess
from tests.simulation.observer import Observer

if TYPE_CHECKING:
    from tests.simulation.world import World

MEMBERSHIP_TIMEOUT_S = 60.0
"""Deadline for every node to become a voter after the faults are healed."""
CONVERGENCE_TIMEOUT_S = 10.0


class Cluster:
    """The nodes of one Raft group. A sharded world has one group per shard."""

    faults: FaultInjector
    """Set by the world, which selects the kinds of faults."""

    def __init__(self, world: World, random: Random, member_count: int, *, joiners: int = 0) -> None:
        """Add a group to the world, with ``member_count`` initial members and ``joiners`` nodes that join them."""
        self.world = world
        self._random = random
        self.loop = world.loop
        self.network = world.network
        self.coverage = world.coverage
        self.log_event = world.log_event
        self.shard = len(world.clusters)
        world.clusters.append(self)
        self.observer = Observer()
        self.observer.coverage = self.coverage
        self.cold_observer: ColdObserver | None = None
        """Set by the world if it has a bucket."""
        self.all_nodes: list[Node] = []
        self.nodes: list[Node] = []
        """The nodes that have not been retired."""
        self.leaving: set[NodeId] = set()
        """Nodes whose removal was requested and may still take effect."""
        self.moving = False
        for _ in range(member_count):
            self.add_node()
        for node in self.nodes if member_count > 1 else ():
            node.initial = {peer.name: peer.address for peer in self.nodes}
        for _ in range(joiners):
            self.add_node([self.nodes[0].address])
        self.mixed_versions = random.random() < 0.4
        """Whether some nodes start on the older build. Restarts then upgrade and downgrade nodes."""
        for node in self.nodes if self.mixed_versions else ():
            node.level = random.choice((FEATURE_LEVEL, FEATURE_LEVEL, NEXT_LEVEL))
        self.election_jitter_ticks = random.choice((1, 4, 30, 30))
        """Range of the random part of election timeouts, in ticks."""

    @property
    def leader(self) -> Node | None:
        """The leader with the highest term, if any."""
        leaders = [node for node in self.nodes if node.core is not None and node.core.role is Role.LEADER]
        return max(leaders, key=lambda node: node.core.term if node.core else 0, default=None)

    def node_by_name(self, name: NodeId) -> Node:
        """Return the node with this name, even if it is retired."""
        return next(node for node in self.all_nodes if node.name == name)

    def add_node(self, join: Sequence[str] = ()) -> Node:
        """Create a node with an empty disk and a new name, without starting it."""
        random = self._random
        node = Node(self, self.world.node_name(self.shard, len(self.all_nodes) + 1), Random(random.getrandbits(62)))
        node.rate = 1 + random.uniform(-self.world.drift, self.world.drift)
        node.disk.flush_bytes = self.world.flush_bytes
        node.wall_skew_ms = random.randint(-2000, 2000)
        node.join = join
        self.all_nodes.append(node)
        self.nodes.append(node)
        return node

    def retire(self, node: Node) -> None:
        """Stop a removed node permanently."""
        if node in self.nodes:
            self.log_event(node.name, "retired")
            self.crash(node)
            self.nodes.remove(node)

    def can_lose(self, node: Node) -> bool:
        """Return whether a majority with intact disks remains without this node, in every membership still in use."""
        for membership in self.observer.memberships():
            intact = {member.node for member in membership.members if self.observer.is_intact(member)}
            intact -= {*self.leaving, node.name}
            # Count learners too, since they may be promoted at any moment.
            if not (is_majority(intact, membership.voters) and is_majority(intact, membership.nodes)):
                return False
        return True

    def crash(self, node: Node, *, power_loss: bool = False) -> None:
        """Kill the node's process. With ``power_loss``, unsynced writes may also be lost."""
        if node.process is None:
            return
        self.log_event(node.name, "power cut" if power_loss else "killed")
        node.process.kill()
        if power_loss:
            self.coverage["unsynced writes lost"] += node.disk.cut_power() > 0
        else:
            node.disk.kill()

    def start(self, node: Node) -> None:
        if node.process is None and node in self.nodes:
            self.log_event(node.name, "started")
            # The operator supplies the peers' current addresses.
            node.initial = {name: self.node_by_name(name).address for name in node.initial}
            others = [other.address for other in self.nodes if other is not node]
            if not set(node.initial.values()) & set(others):  # None of the other initial members is left.
                node.join = others
            node.start()

    def node_failed(self, process: NodeProcess, error: BaseException) -> None:
        """Handle a fatal error and restart the node. It is a violation unless an injected fault explains it."""
        node = process.node
        self.log_event(node.name, f"failed: {error}")
        if isinstance(error, CorruptData) and node.disk.corrupt_keys:
            assert node.identity is not None
            assert node.identity.peers, f"{node.name} is corrupt and has no peers to repair from"
            node.needs_repair = True
            self.coverage["corruption detected"] += 1
        elif isinstance(error, NewerBuildRequired) and node.level != NEXT_LEVEL:
            self.coverage["downgrade rejected"] += 1
            node.min_level = NEXT_LEVEL
        elif str(error) != "the disk failed":
            self.world.violations.append(f"{node.name} failed: {error}")
        self.loop.call_soon(
            lambda: node.process is process and self.crash(node, power_loss=True), context=self.world.external_context
        )
        self.loop.call_later(0.5, self.start, node, context=self.world.external_context)

    # -------------------------------------------------------------------------------------------------------- healing

    def repair_nodes(self) -> None:
        """Repair the disks and start every node on the newest build. The caller has stopped the faults."""
        self.election_jitter_ticks = 30
        for node in self.nodes:
            node.disk.fail_next_sync = False
            node.disk.corrupt_keys.clear()
            if node.process is not None and (node.process.stopping or node.level != NEXT_LEVEL):
                self.crash(node)
            self.start(node)

    async def wait_for_joiners(self) -> None:
        """Let two nodes join over a reliable network. With 20% loss, a learner never stays caught up for long."""
        conditions = self.network.conditions
        saved = conditions.loss_rate, conditions.duplication_rate, conditions.reorder_rate
        conditions.loss_rate = conditions.duplication_rate = conditions.reorder_rate = 0.0
        await self.wait_for_membership()
        conditions.loss_rate, conditions.duplication_rate, conditions.reorder_rate = saved
        self.nodes[0].join = [node.address for node in self.nodes[1:]]

    async def wait_for_membership(self) -> None:
        """Wait until all requested removals are complete and all remaining nodes are voters."""
        start_s = self.loop.now_s
        while self.loop.now_s - start_s < MEMBERSHIP_TIMEOUT_S and not self.world.violations:
            leader = self.leader
            if leader is not None and leader.core is not None and leader.core.may_propose:
                membership = leader.core.membership
                for node in list(self.nodes):  # A removal may have succeeded without a response.
                    is_removed = node.identity is not None and node.identity.instance_id in membership.removed
                    if is_removed and not node.needs_repair:
                        self.retire(node)
                leaving = self.leaving & {node.name for node in self.nodes}
                for name in sorted(leaving):
                    await request_conf_change(self, Remove(name))
                for name in sorted(set(membership.nodes) - {node.name for node in self.nodes}):
                    await request_conf_change(self, Remove(name))
                voters = [
                    member for member in membership.members if member.is_voter and self.observer.is_member(member)
                ]
                active = {node.name for node in self.nodes}
                if not leaving and active == {member.node for member in voters} == set(membership.nodes):
                    return
            await asyncio.sleep(0.1)
        if not self.world.violations:
            self.world.violations.append(
                f"not all nodes are voters {MEMBERSHIP_TIMEOUT_S} s after healing: {self.describe_nodes()}"
            )

    def is_idle(self) -> bool:
        """Return whether all nodes serve, and no proposal is pending."""
        processes = [node.serving for node in self.nodes]
        leader = self.leader
        if leader is None or leader.core is None or leader.core.status().committed < leader.core.log.last:
            return False
        return all(process is not None and process.replica.pending == 0 for process in processes)

    def describe_nodes(self) -> str:
        return "; ".join(
            f"{node.name} {core.role.value} {core.status().committed} {', '.join(core.membership.voters)}"
            if (core := node.core) is not None
            else f"{node.name} {node.process.endpoint.wait_reason if node.process is not None else 'is down'}"
            for node in self.nodes
        )

    async def check_convergence(self) -> None:
        """Check that all replicas converge on the same data."""
        start_s = self.loop.now_s
        while self.loop.now_s - start_s < CONVERGENCE_TIMEOUT_S and not self.world.violations:
            checksums = [node.disk.checksum() for node in self.nodes]
            if all(checksum == checksums[0] for checksum in checksums):
                return
            await asyncio.sleep(0.2)
        if not self.world.violations:
            self.world.violations.append(f"replicas did not converge: {self.describe_nodes()}")
