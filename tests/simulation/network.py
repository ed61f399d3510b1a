"""Simulated peer network with one connection per direction, and seeded delay, loss, duplication and reordering."""

import typing
from collections.abc import Callable, Mapping
from random import Random
from typing import TYPE_CHECKING
from zlib import crc32

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import PeerLimits
from durable_streams_cluster.config.schema import Address, parse_address
from durable_streams_cluster.raft import Message
from durable_streams_cluster.replica.messages import Addressed
from durable_streams_cluster.transport import codec
from durable_streams_cluster.transport.handshake import Reason
from durable_streams_cluster.transport.peers import Handlers, Identity
from durable_streams_cluster.transport.send_queue import Kind, Lane, Outbox
from tests.simulation.loop import VirtualLoop, context_of

if TYPE_CHECKING:
    from tests.simulation.node import Life

Link = tuple[NodeId, NodeId]
RAFT = typing.get_args(Message)
BOUNDS = {lane: Outbox(lane, PeerLimits()) for lane in Lane}
"""Production send queues, used only to validate payloads. Nothing is added to them."""
NOTICED_S = (1.0, 2.5)
"""Range of the time after which both ends detect that a connection is dead."""


class Weather:
    """Latency and fault rates of all links, selected by the seed."""

    def __init__(self, random: Random, *, wild: bool) -> None:
        self.least_s = random.choice((0.0001, 0.0005, 0.002))
        self.spread_s = random.choice((0.0003, 0.002, 0.02, 0.06))
        self.loses = random.choice((0.0, 0.02, 0.05, 0.2)) if wild else 0.0
        self.doubles = random.choice((0.0, 0.05, 0.3)) if wild else 0.0
        self.reorders = random.choice((0.0, 0.1, 1.0)) if wild else 0.0


class Stream:
    """A one-way connection from a dialer to a listener."""

    def __init__(self, dialer: "Port", listener: "Port") -> None:
        self.dialer, self.listener = dialer, listener
        self.sender = dialer.identity
        self.arrives = True
        """Whether the messages in flight on this connection are still delivered."""


class Port:
    """One process's network endpoint. Replaces ``transport.peers.Peers``."""

    def __init__(self, life: "Life", address: Address, identity: Identity, handlers: Handlers) -> None:
        self.life, self.address, self.identity, self.handlers = life, address, identity, handlers
        self.network = life.node.world.network
        self.open = False
        self.addresses: Mapping[NodeId, Address] = {}

    @property
    def node(self) -> NodeId:
        return self.identity.node

    @property
    def port(self) -> int:
        return self.address.port

    async def start(self) -> None:
        self.open = True
        self.network.ports[self.node] = self

    async def stop(self) -> None:
        raise AssertionError("the simulator kills processes instead of stopping their transport")

    def belong(self, identity: Identity, addresses: Mapping[NodeId, Address]) -> None:
        self.identity = identity
        self.set_members(addresses)

    def set_members(self, addresses: Mapping[NodeId, Address]) -> None:
        self.network.judge_again(self)
        self._dial({**addresses, **self.places})

    def found(self, peer: Identity) -> None:
        address = parse_address(peer.address)
        if self.addresses.get(peer.node) != address:
            self._dial({**self.addresses, peer.node: address})
            self.handlers.on_moved(peer.node, peer.address)

    def _dial(self, addresses: Mapping[NodeId, Address]) -> None:
        before, self.addresses = self.addresses, dict(addresses)
        for node in before | self.addresses:
            if before.get(node) == self.addresses.get(node):
                continue
            self.network.hang_up((self.node, node))
            if node in self.addresses:
                self.network.dial(self, node)

    @property
    def places(self) -> Mapping[NodeId, Address]:
        streams = self.network.streams.items()
        return {node: parse_address(each.sender.address) for (node, _), each in streams if each.listener is self}

    @property
    def clients(self) -> Mapping[NodeId, str]:
        return {}

    def is_connected(self, node: NodeId) -> bool:
        return (self.node, node) in self.network.streams

    def send(self, to: NodeId, payload: bytes, kind: Kind) -> bool:
        return self.network.send(self, to, payload, kind)


