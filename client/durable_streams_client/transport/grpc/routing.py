"""Node selection and discovery.

``Routes`` chooses the node for each call. ``NodeDiscovery`` adds the cluster's other nodes and tracks the leader.

An advertised address may lead somewhere else from this machine, even to another cluster. Discovery therefore calls each
new address and uses it only if the expected node of the expected cluster responds.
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

AVOIDED_S = 3.0
"""The time for which a failed node is skipped, if there is another one."""
DISCOVERY_DELAY_S = 0.5
"""The delay before discovery starts, so that short-lived clients skip it."""
PROBE_TIMEOUT_S = 2.5
"""The timeout of one identity probe."""
PROBE_INTERVAL_S = 60.0
"""The minimum time between two probes of one address."""
MAX_PROBES = 16
"""The maximum number of probes in that interval. A cluster has fewer nodes."""

Stub = Callable[[str], "StreamsAsyncStub"]
"""Returns the stub of a node, given its target."""
Metadata = Callable[[], tuple[tuple[str, str], ...]]
"""Returns the metadata for one call."""


class Routes:
    """Nodes of a cluster: those that were named or found, which of them failed when, and which one leads.

    One is asked until it fails, so that what is written to one stream keeps its order. Clients begin with different
    ones.
    """

    def __init__(self, targets: Sequence[str], first: int = 0) -> None:
        """``targets``: ``HOST:PORT`` of at least one node; ``first``: which to begin with, any number."""
        assert targets
        first %= len(targets)
        self._targets = [*targets[first:], *targets[:first]]
        self._failed: dict[str, float] = {}
        self.leader: str | None = None
        """The one that leads, if that is known: what is written there takes one hop less."""

    def add(self, target: str) -> None:
        """One more; those that were there come before it."""
        if target not in self._targets:
            self._targets.append(target)

    def choose_for_writes(self, now_s: float) -> str:
        """The one that leads, unless it failed or nobody is known to."""
        if self.leader is not None and now_s - self._failed.get(self.leader, -AVOIDED_S) >= AVOIDED_S:
            return self.leader
        return self.choose(now_s)

    def choose(self, now_s: float) -> str:
        """The one to ask now: that worked before, else the one that failed longest ago."""
        for target in self._targets:
            if now_s - self._failed.get(target, -AVOIDED_S) >= AVOIDED_S:
                return target
        return min(self._targets, key=lambda target: self._failed[target])

    def failed(self, target: str, now_s: float) -> None:
        """It did not answer, or said that it does not serve: others come before it."""
        self._failed[target] = now_s
        if self._targets[0] == target:
            self._targets.append(self._targets.pop(0))

    def worked(self, target: str) -> None:
        """It answered."""
        self._failed.pop(target, None)


class NodeDiscovery:
    """Watches the cluster topology and keeps a client's routes up to date."""

    def __init__(
        self, named: Sequence[str], routes: Routes, stub: Stub, metadata: Metadata, on_leader: Callable[[str], None]
    ) -> None:
        """No call is made yet.

        Args:
            named: targets that the user gave.
            routes: get those that are found.
            stub: gives that of a node, by its target.
            metadata: gives what goes with a call.
            on_leader: called with the target of the node that leads, whenever that is another one.
        """
        self._named = tuple(named)
        self._routes, self._stub, self._metadata, self._on_leader = routes, stub, metadata, on_leader
        self._cluster = ""
        self._targets: dict[str, str] = {}
        """Where each node is reached, by its name: those that have said so themselves."""
        self._asked: dict[str, float] = {}
        """When each target was asked who it is."""
        self._asking: dict[str, asyncio.Task[None]] = {}
        """By target."""
        self._last: pb.TopologyResponse | None = None
        self._running: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin, if that was not done before."""
        if self._running is None:
            self._running = asyncio.get_running_loop().create_task(self._run(), name="durable-streams-nodes")

    async def aclose(self) -> None:
        """Ask no more."""
        tasks = [*self._asking.values(), *([self._running] if self._running is not None else [])]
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
                await asyncio.sleep(backoff.wait_s())
                continue
            call = self._stub(target).WatchTopology(pb.TopologyRequest(), metadata=metadata)
            try:
                async for reply in call:
                    backoff.reset()
                    self._told(target, reply)
            except grpc.aio.AioRpcError as error:
                if error.code() is grpc.StatusCode.UNIMPLEMENTED:
                    return  # A server from before there was this.
                if error.code() is grpc.StatusCode.UNAVAILABLE:
                    self._routes.failed(target, now())
            finally:
                call.cancel()
            await asyncio.sleep(backoff.wait_s())

    def _told(self, target: str, reply: pb.TopologyResponse) -> None:
        """A node that is believed says who there is."""
        self._cluster = self._cluster or reply.cluster
        if reply.cluster != self._cluster:
            return
        self._believe(target, reply)
        self._last = reply
        unknown = [each for each in self._named if each not in self._targets.values()]
        told = [node.target for node in reply.nodes if self._is_news(node)]
        # Those that were named first: a node that is reached so is not dialed by another name, too.
        for each in unknown:
            self._probe(each, reply)
        if not any(each in self._asking for each in unknown):
            for each in told:
                self._probe(each, reply)
        self._follow_leader()

    def _is_news(self, node: pb.Node) -> bool:
        known = self._targets.get(node.name)
        return known != node.target and known not in self._named

    def _believe(self, target: str, reply: pb.TopologyResponse) -> None:
        known = self._targets.get(reply.node)
        if known not in self._named or target in self._named:
            self._targets[reply.node] = target
        self._routes.add(self._targets[reply.node])

    def _follow_leader(self) -> None:
        leader = self._targets.get(self._last.leader) if self._last is not None else None
        if leader is not None and leader != self._routes.leader:
            self._on_leader(leader)
        self._routes.leader = leader

    def _probe(self, target: str, topology: pb.TopologyResponse) -> None:
        now = asyncio.get_running_loop().time()
        self._asked = {each: asked_s for each, asked_s in self._asked.items() if now - asked_s < PROBE_INTERVAL_S}
        if target in self._asked or len(self._asked) >= MAX_PROBES:
            return
        self._asked[target] = now
        self._asking[target] = asyncio.get_running_loop().create_task(
            self._identify(target, topology), name="durable-streams-node"
        )

    async def _identify(self, target: str, topology: pb.TopologyResponse) -> None:
        """Check which node responds at a target, and use the target if it is the advertised one."""
        reply: object = None
        try:
            call = self._stub(target).WatchTopology(pb.TopologyRequest(), metadata=self._metadata())
            try:
                async with asyncio.timeout(PROBE_TIMEOUT_S):
                    reply = await call.read()
            finally:
                call.cancel()
        except (grpc.aio.AioRpcError, TimeoutError, UnavailableError):
            pass
        finally:
            del self._asking[target]
        topology = self._last or topology  # A newer one may have arrived during the call.
        if isinstance(reply, pb.TopologyResponse) and reply.cluster == self._cluster:
            expected = {node.target: node.name for node in topology.nodes}
            if target in self._named or expected.get(target) == reply.node:
                self._believe(target, reply)
        self._told(self._targets[topology.node], topology)
