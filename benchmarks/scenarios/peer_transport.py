"""Measure the throughput and latency of the peer transport between two processes.

The sender keeps its queue full and the receiver counts payloads. The benchmark prints one line of JSON per result:
payloads and MB per second at several sizes, and the round-trip time of a small payload, both on an idle connection and
during a bulk transfer.
"""

import argparse
import asyncio
import json
import subprocess
import sys
import time

import uvloop

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.telemetry.metrics import Metrics
from durable_streams_cluster.transport.handshake import PeerIdentity
from durable_streams_cluster.transport.peers import TcpTransport, TransportHandlers
from durable_streams_cluster.transport.send_queue import Lane
from tests.cluster.transport.harness import RejectingRpcHandler
from tests.support.server_process import free_ports

SENDER, RECEIVER = NodeId("sender"), NodeId("receiver")
ECHO, COUNT, REPORT = b"e", b"c", b"r"
ROUND_TRIPS = 2000


def ignore(*_: object) -> None:
    """Ignore a transport event, or accept any peer."""


class Endpoint:
    """The transport endpoint of one of the two processes."""

    def __init__(self, name: NodeId, peer: NodeId, port: int, peer_port: int) -> None:
        self.peer = peer
        self.connected = asyncio.Event()
        self.response: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self.received = 0
        self.open_streams = 0
        self._identity = PeerIdentity("bench", name, 1)
        self._peer_address = Address("127.0.0.1", peer_port)
        self.peers = TcpTransport(
            self._identity,
            Address("127.0.0.1", port),
            TransportHandlers(
                on_payload=self.on_payload,
                on_lost=ignore,
                on_connected=self.on_connected,
                accept=ignore,
                on_moved=ignore,
                rpc=RejectingRpcHandler(),
                on_stale_data_dir=ignore,
                on_duplicate=ignore,
                on_removed=ignore,
            ),
            metrics=Metrics(),
        )

    async def start(self) -> None:
        await self.peers.start()
        self.peers.join_cluster(self._identity, {self.peer: self._peer_address})

    def on_connected(self, _: NodeId) -> None:
        self.open_streams += 1
        if self.open_streams == len(Lane):
            self.connected.set()

    def on_payload(self, sender: NodeId, instance_id: int, payload: bytes) -> None:
        opcode = payload[:1]
        if opcode == COUNT:
            self.received += 1
        elif opcode == ECHO:
            self.peers.send(self.peer, b"a" + payload[1:], Lane.RAFT)
        elif opcode == REPORT:
            self.peers.send(self.peer, b"a%d" % self.received, Lane.RAFT)
            self.received = 0
        elif not self.response.done():
            self.response.set_result(payload[1:])

    async def request(self, payload: bytes, lane: Lane = Lane.RAFT) -> bytes:
        self.response = asyncio.get_running_loop().create_future()
        await self.send(payload, lane)
        return await self.response

    async def send(self, payload: bytes, lane: Lane) -> None:
        """Send a payload, waiting while the queue is full."""
        # The transport has no event for free space.
        while not self.peers.send(self.peer, payload, lane):  # noqa: ASYNC110
            await asyncio.sleep(0.0005)

    async def saturate(self, size: int, lane: Lane, deadline: float) -> int:
        payload, sent = COUNT + bytes(size - 1), 0
        while time.monotonic() < deadline:
            for _ in range(max(1, min(256, 1_000_000 // size))):
                await self.send(payload, lane)
                sent += 1
            await asyncio.sleep(0)
        return sent


async def measure_throughput(endpoint: Endpoint, size: int, lane: Lane, seconds: float) -> None:
    started = time.monotonic()
    sent = await endpoint.saturate(size, lane, started + seconds)
    received = int(await endpoint.request(REPORT, lane))
    elapsed_s = time.monotonic() - started
    assert received == sent, (received, sent)
    rates = {"payloads_per_s": round(sent / elapsed_s), "MB_per_s": round(sent * size / elapsed_s / 1e6, 1)}
    print(json.dumps({"test": "throughput", "bytes": size, "lane": lane.value, **rates}), flush=True)


async def measure_latency(endpoint: Endpoint, label: str, lane: Lane) -> None:
    latencies_s = []
    for _ in range(ROUND_TRIPS):
        started = time.perf_counter()
        await endpoint.request(ECHO + bytes(49), lane)
        latencies_s.append(time.perf_counter() - started)
    latencies_s.sort()
    percentiles = {
        f"p{percentile}_ms": round(latencies_s[len(latencies_s) * percentile // 100] * 1000, 3)
        for percentile in (50, 99)
    }
    print(json.dumps({"test": label, "bytes": 50, "lane": lane.value, **percentiles}), flush=True)


async def run_sender(seconds: float) -> None:
    ports = free_ports(2)
    command = [sys.executable, "-m", "benchmarks.scenarios.peer_transport", "--receive", *map(str, ports)]
    receiver = subprocess.Popen(command, stdin=subprocess.PIPE)  # noqa: ASYNC220
    endpoint = Endpoint(SENDER, RECEIVER, ports[1], ports[0])
    try:
        await endpoint.start()
        await endpoint.connected.wait()
        await measure_latency(endpoint, "round trip", Lane.RAFT)
        for size, lane in (
            (50, Lane.RAFT),
            (200, Lane.RAFT),
            (100_000, Lane.RAFT),
            (100_000, Lane.BULK),
        ):
            await measure_throughput(endpoint, size, lane, seconds)
        for background_lane in (Lane.BULK, Lane.RAFT):
            saturate_task = asyncio.create_task(endpoint.saturate(100_000, background_lane, time.monotonic() + 3600))
            await measure_latency(
                endpoint, f"round trip during 100 kB {background_lane.value} payloads", Lane.HEARTBEAT
            )
            saturate_task.cancel()
            await asyncio.wait({saturate_task})
    finally:
        await endpoint.peers.stop()
        assert receiver.stdin is not None
        receiver.stdin.close()
        receiver.wait(30)


async def run_receiver(port: int, peer_port: int) -> None:
    endpoint, stdin_closed = Endpoint(RECEIVER, SENDER, port, peer_port), asyncio.Event()
    asyncio.get_running_loop().add_reader(sys.stdin, stdin_closed.set)
    await endpoint.start()
    await stdin_closed.wait()
    await endpoint.peers.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=5.0, help="duration per throughput test (default %(default)s)")
    parser.add_argument("--receive", type=int, nargs=2, metavar="PORT", help=argparse.SUPPRESS)
    options = parser.parse_args()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(run_receiver(*options.receive) if options.receive else run_sender(options.seconds))


if __name__ == "__main__":
    main()