class Network:
    """The links between all nodes."""

    def __init__(self, loop: VirtualLoop, random: Random, weather: Weather) -> None:
        self._loop, self._random, self.weather = loop, random, weather
        self._outside = context_of(None)
        self.ports: dict[NodeId, Port] = {}
        self.streams: dict[Link, Stream] = {}
        """Open connections. A blocked link keeps its connection until the failure is detected."""
        self.cut: dict[Link, int] = {}
        """Blocked links, each with the number of faults that block it."""
        self.slow: dict[Link, float] = {}
        """Extra latency per link, in seconds."""
        self._last: dict[tuple[NodeId, NodeId, Kind], float] = {}
        self.digest = 0
        self.counts = {"delivered": 0, "lost": 0, "duplicated": 0, "reordered": 0, "rejected": 0}

    # ------------------------------------------------------------------------------------------------------ processes

    def leave(self, node: NodeId) -> None:
        """Close the connections of a dead process. The last messages that it sent may still arrive."""
        port = self.ports.pop(node, None)
        if port is None:
            return
        port.open = False
        for link in list(self.streams):
            if link[1] == node:
                self.break_off(link)
            elif link[0] == node:
                self.streams.pop(link).arrives = self._random.random() < 0.5

    def dial(self, port: Port, to: NodeId) -> None:
        """Open a connection after a delay, retrying until it succeeds."""
        self._loop.call_later(self._random.uniform(0.02, 0.5), self._dialed, port, to, context=self._outside)

    def _dialed(self, port: Port, to: NodeId) -> None:
        link = (port.node, to)
        if not port.open or to not in port.addresses or link in self.streams:
            return
        there = self.at(port.addresses[to], port.node)
        if there is None or port.life.paused or there.life.paused or self._objections(port, there):
            self.dial(port, to)
            return
        self.streams[link] = Stream(port, there)
        there.life.context.run(there.found, port.identity)
        self._tell(port, port.handlers.on_connected, to, 0.0)

    def _objections(self, port: Port, there: Port) -> bool:
        """Return whether either side rejects the handshake, as ``transport.handshake`` would."""
        one, other = port.identity, there.identity
        if one.cluster_id != other.cluster_id or not one.cluster_id:
            return True
        refusal = there.handlers.accept(one)
        if refusal is not None and refusal.reason is Reason.IMAGE:
            self._tell(port, lambda node: port.handlers.on_stale_data_dir(node, str(refusal)), there.node, 0.0)
        objects = refusal is not None or port.handlers.accept(other) is not None
        self.counts["rejected"] += objects
        return objects

    def at(self, address: Address, asker: NodeId) -> Port | None:
        """Return the transport that listens on ``address``, or None if there is none that ``asker`` can reach."""
        there = self.ports.get(NodeId(address.host))
        if there is None or there.address != address:
            return None
        link = (asker, there.node)
        return None if link in self.cut or (link[1], link[0]) in self.cut else there

    # ---------------------------------------------------------------------------------------------------------- faults

    def break_off(self, link: Link, after_s: float = 0.001) -> None:
        """Reset a connection: drop its messages in flight, notify the sender, and redial."""
        stream = self.hang_up(link)
        if stream is not None:
            self._tell(stream.dialer, stream.dialer.handlers.on_lost, link[1], after_s)
            self.dial(stream.dialer, link[1])

    def hang_up(self, link: Link) -> Stream | None:
        """Close and return the link's connection, if any, without notifying the dialer."""
        stream = self.streams.pop(link, None)
        if stream is not None:
            stream.arrives = False
        return stream

    def judge_again(self, port: Port) -> None:
        """Reset the inbound connections whose handshake this process would now reject."""
        for link, stream in list(self.streams.items()):
            if stream.listener is port and port.handlers.accept(stream.sender) is not None:
                self.break_off(link)

    def _tell(self, port: Port, what: Callable[[NodeId], None], node: NodeId, after_s: float) -> None:
        def tell() -> None:
            if port.open:
                what(node)

        self._loop.call_later(after_s, tell, context=port.life.context)

    def block(self, link: Link, *, silent: bool) -> None:
        """Drop all messages on ``link``. Unless ``silent``, its connections are reset after a delay."""
        self.cut[link] = self.cut.get(link, 0) + 1
        if not silent:
            self._loop.call_later(self._random.uniform(*NOTICED_S), self._notice, link, context=self._outside)

    def _notice(self, link: Link) -> None:
        if link in self.cut:
            self.break_off(link)
            self.break_off((link[1], link[0]))

    def unblock(self, link: Link, *, silent: bool) -> None:
        """Remove one block from ``link``. Messages were lost, so the connection is reset unless ``silent``."""
        left = self.cut.pop(link) - 1
        if left:
            self.cut[link] = left
        elif not silent:
            self.break_off(link)

    # ------------------------------------------------------------------------------------------------------- messages

    def send(self, port: Port, to: NodeId, payload: bytes, kind: Kind) -> bool:
        """Queue a payload. Return False if there is no connection."""
        BOUNDS[kind.lane].check(payload, kind)
        link = (port.node, to)
        stream = self.streams.get(link)
        if stream is None:
            return False
        random, weather = self._random, self.weather
        if link in self.cut or (weather.loses and random.random() < weather.loses):
            self.counts["lost"] += 1
            return True
        self._carry(link, stream, payload, kind)
        if weather.doubles and random.random() < weather.doubles:
            self._double(link, stream, payload)
        return True

    def _double(self, link: Link, stream: Stream, payload: bytes) -> None:
        """Duplicate the Raft messages in a payload. All other messages rely on at-most-once delivery."""
        raft = [message for message in codec.unpack(payload).messages if isinstance(message, RAFT)]
        for to, kind, again in codec.pack(Addressed(link[1], message) for message in raft):
            assert to == link[1]
            self.counts["duplicated"] += 1
            self._carry(link, stream, again, kind)

    def _carry(self, link: Link, stream: Stream, payload: bytes, kind: Kind) -> None:
        weather = self.weather
        when = self._loop.now_s + weather.least_s + self._random.random() * weather.spread_s
        when += self.slow.get(link, 0.0)
        if weather.reorders and self._random.random() < weather.reorders:
            when += self._random.random() * 4 * weather.spread_s
            self.counts["reordered"] += 1
        else:
            lane = (*link, kind)
            when = self._last[lane] = max(when, self._last.get(lane, 0.0) + 1e-7)
        self._loop.call_at(when, self._arrive, link, stream, payload, context=stream.listener.life.context)

    def _arrive(self, link: Link, stream: Stream, payload: bytes) -> None:
        if not stream.arrives or not stream.listener.open or link in self.cut:
            self.counts["lost"] += 1
            return
        self.counts["delivered"] += 1
        self.digest = crc32(
            payload, crc32(b"%r %s %s" % (self._loop.now_s, link[0].encode(), link[1].encode()), self.digest)
        )
        stream.listener.handlers.on_payload(link[0], stream.sender.incarnation, payload)
