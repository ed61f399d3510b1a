"""The TCP peer transport. It delivers opaque payloads to each peer in order and never blocks the sender.

Each node opens one connection per lane to each peer (``dialer``), and accepts the connections that its peers open
(``listener``). The transport guarantees the following:

* Payloads on one lane arrive in the order sent and at most once. Each is tagged with its sender's instance ID.
* Delivery is not acknowledged. After ``on_lost``, any earlier payload may have been lost to a broken connection or a
  full queue. While the peer is disconnected, ``send`` returns False instead of queueing, because stale payloads would
  only delay new ones after it reconnects.
* Memory is bounded by ``PeerLimits``, whatever a peer does. Each connection holds its send queue, one batch in flight,
  and the kernel's buffer.
"""

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, replace

from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import KIB, MAX_PEERS, PeerLimits
from durable_streams_cluster.config.schema import Address, parse_address
from durable_streams_cluster.net.tls import TlsReloader
from durable_streams_cluster.telemetry.metrics import Metric, Metrics, counter, gauge
from durable_streams_cluster.telemetry.supervisor import Supervisor
from durable_streams_cluster.transport.dialer import Backoff, Dialer, DialerContext
from durable_streams_cluster.transport.failures import Outage
from durable_streams_cluster.transport.handshake import PeerIdentity, PeerValidator
from durable_streams_cluster.transport.listener import OnLink, OnPayload, PeerListener, PeerRpcHandler
from durable_streams_cluster.transport.send_queue import Lane
from durable_streams_cluster.transport.transfers import TransferTracker

