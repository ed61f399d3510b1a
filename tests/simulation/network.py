"""Simulated peer network with one connection per direction, and seeded delay, loss, duplication and reordering.

Links have unlimited bandwidth unless a fault narrows them.
"""

import typing
from collections import Counter, deque
from collections.abc import Callable, Collection, Mapping
from random import Random
from typing import TYPE_CHECKING
from zlib import crc32

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import PeerLimits
from durable_streams_cluster.config.schema import Address, parse_address
from durable_streams_cluster.raft import Message
from durable_streams_cluster.replica.messages import Envelope
from durable_streams_cluster.transport import codec
from durable_streams_cluster.transport.failures import Outage
from durable_streams_cluster.transport.handshake import PeerIdentity, RejectionReason
from durable_streams_cluster.transport.listener import OnLink
from durable_streams_cluster.transport.peers import TransportHandlers
from durable_streams_cluster.transport.send_queue import Lane, SendQueue
from durable_streams_cluster.transport.transfers import TransferTracker
from tests.simulation.loop import VirtualLoop, context_of

if TYPE_CHECKING:
    from tests.simulation.node import NodeProcess

Link = tuple[NodeId, NodeId]
RAFT_MESSAGES = typing.get_args(Message)
SEND_QUEUES = {lane: SendQueue(lane, PeerLimits()) for lane in Lane}
"""Production send queues, used only to validate payloads. Nothing is added to them."""
FAILURE_DETECTION_S = (1.0, 2.5)
"""Range of the time after which both ends detect that a connection is dead."""
LATE_DELAY_S = (10.0, 14.0)
"""Range of the delay of a late message. The longest timeout, that of a routed write, is 9 s in the simulation."""
TRANSMIT_INTERVAL_S = 0.02
"""Interval at which a slow network transmits a slice of its backlog."""


class LinkConditions:
    """Latency and fault rates of all links, selected by the seed."""

    def __init__(self, random: Random, *, lossy: bool) -> None:
        self.min_latency_s = random.choice((0.0001, 0.0005, 0.002))
        self.jitter_s = random.choice((0.0003, 0.002, 0.02, 0.06))
        self.loss_rate = random.choice((0.0, 0.02, 0.05, 0.2)) if lossy else 0.0
        self.duplication_rate = random.choice((0.0, 0.05, 0.3)) if lossy else 0.0
        self.reorder_rate = random.choice((0.0, 0.1, 1.0)) if lossy else 0.0


class Backlog:
    """The payloads that wait on one lane of a slow network."""

    def __init__(self, since_s: float) -> None:
        self.since_s = since_s
        self.payloads: deque[bytes] = deque()
        self.transmitted_bytes = 0.0
        """The part of the first payload that has been transmitted."""


class Connection:
    """A one-way connection from a dialer to a listener."""

    def __init__(self, dialer: SimTransport, listener: SimTransport) -> None:
        self.dialer = dialer
        self.listener = listener
        self.sender = dialer.identity
        self.delivers = True
        """Whether the messages in flight on this connection are still delivered."""
        self.backlogs: dict[Lane, Backlog] = {}


