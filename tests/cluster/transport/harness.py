"""Test nodes that consist of only a peer transport on loopback. Run as a script, this module is one such node."""

import asyncio
import json
import random
import subprocess
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager

import uvloop

from durable_streams_cluster.common.clock import Clock, SystemClock
from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import PeerLimits
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.net.tls import TlsReloader
from durable_streams_cluster.replica.bootstrap import BootstrapInfo
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.transport.dialer import Backoff, Dialer
from durable_streams_cluster.transport.handshake import HandshakeError, PeerIdentity, PeerValidator, RejectionReason
from durable_streams_cluster.transport.listener import PeerRpcHandler
from durable_streams_cluster.transport.peers import TcpTransport, TransportHandlers
from durable_streams_cluster.transport.rpc_codec import MembershipRequest
from durable_streams_cluster.transport.send_queue import Lane
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse, NodeStatusResponse
from tests.support.server_process import ROOT

UNREACHABLE = Address("127.0.0.1", 1)
TIMEOUT_S = 20.0
"""Upper bound on any wait. It only fails a hung test; no assertion depends on it."""


class FirstInstanceOnly:
    """A ``PeerValidator`` that admits only the first data directory seen under each node name."""

    def __init__(self) -> None:
        self._instance_ids: dict[NodeId, int] = {}

    def __call__(self, identity: PeerIdentity) -> HandshakeError | None:
        first_id = self._instance_ids.setdefault(identity.node, identity.instance_id)
        if first_id != identity.instance_id:
            text = f"{identity.node} had instance ID {first_id}, but now has {identity.instance_id}"
            return HandshakeError(RejectionReason.INSTANCE_ID, text)
        return None


class RejectingRpcHandler:
    """A ``PeerRpcHandler`` that rejects every RPC."""

    def on_bootstrap_info(self, info: BootstrapInfo) -> BootstrapInfo:
        raise ValueError("RPCs are not supported")

    async def change_membership(
        self, request: MembershipRequest, cluster: str, *, forwarded: bool
    ) -> MemberChangeResponse:
        return MemberChangeResponse(result=MemberChangeResponse.NO_LEADER, message="RPCs are not supported")

    def get_status(self, cluster: str) -> NodeStatusResponse:
        raise Unavailable("RPCs are not supported")