MAX_BROADCAST_BACKLOG_BYTES = 256 * KIB
"""Broadcasts skip a peer whose Raft send queue holds at least this many bytes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TransportHandlers:
    """Callbacks of the transport. All run on the event loop and must neither block nor raise.

    Attributes:
        on_payload: A payload arrived.
        on_lost: Payloads sent to this peer may have been lost. Called in the next loop iteration, never from ``send``.
        on_connected: A connection to this peer opened, so ``send`` accepts payloads again.
        accept: Validates a peer during the handshake, on both inbound and outbound connections.
        on_moved: A peer reported an address other than the one being dialed, or was not being dialed at all.
        rpc: Handles one-shot RPCs.
        on_stale_data_dir: A peer rejected this node, with the given reason, because its data directory was rolled back.
        on_removed: A peer rejected this node because it was removed from the cluster.
        on_duplicate: A peer keeps rejecting this node, with the given reason, because a copy of it is connected.
    """

    on_payload: OnPayload
    on_lost: Callable[[NodeId], None]
    on_connected: Callable[[NodeId], None]
    accept: PeerValidator
    on_moved: Callable[[NodeId, str], None]
    rpc: PeerRpcHandler
    on_stale_data_dir: Callable[[NodeId, str], None]
    on_removed: Callable[[NodeId], None]
    on_duplicate: Callable[[NodeId, str], None]


class TcpTransport:
    """Manager of the TCP connections to all peers. Use it only on the event loop that called ``start``.

    Args:
        identity: This node's identity before :meth:`join_cluster`, which adds the cluster ID and the peers.
        listen: The address of the peer listener.
        handlers: Callbacks for transport events.
        metrics: Receives the collector of the peer metrics.
        backoff: The clock, jitter source and sleep function for reconnects.
        limits: Size limits and timeouts.
        certificates: Certificates for mutual TLS. None disables encryption.
    """

    def __init__(
        self,
        identity: PeerIdentity,
        listen: Address,
        handlers: TransportHandlers,
        *,
        metrics: Metrics,
        backoff: Backoff | None = None,
        limits: PeerLimits | None = None,
        certificates: TlsReloader | None = None,
    ) -> None:
        limits = limits or PeerLimits()
        backoff = backoff or Backoff()
        self._addresses: dict[NodeId, Address] = {}
        self._handlers = handlers
        self._pending_loss_reports: dict[NodeId, asyncio.Handle] = {}
        self._stopped = False
        self._transfers = TransferTracker(limits.keepalive_s)
        self._listener = PeerListener(
            identity,
            listen,
            accept=handlers.accept,
            on_payload=handlers.on_payload,
            on_handshake=self.add_discovered_peer,
            rpc=handlers.rpc,
            limits=limits,
            transfers=self._transfers,
            certificates=certificates,
        )
        self._dialer_context = DialerContext(
            identity=identity,
            accept=handlers.accept,
            limits=limits,
            transfers=self._transfers,
            backoff=backoff,
            supervisor=Supervisor(metrics),
            on_lost=self._schedule_loss_report,
            on_connected=self._on_connected,
            on_stale_data_dir=self._on_stale_data_dir,
            on_removed=self._on_removed,
            on_duplicate=self._on_duplicate,
            source_ip=self._listener.source_ip,
            certificates=certificates,
        )
        self._dialers: dict[tuple[NodeId, Lane], Dialer] = {}
        self._stopping_dialers: set[asyncio.Task[None]] = set()
        """Tasks that stop the dialers of former peers."""
        metrics.register(self._collect_metrics)

    @property
    def port(self) -> int:
        """The port of the peer listener. After :meth:`start`, this is the bound port."""
        return self._listener.port

    async def start(self) -> None:
        """Start listening. Raises ConfigError if the address is unavailable."""
        await self._listener.start()

    def accept_links(self, on_link: OnLink) -> None:
        """Hand the links that other shards open on the peer port to ``on_link``."""
        self._listener.on_link = on_link

    def join_cluster(self, identity: PeerIdentity, addresses: Mapping[NodeId, Address]) -> None:
        """Set this node's identity after it has joined a cluster, then dial the other members and accept them."""
        assert not self._dialers, "a node cannot have peers before it joins a cluster"
        self._listener.identity = identity
        self._dialer_context = replace(self._dialer_context, identity=identity)
        self.set_members(addresses)

    def set_members(self, addresses: Mapping[NodeId, Address]) -> None:
        """Dial these members and all peers with an inbound connection. Disconnect peers that are now rejected.

        A peer with an inbound connection is dialed at its advertised address, even if it is not in ``addresses``. A
        joining node replays past memberships in order, and the leader that waits for its replies may appear only in the
        last one.
        """
        assert self._dialer_context.identity.node not in addresses, "a node cannot be its own peer"
        assert len(addresses) <= MAX_PEERS
        if self._stopped:
            return
        self._listener.revalidate_peers()
        advertised = self.advertised_addresses
        members = {node: advertised.get(node, address) for node, address in addresses.items()}
        non_members = [item for item in advertised.items() if item[0] not in members]
        self._update_dialers({**members, **dict(non_members[: MAX_PEERS - len(members)])})

    def _update_dialers(self, addresses: dict[NodeId, Address]) -> None:
        for node in [node for node in self._addresses if node not in addresses]:
            for lane in Lane:
                task = asyncio.get_running_loop().create_task(self._dialers.pop((node, lane)).stop())
                self._stopping_dialers.add(task)
                task.add_done_callback(self._stopping_dialers.discard)
        previous = self._addresses
        self._addresses = addresses
        for node, address in addresses.items():
            if node in previous:
                self._addresses[node] = previous[node]
                self.update_address(node, address)
                continue
            for lane in Lane:
                dialer = self._dialers[node, lane] = Dialer(node, lane, address, self._dialer_context)
                dialer.start()

    def add_discovered_peer(self, peer: PeerIdentity) -> None:
        """Dial a validated peer at its advertised address, so that even an unknown peer receives replies."""
        if self._stopped:
            return
        address = parse_address(peer.address)
        if self._addresses.get(peer.node) == address:
            for lane in Lane:
                self._dialers[peer.node, lane].skip_backoff()
            return
        if peer.node in self._addresses:
            self.update_address(peer.node, address)
        elif len(self._addresses) < MAX_PEERS:
            self._update_dialers(self._addresses | {peer.node: address})
        self._handlers.on_moved(peer.node, peer.address)

    async def stop(self) -> None:
        """Close all connections and release the port. No callback runs after this call."""
        self._stopped = True
        stopping = [*self._stopping_dialers, *(dialer.stop() for dialer in self._dialers.values())]
        await asyncio.gather(self._listener.stop(), *stopping)
        for report in self._pending_loss_reports.values():
            report.cancel()
        self._pending_loss_reports.clear()

    def send(self, to: NodeId, payload: bytes, lane: Lane) -> bool:
        """Queue a payload without blocking.

        Returns:
            Whether the payload was accepted. False if the peer is unknown or disconnected, or if its queue is full. A
            full queue triggers ``on_lost``, only once until the queue has drained.

        Raises:
            ValueError: The payload exceeds the ``PeerLimits`` size limit of the lane.
        """
        dialer = self._dialers.get((to, lane))
        return dialer is not None and dialer.send(payload)

    def transferring_peers(self) -> Collection[NodeId]:
        """Return the peers to or from which a slow transfer is making progress."""
        return self._transfers.active_peers()

    def broadcast(self, payload: bytes) -> None:
        """Send a broadcast payload to every peer. Raft has priority, so a peer with a long queue is skipped."""
        for (_, lane), dialer in self._dialers.items():
            if lane is Lane.RAFT and dialer.is_connected and dialer.queued_bytes < MAX_BROADCAST_BACKLOG_BYTES:
                dialer.send(payload)

    def update_address(self, node: NodeId, address: Address) -> None:
        """Dial ``node`` at a new address. Raises KeyError if the peer is unknown."""
        if self._addresses[node] != address:
            self._addresses[node] = address
            for lane in Lane:
                self._dialers[node, lane].redial(address)

    @property
    def addresses(self) -> Mapping[NodeId, Address]:
        """The address at which each peer is dialed."""
        return dict(self._addresses)

    @property
    def advertised_addresses(self) -> Mapping[NodeId, Address]:
        """The peer addresses that peers with an inbound connection have advertised."""
        return self._listener.advertised_addresses

    @property
    def client_addresses(self) -> Mapping[NodeId, str]:
        """The client addresses that peers with an inbound connection have advertised."""
        return self._listener.client_addresses

    @property
    def connected_peers(self) -> Collection[PeerIdentity]:
        """The handshakes of the peers with an inbound Raft connection."""
        return self._listener.connected_peers

    def is_connected(self, node: NodeId) -> bool:
        """Return whether the Raft connection to ``node`` is open."""
        return (node, Lane.RAFT) in self._dialers and self._dialers[node, Lane.RAFT].is_connected

    def outages(self) -> Mapping[NodeId, Outage]:
        """Return the outage of each peer that this node dials, and to which the Raft connection is not open."""
        dialers = [self._dialers[node, Lane.RAFT] for node in self._addresses]
        return {dialer.peer: dialer.outage() for dialer in dialers if not dialer.is_connected}

    def _collect_metrics(self) -> Iterator[Metric]:
        def by_lane(read: Callable[[Dialer], int]) -> dict[tuple[str, str], int]:
            return {(node, lane.value): read(dialer) for (node, lane), dialer in self._dialers.items()}

        connected = by_lane(lambda d: d.is_connected)
        queued = by_lane(lambda d: d.queued_bytes)
        yield gauge("peer_connected", "1 while this connection to the peer is open.", connected, "peer", "lane")
        yield gauge("peer_queued_bytes", "Bytes queued for the peer.", queued, "peer", "lane")
        sent_bytes = by_lane(lambda d: d.sent_bytes)
        sent_payloads = by_lane(lambda d: d.sent_payloads)
        yield counter("peer_sent_bytes", "Payload bytes sent to the peer.", sent_bytes, "peer", "lane")
        yield counter("peer_sent_payloads", "Payloads sent to the peer.", sent_payloads, "peer", "lane")
        dropped = by_lane(lambda d: d.dropped)
        yield counter("peer_dropped_payloads", "Payloads dropped instead of sent.", dropped, "peer", "lane")
        received = {str(node): size for node, size in self._listener.received_bytes.items()}
        yield counter("peer_received_bytes", "Payload bytes received from the peer.", received, "peer")
        yield counter("peer_rejected", "Inbound handshakes rejected, by reason.", self._listener.rejected, "reason")

    def _schedule_loss_report(self, node: NodeId) -> None:
        """Schedule ``on_lost`` for the next loop iteration, so that it never re-enters a caller of ``send``."""
        if node not in self._pending_loss_reports and not self._stopped:
            self._pending_loss_reports[node] = asyncio.get_running_loop().call_soon(self._report_loss, node)

    def _report_loss(self, node: NodeId) -> None:
        del self._pending_loss_reports[node]
        self._handlers.on_lost(node)

    def _on_stale_data_dir(self, node: NodeId, reason: str) -> None:
        if not self._stopped:
            self._handlers.on_stale_data_dir(node, reason)

    def _on_removed(self, node: NodeId) -> None:
        if not self._stopped:
            self._handlers.on_removed(node)

    def _on_duplicate(self, node: NodeId, reason: str) -> None:
        if not self._stopped:
            self._handlers.on_duplicate(node, reason)

    def _on_connected(self, node: NodeId) -> None:
        if not self._stopped:
            self._handlers.on_connected(node)