class SimTransport:
    """One process's network endpoint. Replaces ``transport.peers.TcpTransport``."""

    def __init__(
        self, process: NodeProcess, address: Address, identity: PeerIdentity, handlers: TransportHandlers
    ) -> None:
        self.process = process
        self.address = address
        self.identity = identity
        self.handlers = handlers
        self.network = process.node.world.network
        self.is_open = False
        self.transfers = TransferTracker(PeerLimits().keepalive_s)
        self.addresses: Mapping[NodeId, Address] = {}

    @property
    def node(self) -> NodeId:
        return self.identity.node

    @property
    def port(self) -> int:
        return self.address.port

    async def start(self) -> None:
        self.is_open = True
        self.network.transports[self.node] = self

    async def stop(self) -> None:
        self.network.detach(self.node)

    def accept_links(self, on_link: OnLink) -> None:
        """Do nothing: ``sharding.channels`` hands links to the node without the peer port's framing."""

    def join_cluster(self, identity: PeerIdentity, addresses: Mapping[NodeId, Address]) -> None:
        self.identity = identity
        self.set_members(addresses)

    def set_members(self, addresses: Mapping[NodeId, Address]) -> None:
        self.network.revalidate_connections(self)
        self._dial({**addresses, **self.advertised_addresses})

    def add_discovered_peer(self, peer: PeerIdentity) -> None:
        address = parse_address(peer.address)
        if self.addresses.get(peer.node) != address:
            self._dial({**self.addresses, peer.node: address})
            self.handlers.on_moved(peer.node, peer.address)

    def _dial(self, addresses: Mapping[NodeId, Address]) -> None:
        before = self.addresses
        self.addresses = dict(addresses)
        for node in before | self.addresses:
            if before.get(node) == self.addresses.get(node):
                continue
            self.network.close((self.node, node))
            if node in self.addresses:
                self.network.dial(self, node)

    @property
    def connected_peers(self) -> Collection[PeerIdentity]:
        return [connection.sender for connection in self.network.connections.values() if connection.listener is self]

    @property
    def advertised_addresses(self) -> Mapping[NodeId, Address]:
        return {peer.node: parse_address(peer.address) for peer in self.connected_peers}

    @property
    def client_addresses(self) -> Mapping[NodeId, str]:
        return {}

    def is_connected(self, node: NodeId) -> bool:
        return (self.node, node) in self.network.connections

    def outages(self) -> Mapping[NodeId, Outage]:
        """Return none. Only the readiness check uses outages, and simulated clients ignore readiness."""
        return {}

    def send(self, to: NodeId, payload: bytes, lane: Lane) -> bool:
        return self.network.send(self, to, payload, lane)

    def broadcast(self, payload: bytes) -> None:
        raise AssertionError("no workload publishes broadcast messages")

    def transferring_peers(self) -> Collection[NodeId]:
        return self.transfers.active_peers()


