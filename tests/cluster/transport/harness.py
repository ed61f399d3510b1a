"""Test nodes that consist of only a peer transport on loopback. Run as a script, this module is one such node."""

import asyncio
import json
import random
import subprocess
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import uvloop

from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import PeerLimits
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.net.tls import Certificates
from durable_streams_cluster.replica.bootstrap import Said
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.transport.handshake import Reason, Refused
from durable_streams_cluster.transport.listener import PeerRpcHandler
from durable_streams_cluster.transport.peers import (
    Accept,
    Backoff,
    Handlers,
    Identity,
    Kind,
    Lane,
    Peers,
)
from durable_streams_cluster.transport.rpc_codec import Asked
from durable_streams_proto.v1.peer_pb2 import MemberChangeResponse, NodeStatusResponse
from tests.support.server_process import ROOT

NOWHERE = Address("127.0.0.1", 1)
PATIENCE_S = 20.0
"""Upper bound on any wait. It only fails a hung test; no assertion depends on it."""


Loop = Callable[[], asyncio.AbstractEventLoop]


def run(test: Coroutine[Any, Any, None], loop: Loop = uvloop.new_event_loop) -> None:
    """Run a test on uvloop, as nodes do, and assert that it leaks no tasks."""

    async def alone() -> None:
        async with asyncio.timeout(2 * PATIENCE_S):
            await test
        others = asyncio.all_tasks() - {asyncio.current_task()}
        assert not others or not (await asyncio.wait(others, timeout=PATIENCE_S))[1]

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(alone())


class FirstIncarnation:
    """An ``Accept`` that admits only the first data directory seen under each node name."""

    def __init__(self) -> None:
        self._known: dict[NodeId, int] = {}

    def __call__(self, identity: Identity) -> Refused | None:
        known = self._known.setdefault(identity.node, identity.incarnation)
        if known != identity.incarnation:
            text = f"{identity.node} had instance ID {known}, but now has {identity.incarnation}"
            return Refused(Reason.INCARNATION, text)
        return None


class NoQuestions:
    """A ``PeerRpcHandler`` that rejects every RPC."""

    def introduced(self, said: Said) -> Said:
        raise ValueError("RPCs are not supported")

    async def change(self, wish: Asked, cluster: str, *, handed_on: bool) -> MemberChangeResponse:
        return MemberChangeResponse(result=MemberChangeResponse.NO_LEADER, message="RPCs are not supported")

    def report(self, cluster: str) -> NodeStatusResponse:
        raise Unavailable("RPCs are not supported")


class Node:
    """A transport whose callbacks are recorded, so that a test can wait for them."""

    def __init__(
        self,
        name: str,
        *peers: str,
        cluster: str = "c1",
        incarnation: int = 1,
        limits: PeerLimits | None = None,
        host: str = "127.0.0.1",
        port: int = 0,
        accept: Accept | None = None,
        questions: PeerRpcHandler | None = None,
        certificates: Certificates | None = None,
    ) -> None:
        self.id = NodeId(name)
        self.identity = Identity(cluster, self.id, incarnation)
        self.received: defaultdict[NodeId, list[bytes]] = defaultdict(list)
        self.incarnations: set[tuple[NodeId, int]] = set()
        self.lost: list[NodeId] = []
        self.connected: list[NodeId] = []
        self.moved: list[tuple[NodeId, str]] = []
        self.told_old: list[tuple[NodeId, str]] = []
        self.told_removed: list[NodeId] = []
        self.pauses: list[float] = []
        self.pauses_end = True
        """If false, every backoff sleep lasts forever."""
        self.metrics = Metrics()
        self._changed = asyncio.Event()
        handlers = Handlers(
            on_payload=self._on_payload,
            on_lost=self._on_lost,
            on_connected=self._on_connected,
            accept=accept or FirstIncarnation(),
            on_moved=self._on_moved,
            rpc=questions or NoQuestions(),
            on_stale_data_dir=self._on_told_old,
            on_removed=self._on_told_removed,
        )
        self.peers = Peers(
            self.identity,
            Address(host, port),
            {NodeId(peer): NOWHERE for peer in peers},
            handlers,
            metrics=self.metrics,
            backoff=Backoff(rng=random.Random(name), pause=self._pause),
            limits=limits,
            certificates=certificates,
        )

    @property
    def address(self) -> Address:
        return Address("127.0.0.1", self.peers.port)

    def send(self, to: "Node", payload: bytes, kind: Kind = Kind.RAFT) -> bool:
        return self.peers.send(to.id, payload, kind)

    def dials(self, other: "Node") -> None:
        self.peers.readdress(other.id, other.address)

    def belong(self, *others: "Node", cluster: str = "c1") -> None:
        """Join a cluster with ``others`` and advertise this node's address."""
        identity = Identity(cluster, self.id, self.identity.incarnation, str(self.address))
        self.peers.belong(identity, {other.id: other.address for other in others})

    def error(self, other: str, lane: Lane = Lane.RAFT) -> str:
        return self.peers.status()[NodeId(other)][lane].last_error

    def is_connected(self, other: "Node") -> bool:
        return all(lane.connected for lane in self.peers.status()[other.id].values())

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until the condition holds, rechecking it after every transport callback."""
        async with asyncio.timeout(PATIENCE_S):
            while not condition():
                self._changed.clear()
                await self._changed.wait()

    def _on_payload(self, sender: NodeId, incarnation: int, payload: bytes) -> None:
        self.received[sender].append(payload)
        self.incarnations.add((sender, incarnation))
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

    def _on_told_old(self, peer: NodeId, why: str) -> None:
        self.told_old.append((peer, why))
        self._changed.set()

    def _on_told_removed(self, peer: NodeId) -> None:
        self.told_removed.append(peer)
        self._changed.set()

    async def _pause(self, seconds: float) -> None:
        self.pauses.append(seconds)
        self._changed.set()
        if not self.pauses_end:
            await asyncio.Event().wait()
        # Sleep enough to avoid a busy loop. The shorter sleep affects only the duration of the tests.
        await asyncio.sleep(seconds / 50)


@asynccontextmanager
async def started(*nodes: Node) -> AsyncIterator[None]:
    """Start the nodes and give each one the addresses of its configured peers."""
    try:
        for node in nodes:
            await node.peers.start()
        for node in nodes:
            for other in nodes:
                if other.id in node.peers.status():
                    node.dials(other)
        yield
    finally:
        for node in nodes:
            await node.peers.stop()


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
    loop, ended = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(sys.stdin, ended.set)
    node = Node("n2", "n1", limits=limits)
    async with started(node):
        node.peers.readdress(NodeId("n1"), peer)
        print(node.peers.port, flush=True)
        await ended.wait()


@contextmanager
def process(peer: Address, limits: dict[str, float]) -> Iterator[tuple[subprocess.Popen[str], Address]]:
    """Run ``main`` in a subprocess, and yield the process and its address."""
    command = [sys.executable, "-m", __name__, str(peer.port), json.dumps(limits)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=ROOT, text=True) as child:
        try:
            assert child.stdout is not None
            yield child, Address("127.0.0.1", int(child.stdout.readline()))
        finally:
            child.kill()


if __name__ == "__main__":
    run(main(Address("127.0.0.1", int(sys.argv[1])), PeerLimits(**json.loads(sys.argv[2]))))
