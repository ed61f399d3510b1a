"""Simulated TCP connections for the links between shards.

They share the partitions, latency and bandwidth limits of the peer network. Unlike its messages, a frame is never lost
or reordered: it is retransmitted until it arrives or the connection ends.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING
from zlib import crc32

import msgspec

from durable_streams_cluster.config.schema import parse_address
from durable_streams_cluster.routing import endpoint
from durable_streams_cluster.routing.channel import MAX_FRAME_BYTES, Channel, Receiver
from durable_streams_cluster.routing.messages import ClientMessage, Write

if TYPE_CHECKING:
    from tests.simulation.sharding.process import ShardProcess

RETRANSMIT_S = (0.02, 0.2)
"""Range of the delay that a lost packet adds."""


class SimChannel:
    """One end of a connection."""

    def __init__(self, process: ShardProcess, peer: ShardProcess, random: Random) -> None:
        self._process = process
        self._random = random
        self._loop = process.node.world.loop
        self._network = process.node.world.network
        self.link = process.node.name, peer.node.name
        self.other: SimChannel
        self._is_closed = False
        self._receiver: Receiver | None = None
        self._inbox: deque[tuple[float, bytes | None]] = deque()
        """The earliest arrival time of each incoming frame. None is the end of the connection."""
        self._is_delivery_scheduled = False
        self._busy_until_s = 0.0
        process.channels[self] = None

    def start(self, receiver: Receiver) -> None:
        self._receiver = receiver
        self._schedule_delivery(0.0)

    def send(self, frame: bytes) -> None:
        assert len(frame) <= MAX_FRAME_BYTES
        if not self._is_closed:
            self._transmit(frame)

    def close(self) -> None:
        if not self._is_closed:
            self._transmit(None)
            self._is_closed = True
            self._process.channels.pop(self)

    def reset(self) -> None:
        """Drop the frames in transit, and report the end of the connection to both processes."""
        for end in (self, self.other):
            end._inbox.clear()
        self.close()
        self.other.close()
        for end in (self, self.other):
            end._receive(0.0, None)

    def abandon(self) -> None:
        """End the connection of a process that has died. Its last frames may be lost, and its peer may not notice."""
        if self._random.random() < 0.5:
            self.other._inbox.clear()
        self._is_closed = self._random.random() < 0.3
        self.close()

    def _transmit(self, frame: bytes | None) -> None:
        network = self._network
        random = self._random
        conditions = self._network.conditions
        self._busy_until_s = max(self._busy_until_s, self._loop.now_s)
        if frame is not None and self.link in network.bytes_per_s:
            self._busy_until_s += len(frame) / network.bytes_per_s[self.link]
        delay_s = conditions.min_latency_s + random.random() * conditions.jitter_s
        if conditions.loss_rate and random.random() < conditions.loss_rate:
            delay_s += random.uniform(*RETRANSMIT_S)
        if frame is not None and self._process.deployment.late_paths:
            delay_s += sum(self._process.deployment.delay_if_late(path, random) for path in _written_paths(frame))
        self.other._receive(self._busy_until_s + delay_s + network.extra_latency_s.get(self.link, 0.0), frame)

    def _receive(self, arrival_s: float, frame: bytes | None) -> None:
        if not self._process.ended:
            self._inbox.append((arrival_s, frame))
            self._schedule_delivery(0.0)

    def _schedule_delivery(self, not_before_s: float) -> None:
        if self._inbox and self._receiver is not None and not self._is_delivery_scheduled:
            self._is_delivery_scheduled = True
            self._loop.call_at(max(self._inbox[0][0], not_before_s), self._deliver, context=self._process.context)

    def _deliver(self) -> None:
        self._is_delivery_scheduled = False
        network = self._network
        now_s = self._loop.now_s
        if self.other.link in network.blocked:
            self._schedule_delivery(now_s + self._random.uniform(*RETRANSMIT_S))
            return
        if self._inbox and self._inbox[0][0] <= now_s and (receiver := self._receiver) is not None:
            _, frame = self._inbox.popleft()
            if frame is None:
                self._receiver = None
                self.close()
                receiver.on_closed("connection closed")
            elif not self._is_closed:
                network.digest = crc32(frame, crc32(b"%r" % now_s, network.digest))
                receiver.on_frame(frame)
        self._schedule_delivery(0.0)


def _written_paths(frame: bytes) -> list[str]:
    """Return the paths of the writes in a frame, if it is a batch of a client's messages."""
    try:
        messages = msgspec.msgpack.decode(frame[endpoint._HEADER.size :], type=list[ClientMessage])
    except msgspec.DecodeError:
        return []
    return [message.command.path for message in messages if isinstance(message, Write)]


async def dial(process: ShardProcess, shard: int, deployment_id: Callable[[], str], address: str) -> Channel:
    """Connect to a member of ``shard``, with the checks of ``routing.peer_link``. Raises ConnectionError."""
    node = process.node
    network = process.node.world.network
    peer_address = parse_address(address)
    await asyncio.sleep(2 * network.conditions.min_latency_s + node.random.random() * network.conditions.jitter_s)
    while {(node.name, peer_address.host), (peer_address.host, node.name)} & network.blocked.keys():  # noqa: ASYNC110
        await asyncio.sleep(1.0)  # The operating system repeats the SYN.
    listener = network.find_listener(peer_address, node.name)
    peer = listener.process if listener is not None else None
    if not isinstance(peer, type(process)) or not peer.is_serving or peer.node.cluster.shard != shard:
        raise ConnectionRefusedError("connection refused")
    if not (peer_id := peer.sharded.directory.registered_in) or deployment_id() not in ("", peer_id):
        raise ConnectionError("handshake rejected")
    random = Random(node.random.getrandbits(62))
    local = SimChannel(process, peer, random)
    remote = SimChannel(peer, process, random)
    local.other = remote
    remote.other = local
    node.world.loop.call_soon(peer.sharded.accept, remote, deployment_id(), context=peer.context)
    return local
