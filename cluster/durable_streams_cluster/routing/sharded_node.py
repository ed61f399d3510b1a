"""The parts that a node has only in a sharded deployment: its router, its links and its view of the directory."""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import cast

from msgspec.structs import replace

from durable_streams_cluster.api.shards import ShardCalls
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import Limits
from durable_streams_cluster.driver.driver import Driver
from durable_streams_cluster.membership.relocation import Relocation
from durable_streams_cluster.resources.backpressure import ResponseBudget
from durable_streams_cluster.routing.assignment import RETRY_INTERVAL_S, assign_slots, is_assigned
from durable_streams_cluster.routing.balancing_loop import LeaderBalancer
from durable_streams_cluster.routing.calls import NoStreams, RoutedShardCalls
from durable_streams_cluster.routing.channel import Channel, Dialer
from durable_streams_cluster.routing.directory import ShardMember
from durable_streams_cluster.routing.directory_cache import DirectoryCache
from durable_streams_cluster.routing.directory_client import DirectoryClient
from durable_streams_cluster.routing.directory_service import REGISTER, WATCH, DirectoryService, Probe
from durable_streams_cluster.routing.link_server import LinkServer
from durable_streams_cluster.routing.link_status import UNAVAILABLE, member_status
from durable_streams_cluster.routing.link_writes import UseTraceParent
from durable_streams_cluster.routing.messages import ShardStatus
from durable_streams_cluster.routing.metrics import collect_routing_metrics
from durable_streams_cluster.routing.router import Router
from durable_streams_cluster.routing.shard_client import ShardClient
from durable_streams_cluster.routing.shard_service import ShardService
from durable_streams_cluster.service.local import LocalStreamService
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_proto.slots import SlotMap
from durable_streams_proto.v1 import streams_pb2 as pb

log = logging.getLogger(__name__)

DRAIN_POLL_S = 0.02
CONFIRMATION_TIMEOUT_S = 5.0
"""Time for which a starting node waits for shard 0. It must outlast an election in that shard."""


@dataclass(frozen=True, kw_only=True)
class ShardSettings:
    """The position of a node in its deployment.

    Attributes:
        shard: The number of this node's shard.
        shard_count: The number of shards.
        cluster: The cluster ID of this node's shard.
        address: The peer address of this node.
        seeds: Peer addresses of shard 0, which are dialed in addition to those in the directory.
        moved_from: The node's ``--moved-from`` addresses.
    """

    shard: int
    shard_count: int
    cluster: str
    address: str
    seeds: Sequence[str]
    moved_from: Sequence[str]


@dataclass(frozen=True, kw_only=True)
class ShardNetwork:
    """A node's access to other nodes.

    Attributes:
        connected_members: Returns this node and the members of its shard that it is connected to, by name.
        create_dialer: Returns the carrier of the links to a shard. It gets the shard and a source of the deployment ID.
        probe: Tests whether a cluster that is to be replaced still runs.
    """

    connected_members: Callable[[], Mapping[NodeId, ShardMember]]
    create_dialer: Callable[[int, Callable[[], str]], Dialer]
    probe: Probe


@dataclass(frozen=True, kw_only=True)
class LinkResources:
    """The limits and telemetry that all links of a node share.

    Attributes:
        limits: The limits of each link.
        budget: The budget for responses that have not been sent yet.
        metrics: The metrics of this process.
        rng: The source of session IDs.
        traceparent: See ``ShardClient``.
        use_trace_parent: See ``LinkServer``.
    """

    limits: Limits
    budget: ResponseBudget
    metrics: Metrics
    rng: Random
    traceparent: Callable[[], str] | None
    use_trace_parent: UseTraceParent | None


