"""Node selection and discovery.

``Routes`` chooses the node for each call. ``NodeDiscovery`` adds the cluster's other nodes and tracks the leader.

From the client's network, a node's advertised address may reach a different server, even one in another cluster.
Discovery therefore probes each new address and uses it only if the expected node of the expected cluster responds.
"""

import asyncio
from collections.abc import Callable, Sequence
from random import SystemRandom
from typing import TYPE_CHECKING

import grpc

from durable_streams_client._internal.retry import Backoff
from durable_streams_client.errors import UnavailableError
from durable_streams_proto.v1 import streams_pb2 as pb

if TYPE_CHECKING:
    from durable_streams_proto.v1.streams_pb2_grpc import StreamsAsyncStub

FAILURE_COOLDOWN_S = 3.0
"""The time for which a failed node is skipped, if there is another one."""
DISCOVERY_DELAY_S = 0.5
"""The delay before discovery starts, so that short-lived clients skip it."""
PROBE_TIMEOUT_S = 2.5
"""The timeout of one identity probe."""
PROBE_INTERVAL_S = 60.0
"""The minimum time between two probes of one address."""
MAX_PROBES = 16
"""The maximum number of addresses probed within ``PROBE_INTERVAL_S``. It exceeds the maximum cluster size."""

StubFactory = Callable[[str], "StreamsAsyncStub"]
"""A function that returns the stub for a target."""
MetadataProvider = Callable[[], tuple[tuple[str, str], ...]]
"""A function that returns the metadata for one call."""


class Routes:
    """The known nodes of a cluster, their recent failures, and the leader.

    Calls go to the same node until it fails, which keeps writes to a stream in order. Clients start at different nodes
    to spread the load.
    """

    def __init__(self, targets: Sequence[str], first: int = 0) -> None:
        """Start with the target at index ``first``, modulo the number of targets. ``targets`` must not be empty."""
        assert targets
        first %= len(targets)
        self._targets = [*targets[first:], *targets[:first]]
        self._failed_at_s: dict[str, float] = {}
        self.leader: str | None = None
        """The leader's target, if known. Writing to the leader saves a hop."""

    def add(self, target: str) -> None:
        """Add a target with the lowest priority, unless it is already known."""
        if target not in self._targets:
            self._targets.append(target)

    def choose_for_writes(self, now_s: float) -> str:
        """Return the leader if it is known and has not failed recently. Otherwise choose as for reads."""
        if (
            self.leader is not None
            and now_s - self._failed_at_s.get(self.leader, -FAILURE_COOLDOWN_S) >= FAILURE_COOLDOWN_S
        ):
            return self.leader
        return self.choose(now_s)

    def choose(self, now_s: float) -> str:
        """Return the first target without a recent failure, or else the one with the oldest failure."""
        for target in self._targets:
            if now_s - self._failed_at_s.get(target, -FAILURE_COOLDOWN_S) >= FAILURE_COOLDOWN_S:
                return target
        return min(self._targets, key=lambda target: self._failed_at_s[target])

    def mark_failed(self, target: str, now_s: float) -> None:
        """Record that a node was unreachable or unavailable, so that others are preferred."""
        self._failed_at_s[target] = now_s
        if self._targets[0] == target:
            self._targets.append(self._targets.pop(0))

    def mark_healthy(self, target: str) -> None:
        """Record that a node responded."""
        self._failed_at_s.pop(target, None)