class Node:
    """A transport whose callbacks are recorded, so that a test can wait for them."""

    def __init__(
        self,
        name: str,
        *peers: str,
        cluster: str = "c1",
        instance_id: int = 1,
        limits: PeerLimits | None = None,
        host: str = "127.0.0.1",
        port: int = 0,
        accept: PeerValidator | None = None,
        rpc_handler: PeerRpcHandler | None = None,
        certificates: TlsReloader | None = None,
        clock: Clock | None = None,
    ) -> None:
        self.id = NodeId(name)
        self.identity = PeerIdentity(cluster, self.id, instance_id)
        self.received: defaultdict[NodeId, list[bytes]] = defaultdict(list)
        self.sender_instances: set[tuple[NodeId, int]] = set()
        self.lost: list[NodeId] = []
        self.connected: list[NodeId] = []
        self.moved: list[tuple[NodeId, str]] = []
        self.stale_notices: list[tuple[NodeId, str]] = []
        self.duplicate_notices: list[tuple[NodeId, str]] = []
        self.removal_notices: list[NodeId] = []
        self.backoffs: list[float] = []
        self.backoff_expires = True
        """If false, every backoff sleep lasts forever."""
        self.metrics = Metrics()
        self._peers = {NodeId(peer): UNREACHABLE for peer in peers}
        self._changed = asyncio.Event()
        handlers = TransportHandlers(
            on_payload=self._on_payload,
            on_lost=self._on_lost,
            on_connected=self._on_connected,
            accept=accept or FirstInstanceOnly(),
            on_moved=self._on_moved,
            rpc=rpc_handler or RejectingRpcHandler(),
            on_stale_data_dir=self._on_stale_data_dir,
            on_removed=self._on_removed,
            on_duplicate=self._on_duplicate,
        )
        self.transport = TcpTransport(
            self.identity,
            Address(host, port),
            handlers,
            metrics=self.metrics,
            backoff=Backoff(clock=clock or SystemClock(), rng=random.Random(name), sleep=self._sleep),
            limits=limits,
            certificates=certificates,
        )

    @property
    def address(self) -> Address:
        return Address("127.0.0.1", self.transport.port)

    async def start(self) -> None:
        """Listen, and dial the configured peers at an unreachable address."""
        await self.transport.start()
        self.transport.set_members(self._peers)

    def dialers(self, peer: NodeId) -> dict[Lane, Dialer]:
        return {lane: self.transport._dialers[peer, lane] for lane in Lane}

    def send(self, to: Node, payload: bytes, lane: Lane = Lane.RAFT) -> bool:
        return self.transport.send(to.id, payload, lane)

    def dial(self, other: Node) -> None:
        self.transport.update_address(other.id, other.address)

    def join_cluster(self, *others: Node, cluster: str = "c1") -> None:
        """Join a cluster with ``others`` and advertise this node's address."""
        identity = PeerIdentity(cluster, self.id, self.identity.instance_id, str(self.address))
        self.transport.join_cluster(identity, {other.id: other.address for other in others})

    def error(self, other: str, lane: Lane = Lane.RAFT) -> str:
        return self.dialers(NodeId(other))[lane].last_error

    def is_connected(self, other: Node) -> bool:
        return all(lane.is_connected for lane in self.dialers(other.id).values())

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until the condition holds, rechecking it after every transport callback."""
        async with asyncio.timeout(TIMEOUT_S):
            while not condition():
                self._changed.clear()
                await self._changed.wait()

    def _on_payload(self, sender: NodeId, instance_id: int, payload: bytes) -> None:
        self.received[sender].append(payload)
        self.sender_instances.add((sender, instance_id))
        self._changed.set()

    def _on_lost(self, peer: NodeId) -> None:
        self.lost.append(peer)
        self._changed.set()

    def _on_connected(self, peer: NodeId) -> None:
        self.connected.append(peer)
        self._changed.set()

    def _on_moved(self, peer: NodeId, address: str) -> None:
        self.moved.append((peer, address))
        self._changed.set()

    def _on_duplicate(self, peer: NodeId, reason: str) -> None:
        self.duplicate_notices.append((peer, reason))
        self._changed.set()

    def _on_stale_data_dir(self, peer: NodeId, reason: str) -> None:
        self.stale_notices.append((peer, reason))
        self._changed.set()

    def _on_removed(self, peer: NodeId) -> None:
        self.removal_notices.append(peer)
        self._changed.set()

    async def _sleep(self, seconds: float) -> None:
        self.backoffs.append(seconds)
        self._changed.set()
        if not self.backoff_expires:
            await asyncio.Event().wait()
        # Sleep enough to avoid a busy loop. The shorter sleep affects only the duration of the tests.
        await asyncio.sleep(seconds / 50)


@asynccontextmanager
async def started(*nodes: Node) -> AsyncIterator[None]:
    """Start the nodes and give each one the addresses of its configured peers."""
    try:
        for node in nodes:
            await node.start()
        for node in nodes:
            for other in nodes:
                if other.id in node.transport.addresses:
                    node.dial(other)
        yield
    finally:
        for node in nodes:
            await node.transport.stop()


@asynccontextmanager
async def connected(*nodes: Node) -> AsyncIterator[None]:
    """Start the nodes and wait until all connections are open."""
    async with started(*nodes):
        for node in nodes:
            for other in nodes:
                if other is not node:
                    await node.until(lambda node=node, other=other: node.is_connected(other))  # type: ignore[misc]
        yield


async def main(peer: Address, limits: PeerLimits) -> None:
    """Run as n2, a peer of n1, until standard input closes. Print the port first."""
    loop = asyncio.get_running_loop()
    ended = asyncio.Event()
    loop.add_reader(sys.stdin, ended.set)
    node = Node("n2", "n1", limits=limits)
    async with started(node):
        node.transport.update_address(NodeId("n1"), peer)
        print(node.transport.port, flush=True)
        await ended.wait()


@contextmanager
def peer_process(peer: Address, limits: dict[str, float]) -> Iterator[tuple[subprocess.Popen[str], Address]]:
    """Run ``main`` in a subprocess, and yield the process and its address."""
    command = [sys.executable, "-m", __name__, str(peer.port), json.dumps(limits)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=ROOT, text=True) as child:
        try:
            assert child.stdout is not None
            yield child, Address("127.0.0.1", int(child.stdout.readline()))
        finally:
            child.kill()


if __name__ == "__main__":
    uvloop.run(main(Address("127.0.0.1", int(sys.argv[1])), PeerLimits(**json.loads(sys.argv[2]))))