class ShardedNode:
    """The connection of one member of a shard to the rest of its deployment.

    It opens no socket and no file itself, so it also runs on a simulated network.

    Args:
        settings: The position of this node in its deployment.
        network: Its access to other nodes.
        resources: The limits and telemetry of its links.
        driver: The driver of the local replica, which must not have started.
        build_local: Builds the stream service of the local replica.
        cache: Keeps the directory across restarts.
        relocation: While it is pending, this node ignores the cache, contacts no other shard and does not serve.
        on_fatal: Called if the node's configuration contradicts the deployment. The node must stop.

    Attributes:
        calls: The calls to all shards.
        local: The streams of this node's shard.
        router: The streams of all shards.
        clients: The client of each other shard.
        directory: This node's view of the directory.
    """

    def __init__(
        self,
        *,
        settings: ShardSettings,
        network: ShardNetwork,
        resources: LinkResources,
        driver: Driver,
        build_local: Callable[[ShardCalls], LocalStreamService],
        cache: DirectoryCache,
        relocation: Relocation,
        on_fatal: Callable[[ConfigError], None],
    ) -> None:
        self.shard = settings.shard
        self._seeds = settings.seeds
        self._relocation = relocation
        self._dial_seed = network.create_dialer(0, lambda: "")
        self._driver = driver
        self._group = driver.group
        self._connected_members = network.connected_members
        self._on_fatal = on_fatal
        self._listeners: list[Callable[[], None]] = []
        self._slots = SlotMap.even(settings.shard_count)
        self.clients: dict[int, ShardClient] = {}
        self.calls = RoutedShardCalls(self.shard, self._slots, self.clients.__getitem__)
        self.local = build_local(self.calls)

        self._seed_client = ShardClient(
            0, lambda: self._seeds, self._dial_seed, resources.limits, resources.metrics, cache_bytes=0
        )
        """Carries the directory calls until this node knows its deployment. It connects on first use."""
        self.directory = self._build_directory_client(settings, cache)
        if self.shard == 0:
            DirectoryService(self._group, self.local, self.calls, settings.cluster, network.probe)

        services: list[ShardService] = []
        for shard in range(settings.shard_count):
            if shard == self.shard:
                services.append(self.local)
            else:
                self.clients[shard] = self._build_shard_client(shard, network, resources)
                services.append(self.clients[shard])
        self.router = Router(self._slots, services)
        resources.metrics.register(partial(collect_routing_metrics, self.clients))
        # The node that received a read counts it. Counting it here too would inflate the totals of the cluster.
        unexported = Metrics()
        self._links = LinkServer(
            lambda _: self._link_status(), resources.limits, resources.budget, unexported, resources.use_trace_parent
        )
        self._balancer = LeaderBalancer(driver, self.calls, network.connected_members)

        self._is_confirmation_overdue = False
        self._may_serve = asyncio.Event()
        self._has_adopted_directory = asyncio.Event()
        self._has_registered = asyncio.Event()
        self._group.is_awaiting_slots = True
        self._is_cache_loaded = not relocation.is_pending
        if self._is_cache_loaded:
            self.directory.load_cache()
            self._serve_if_entitled()

    def _build_directory_client(self, settings: ShardSettings, cache: DirectoryCache) -> DirectoryClient:
        calls = self.calls
        if self.shard != 0:
            calls = RoutedShardCalls(self.shard, self._slots, self._directory_shard_client)
        return DirectoryClient(
            shards=calls,
            cluster=settings.cluster,
            address=settings.address,
            cache=cache,
            group_state=self._group.view.group_state,
            moved_from=settings.moved_from,
            members=self._members_to_register,
            connected=lambda: [member.peer_address for member in self._connected_members().values()],
            on_change=self._on_directory_change,
            on_refused=self._on_fatal,
        )

    def _build_shard_client(self, shard: int, network: ShardNetwork, resources: LinkResources) -> ShardClient:
        remote_shard_count = self._slots.shard_count - 1
        return ShardClient(
            shard,
            partial(self._peer_addresses, shard),
            network.create_dialer(shard, lambda: self.directory.deployment_id),
            resources.limits,
            resources.metrics,
            cache_bytes=resources.limits.shares.tail_cache_bytes // remote_shard_count,
            traceparent=resources.traceparent,
            on_status_change=self._notify,
            rng=resources.rng,
        )

    # ------------------------------------------------------------------------------------------------------- lifecycle

    async def run(self) -> None:
        """Connect to the other shards, commit slots, watch the directory and balance leaders, until cancelled."""
        if not self._is_cache_loaded:
            await self._relocation.confirmed.wait()
            self.directory.load_cache()
        for client in self.clients.values():
            client.start()
        await self._driver.supervisor.run_all(
            {
                "slot-assignment": self._commit_slots,
                "confirmation-timeout": self._time_out_confirmation,
                "seed-link": self._close_seed_client,
                "directory-watch": self.directory.follow,
                "directory-cache": self.directory.keep_cached,
                "directory-registration": self.directory.keep_registered,
                "voter-tracking": self._balancer.track_voters,
                "leader-balancing": self._balancer.plan,
            }
        )

    async def wait_until_assigned(self) -> None:
        """Wait until this node may serve its shard's slots. It may route to other shards before that."""
        await self._may_serve.wait()

    async def wait_until_registered(self) -> None:
        """Wait until the directory lists this node's cluster. Other shards may not have registered yet."""
        await self._has_registered.wait()

    def check_assigned(self) -> tuple[bool, str]:
        """Return the result of the readiness check of this node's own shard."""
        name = f"shard {self.shard} of {self._slots.shard_count}"
        if self._may_serve.is_set():
            return True, name
        if self._relocation.is_pending:
            return False, self._relocation.explanation
        if self.directory.is_confirmed:
            return False, f"waiting for the slots of {name} to be committed"
        return False, (
            f"waiting to serve as {name} ({self.directory.problem}). Next step: if this persists, check that every "
            "shard runs on its own data directory, and that --directory lists the peer addresses of shard 0"
        )

    def accept(self, channel: Channel, deployment_id: str) -> None:
        """Serve a link that a node of another shard has opened. Without a deployment ID, serve only the directory."""
        if deployment_id:
            self._links.accept(channel, self.local, self.calls)
        else:
            calls = self.calls.restricted_to(REGISTER, WATCH)
            self._links.accept(channel, cast("ShardService", NoStreams()), calls)

    def drain(self) -> None:
        """Ask the nodes of other shards to move their links to another member."""
        self._links.drain()

    async def aclose(self, timeout_s: float) -> None:
        """Wait up to ``timeout_s`` for the results of the writes to other shards, and then close all links."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        await self._links.aclose()
        while any(client.pending_writes for client in self.clients.values()) and loop.time() < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(DRAIN_POLL_S)
        await asyncio.gather(*(client.aclose() for client in (*self.clients.values(), self._seed_client)))

    # ------------------------------------------------------------------------------------------------------- directory

    def _directory_shard_client(self, shard: int) -> ShardClient:
        return self.clients[shard] if self.directory.deployment_id else self._seed_client

    def _on_directory_change(self) -> None:
        self._has_registered.set()
        if self.directory.current is not None:
            self._has_adopted_directory.set()
        self._serve_if_entitled()  # At once, because the other shards start to route to this one.
        self._notify()

    async def _close_seed_client(self) -> None:
        await self._has_adopted_directory.wait()
        await self._seed_client.aclose("this node has learned its deployment ID")

    # ------------------------------------------------------------------------------------------------------ assignment

    @property
    def _is_recovered(self) -> bool:
        return self._group.view.group_state().highest_lost_generation > 0

    @property
    def _is_assigned(self) -> bool:
        return is_assigned(self._group.view.group_state(), self.shard, self._slots.shard_count)

    async def _commit_slots(self) -> None:
        """Commit the shard's assignment if it has none.

        A shard registers first, so that a cluster that the directory refuses never serves. Shard 0 cannot, because the
        directory is in one of its slots. No shard serves until all have registered: a shard 0 that was lost or restored
        alone starts a new deployment, in which the other shards never register.
        """
        try:
            while not self._serve_if_entitled():
                if self.shard == 0 and self._leads_unassigned_group:
                    await self._check_no_other_deployment()
                    await assign_slots(self._group, self.shard, self._slots)
                elif self.shard > 0 and self.directory.current is not None and not self._is_assigned:
                    await assign_slots(self._group, self.shard, self._slots, self.directory.deployment_id)
                else:
                    await asyncio.sleep(RETRY_INTERVAL_S)
        except ConfigError as error:
            self._on_fatal(error)

    @property
    def _leads_unassigned_group(self) -> bool:
        return self._driver.status().is_active_leader and self._group.view.group_state().shard_count == 1

    async def _check_no_other_deployment(self) -> None:
        """Raise ConfigError if a seed accepts a link. Members of this cluster accept none before it has slots."""

        async def accepts_link(seed: str) -> bool:
            try:
                (await self._dial_seed(seed)).close()
            except OSError:
                return False
            return True

        answers = await asyncio.gather(*map(accepts_link, self._seeds))
        if any(answers) and self._leads_unassigned_group:
            seed = self._seeds[answers.index(True)]
            raise ConfigError(
                f"cannot create shard 0: another cluster serves that shard at {seed}. Next step: correct --shard or "
                f"--directory, or start this node with a new --data-dir and --join {seed}"
            )

    def _serve_if_entitled(self) -> bool:
        """Start to serve the shard's slots if this node's cluster is entitled to them. Raises ConfigError."""
        if not self._may_serve.is_set() and self._is_assigned and self._is_registered:
            if self.shard > 0 and not self.directory.is_confirmed:
                fields = {"reason": self.directory.problem}
                log.warning("serving without a confirmation from shard 0", extra={"fields": fields})
            self._group.is_awaiting_slots = False
            self._may_serve.set()
            self._notify()
        return self._may_serve.is_set()

    @property
    def _is_registered(self) -> bool:
        """Whether this node counts as a registered member of its shard.

        The old data directories of a moved shard also have the assignment and a cached directory, and the writes that
        they acknowledge are lost. A node therefore relies on its stored state only if shard 0 does not answer.
        """
        directory = self.directory
        if self.shard == 0 or directory.is_confirmed:
            return directory.current is not None
        if directory.has_shard_0_answered or not self._is_confirmation_overdue:
            return False
        # The assignment implies a registration, unless the data was inherited from another cluster.
        return directory.current is not None or not self._is_recovered

    async def _time_out_confirmation(self) -> None:
        await asyncio.sleep(CONFIRMATION_TIMEOUT_S)
        self._is_confirmation_overdue = True

    # -------------------------------------------------------------------------------------------------------- topology

    def subscribe(self, listener: Callable[[], None]) -> None:
        """Call ``listener`` whenever the result of ``describe`` may have changed because of another shard."""
        self._listeners.append(listener)

    @property
    def deployment_id(self) -> str:
        """The ID of the deployment that this node serves. Empty if it serves nothing yet."""
        if self.directory.current is None and self._may_serve.is_set():
            return self._group.view.group_state().deployment
        return self.directory.deployment_id

    def describe(self) -> pb.TopologyResponse:
        """Return the fields of the topology that describe the deployment."""
        topology = pb.TopologyResponse(shard=self.shard)
        state = self._group.view.group_state()
        # A joining member learns the origin only with its shard's state. Without it, it would reject pinned clients.
        if state.shard_count > 1 and self.deployment_id:
            topology.deployment = self.deployment_id
            topology.origin = state.origin
        directory = self.directory.current
        for number in range(self._slots.shard_count):
            members = self._members() if number == self.shard else self.directory.members_of(number)
            leader, term = self._leader_of(number)
            topology.shards.add(
                number=number,
                cluster=directory.shards[number].cluster if directory is not None else "",
                slots=[pb.SlotRange(start=r.start, end=r.end) for r in self._slots.ranges_of(number)],
                nodes=[pb.Node(name=m.node, target=m.client_address) for m in members if m.client_address],
                leader=leader,
                term=term,
            )
        return topology

    def _leader_of(self, shard: int) -> tuple[str, int]:
        """Return the name of the shard's leader, or an empty string if it is unknown, and the term."""
        if shard == self.shard:
            return self._group.leader or "", self._group.term
        client = self.clients[shard]
        if (status := client.status) is None:
            return "", 0
        members = self.directory.members_of(shard) if client.is_connected else ()
        return next((member.node for member in members if member.peer_address == status.leader), ""), status.term

    def _notify(self) -> None:
        for listener in self._listeners:
            listener()

    def _peer_addresses(self, shard: int) -> list[str]:
        if not self.directory.deployment_id:
            return []  # The seeds may belong to a deployment that refuses this node's cluster.
        registered = [member.peer_address for member in self.directory.members_of(shard) if member.peer_address]
        return list(dict.fromkeys([*registered, *self._seeds])) if shard == 0 else registered

    def _members(self) -> list[ShardMember]:
        """Return the members of this shard. One that is not connected keeps its registered description."""
        known = {member.node: member for member in self.directory.members_of(self.shard)}
        known |= self._connected_members().items()
        return [
            replace(known.get(member.node) or ShardMember(member.node, member.address, ""), is_voter=member.is_voter)
            for member in self._driver.status().membership.members
        ]

    def _members_to_register(self) -> list[ShardMember] | None:
        has_directory_slot = self.shard > 0 or self._is_assigned
        return self._members() if self._driver.status().is_active_leader and has_directory_slot else None

    def _link_status(self) -> ShardStatus:
        members = self._connected_members()
        return member_status(
            self._group,
            self.local,
            lambda node: members[node].peer_address if node in members else "",
            ignores_slots=self.shard == 0,  # Shard 0 takes registrations before it serves.
        )

    def forwarding_status(self, shard: int) -> ShardStatus:
        """Return the status of another shard, for a gateway that reaches it through this node."""
        client = self.clients.get(shard)
        if client is None or (status := client.status) is None or not client.is_connected:
            return UNAVAILABLE
        addresses = {member.peer_address: member.client_address for member in self.directory.members_of(shard)}
        return replace(status, is_leader=False, leader=addresses.get(status.leader, ""))