class NodeDiscovery:
    """A watcher of the cluster topology that keeps a client's routes up to date."""

    def __init__(
        self,
        seeds: Sequence[str],
        routes: Routes,
        stub: StubFactory,
        metadata: MetadataProvider,
        on_leader: Callable[[str], None],
    ) -> None:
        """Configure discovery without starting it.

        Args:
            seeds: The targets that the user configured.
            routes: Receives the discovered targets.
            stub: Returns the stub for a target.
            metadata: Returns the metadata for a call.
            on_leader: Called with the leader's target whenever it changes.
        """
        self._seeds = tuple(seeds)
        self._routes, self._stub, self._metadata, self._on_leader = routes, stub, metadata, on_leader
        self._cluster = ""
        self._targets: dict[str, str] = {}
        """The verified target of each node, by node name."""
        self._probed_at_s: dict[str, float] = {}
        """The time of each target's last identity probe."""
        self._probes: dict[str, asyncio.Task[None]] = {}
        """The probes in flight, by target."""
        self._topology: pb.TopologyResponse | None = None
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start discovery unless it is already running."""
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._run(), name="durable-streams-nodes")

    async def aclose(self) -> None:
        """Stop discovery and cancel all probes."""
        tasks = [*self._probes.values(), *([self._task] if self._task is not None else [])]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    async def _run(self) -> None:
        now = asyncio.get_running_loop().time
        backoff = Backoff(SystemRandom().random)
        await asyncio.sleep(DISCOVERY_DELAY_S)
        while True:
            target = self._routes.choose(now())
            try:
                metadata = self._metadata()
            except UnavailableError:
                await asyncio.sleep(backoff.next_delay_s())
                continue
            call = self._stub(target).WatchTopology(pb.TopologyRequest(), metadata=metadata)
            try:
                async for response in call:
                    backoff.reset()
                    self._on_topology(target, response)
            except grpc.aio.AioRpcError as error:
                if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                    return  # The server is too old to report its topology.
                if error.code() is grpc.StatusCode.UNAVAILABLE:
                    self._routes.mark_failed(target, now())
            finally:
                call.cancel()
            await asyncio.sleep(backoff.next_delay_s())

    def _on_topology(self, target: str, response: pb.TopologyResponse) -> None:
        """Apply a topology from a verified node, and probe the targets that are not verified yet."""
        self._cluster = self._cluster or response.cluster
        if response.cluster != self._cluster:
            return
        self._add_verified(target, response)
        self._topology = response
        unverified_seeds = [address for address in self._seeds if address not in self._targets.values()]
        advertised = [node.target for node in response.nodes if self._needs_probe(node)]
        # Probe the seeds first, so that a node reachable through a seed is not also dialed at its advertised address.
        for address in unverified_seeds:
            self._probe(address, response)
        if not any(address in self._probes for address in unverified_seeds):
            for address in advertised:
                self._probe(address, response)
        self._update_leader()

    def _needs_probe(self, node: pb.Node) -> bool:
        current_target = self._targets.get(node.name)
        return current_target != node.target and current_target not in self._seeds

    def _add_verified(self, target: str, response: pb.TopologyResponse) -> None:
        current_target = self._targets.get(response.node)
        if current_target not in self._seeds or target in self._seeds:
            self._targets[response.node] = target
        self._routes.add(self._targets[response.node])

    def _update_leader(self) -> None:
        leader = self._targets.get(self._topology.leader) if self._topology is not None else None
        if leader is not None and leader != self._routes.leader:
            self._on_leader(leader)
        self._routes.leader = leader

    def _probe(self, target: str, topology: pb.TopologyResponse) -> None:
        now = asyncio.get_running_loop().time()
        self._probed_at_s = {
            address: probed_s for address, probed_s in self._probed_at_s.items() if now - probed_s < PROBE_INTERVAL_S
        }
        if target in self._probed_at_s or len(self._probed_at_s) >= MAX_PROBES:
            return
        self._probed_at_s[target] = now
        self._probes[target] = asyncio.get_running_loop().create_task(
            self._identify(target, topology), name="durable-streams-node"
        )

    async def _identify(self, target: str, topology: pb.TopologyResponse) -> None:
        """Check which node responds at a target, and use the target if it is the advertised one."""
        response: object = None
        try:
            call = self._stub(target).WatchTopology(pb.TopologyRequest(), metadata=self._metadata())
            try:
                async with asyncio.timeout(PROBE_TIMEOUT_S):
                    response = await call.read()
            finally:
                call.cancel()
        except (grpc.aio.AioRpcError, TimeoutError, UnavailableError):
            pass
        finally:
            del self._probes[target]
        topology = self._topology or topology  # A newer one may have arrived during the call.
        if isinstance(response, pb.TopologyResponse) and response.cluster == self._cluster:
            expected = {node.target: node.name for node in topology.nodes}
            if target in self._seeds or expected.get(target) == response.node:
                self._add_verified(target, response)
        self._on_topology(self._targets[topology.node], topology)