class Network:
    """The links between all nodes."""

    def __init__(self, loop: VirtualLoop, random: Random, conditions: LinkConditions) -> None:
        self._loop = loop
        self._random = random
        self.conditions = conditions
        self._outside = context_of(None)
        self.transports: dict[NodeId, SimTransport] = {}
        self.connections: dict[Link, Connection] = {}
        """Open connections. A blocked link keeps its connection until the failure is detected."""
        self.blocked: dict[Link, int] = {}
        """Blocked links, each with the number of faults that block it."""
        self.extra_latency_s: dict[Link, float] = {}
        """Extra latency per link, in seconds."""
        self.late_rate: dict[Link, float] = {}
        """The share of each link's messages that are delayed by ``LATE_DELAY_S``."""
        self.bytes_per_s: dict[Link, float] = {}
        """Bandwidth of the slow networks."""
        self.sent_bytes: Counter[Link] = Counter()
        self._last_arrival_s: dict[tuple[NodeId, NodeId, Lane], float] = {}
        self.digest = 0
        self.counts = {"delivered": 0, "lost": 0, "duplicated": 0, "reordered": 0, "late": 0, "rejected": 0}

    # ------------------------------------------------------------------------------------------------------ processes

    def detach(self, node: NodeId) -> None:
        """Close the connections of a dead process. The last messages that it sent may still arrive."""
        transport = self.transports.pop(node, None)
        if transport is None:
            return
        transport.is_open = False
        for link in list(self.connections):
            if link[1] == node:
                self.reset(link)
            elif link[0] == node:
                self.connections.pop(link).delivers = self._random.random() < 0.5

    def dial(self, transport: SimTransport, to: NodeId) -> None:
        """Open a connection after a delay, retrying until it succeeds."""
        self._loop.call_later(self._random.uniform(0.02, 0.5), self._connect, transport, to, context=self._outside)

    def _connect(self, transport: SimTransport, to: NodeId) -> None:
        link = (transport.node, to)
        if not transport.is_open or to not in transport.addresses or link in self.connections:
            return
        listener = self.find_listener(transport.addresses[to], transport.node)
        if (
            listener is None
            or transport.process.paused
            or listener.process.paused
            or self._is_handshake_rejected(transport, listener)
        ):
            self.dial(transport, to)
            return
        self.connections[link] = Connection(transport, listener)
        listener.process.context.run(listener.add_discovered_peer, transport.identity)
        self._notify(transport, transport.handlers.on_connected, to, 0.0)

    def _is_handshake_rejected(self, transport: SimTransport, listener: SimTransport) -> bool:
        """Return whether either side rejects the handshake, as ``transport.handshake`` would."""
        dialer_identity = transport.identity
        listener_identity = listener.identity
        if dialer_identity.cluster_id != listener_identity.cluster_id or not dialer_identity.cluster_id:
            return True
        rejection = listener.handlers.accept(dialer_identity)
        if rejection is not None and rejection.reason is RejectionReason.STALE_DATA_DIR:
            self._notify(
                transport, lambda node: transport.handlers.on_stale_data_dir(node, str(rejection)), listener.node, 0.0
            )
        is_rejected = rejection is not None or transport.handlers.accept(listener_identity) is not None
        self.counts["rejected"] += is_rejected
        return is_rejected

    def find_listener(self, address: Address, source: NodeId) -> SimTransport | None:
        """Return the transport that listens on ``address``, or None if there is none that ``source`` can reach."""
        listener = self.transports.get(NodeId(address.host))
        if listener is None or listener.address != address:
            return None
        link = (source, listener.node)
        return None if link in self.blocked or (link[1], link[0]) in self.blocked else listener

    # ---------------------------------------------------------------------------------------------------------- faults

    def reset(self, link: Link, delay_s: float = 0.001) -> None:
        """Reset a connection: drop its messages in flight, notify the sender, and redial."""
        connection = self.close(link)
        if connection is not None:
            self._notify(connection.dialer, connection.dialer.handlers.on_lost, link[1], delay_s)
            self.dial(connection.dialer, link[1])

    def close(self, link: Link) -> Connection | None:
        """Close and return the link's connection, if any, without notifying the dialer."""
        connection = self.connections.pop(link, None)
        if connection is not None:
            connection.delivers = False
        return connection

    def revalidate_connections(self, transport: SimTransport) -> None:
        """Reset the inbound connections whose handshake this process would now reject."""
        for link, connection in list(self.connections.items()):
            if connection.listener is transport and transport.handlers.accept(connection.sender) is not None:
                self.reset(link)

    def _notify(
        self, transport: SimTransport, callback: Callable[[NodeId], None], node: NodeId, delay_s: float
    ) -> None:
        def notify() -> None:
            if transport.is_open:
                callback(node)

        self._loop.call_later(delay_s, notify, context=transport.process.context)

    def block(self, link: Link, *, silent: bool) -> None:
        """Drop all messages on ``link``. Unless ``silent``, its connections are reset after a delay."""
        self.blocked[link] = self.blocked.get(link, 0) + 1
        if not silent:
            self._loop.call_later(
                self._random.uniform(*FAILURE_DETECTION_S), self._detect_failure, link, context=self._outside
            )

    def _detect_failure(self, link: Link) -> None:
        if link in self.blocked:
            self.reset(link)
            self.reset((link[1], link[0]))

    def unblock(self, link: Link, *, silent: bool) -> None:
        """Remove one block from ``link``. Messages were lost, so the connection is reset unless ``silent``."""
        remaining = self.blocked.pop(link) - 1
        if remaining:
            self.blocked[link] = remaining
        elif not silent:
            self.reset(link)

    # ------------------------------------------------------------------------------------------------------- messages

    def send(self, transport: SimTransport, to: NodeId, payload: bytes, lane: Lane) -> bool:
        """Queue a payload. Return False if there is no connection."""
        SEND_QUEUES[lane].check_size(payload)
        link = (transport.node, to)
        connection = self.connections.get(link)
        if connection is None:
            return False
        random = self._random
        conditions = self.conditions
        if link in self.blocked or (conditions.loss_rate and random.random() < conditions.loss_rate):
            self.counts["lost"] += 1
            return True
        self.sent_bytes[link] += len(payload)
        self._enqueue(link, connection, payload, lane)
        if conditions.duplication_rate and random.random() < conditions.duplication_rate:
            self._duplicate(link, connection, payload)
        return True

    def _duplicate(self, link: Link, connection: Connection, payload: bytes) -> None:
        """Duplicate the Raft messages in a payload. All other messages rely on at-most-once delivery."""
        raft_messages = [message for message in codec.unpack(payload).messages if isinstance(message, RAFT_MESSAGES)]
        for to, lane, duplicate in codec.pack(Envelope(link[1], message) for message in raft_messages):
            assert to == link[1]
            self.counts["duplicated"] += 1
            self._enqueue(link, connection, duplicate, lane)

    def _enqueue(self, link: Link, connection: Connection, payload: bytes, lane: Lane) -> None:
        if not connection.backlogs:
            if link not in self.bytes_per_s:
                self._schedule_delivery(link, connection, payload, lane)
                return
            self._loop.call_later(TRANSMIT_INTERVAL_S, self._transmit, link, connection, context=self._outside)
        connection.backlogs.setdefault(lane, Backlog(self._loop.now_s)).payloads.append(payload)

    def _transmit(self, link: Link, connection: Connection) -> None:
        """Transmit one interval's worth of the backlogs. The lanes share the bandwidth equally, as TCP flows do."""
        share_bytes = self.bytes_per_s.get(link, float("inf")) * TRANSMIT_INTERVAL_S / len(connection.backlogs)
        for lane, backlog in list(connection.backlogs.items()):
            backlog.transmitted_bytes += share_bytes
            while backlog.payloads and len(backlog.payloads[0]) <= backlog.transmitted_bytes:
                backlog.transmitted_bytes -= len(backlog.payloads[0])
                self._schedule_delivery(link, connection, backlog.payloads.popleft(), lane)
            if not backlog.payloads or not connection.delivers:
                del connection.backlogs[lane]
            elif self._loop.now_s - backlog.since_s >= PeerLimits().progress_interval_s:
                self._report_progress(link, connection)
        if connection.backlogs:
            self._loop.call_later(TRANSMIT_INTERVAL_S, self._transmit, link, connection, context=self._outside)

    def _report_progress(self, link: Link, connection: Connection) -> None:
        if link in self.blocked or connection.listener.process.paused:
            return
        self._notify(connection.listener, connection.listener.transfers.record_progress, link[0], 0.0)
        if (link[1], link[0]) not in self.blocked:
            self._notify(connection.dialer, connection.dialer.transfers.record_progress, link[1], 0.0)

    def _schedule_delivery(self, link: Link, connection: Connection, payload: bytes, lane: Lane) -> None:
        conditions = self.conditions
        when = self._loop.now_s + conditions.min_latency_s + self._random.random() * conditions.jitter_s
        when += self.extra_latency_s.get(link, 0.0)
        if link in self.late_rate and self._random.random() < self.late_rate[link]:
            when += self._random.uniform(*LATE_DELAY_S)
            self.counts["late"] += 1
        elif conditions.reorder_rate and self._random.random() < conditions.reorder_rate:
            when += self._random.random() * 4 * conditions.jitter_s
            self.counts["reordered"] += 1
        else:
            key = (*link, lane)
            when = self._last_arrival_s[key] = max(when, self._last_arrival_s.get(key, 0.0) + 1e-7)
        self._loop.call_at(when, self._deliver, link, connection, payload, context=connection.listener.process.context)

    def _deliver(self, link: Link, connection: Connection, payload: bytes) -> None:
        if not connection.delivers or not connection.listener.is_open or link in self.blocked:
            self.counts["lost"] += 1
            return
        self.counts["delivered"] += 1
        self.digest = crc32(
            payload, crc32(b"%r %s %s" % (self._loop.now_s, link[0].encode(), link[1].encode()), self.digest)
        )
        connection.listener.handlers.on_payload(link[0], connection.sender.instance_id, payload)
