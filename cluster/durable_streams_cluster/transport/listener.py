"""The peer listener: accepts connections, validates their handshake, and dispatches payloads and RPCs."""

import asyncio
import logging
from collections import Counter, defaultdict
from collections.abc import Callable
from functools import partial
from typing import Protocol

from google.protobuf.message import DecodeError

from durable_streams_cluster.common.errors import Unavailable
from durable_streams_cluster.common.ids import NodeId
from durable_streams_cluster.common.limits import MAX_INBOUND_LINKS, PEER_CONNECTIONS, PeerLimits, UnauthenticatedLimits
from durable_streams_cluster.common.named_limits import LimitRegistry
from durable_streams_cluster.config.schema import Address, parse_address
from durable_streams_cluster.net.listener import Acceptor, listen
from durable_streams_cluster.net.tls import TlsReloader
from durable_streams_cluster.net.unauthenticated import UnauthenticatedPool
from durable_streams_cluster.replica.bootstrap import BootstrapInfo
from durable_streams_cluster.transport import connection as frames
from durable_streams_cluster.transport.connection import (
    HELLO,
    LINK_HELLO,
    PAYLOAD,
    PONG,
    PROGRESS,
    RPC_RESPONSE,
    Connection,
    encode_frame,
)
from durable_streams_cluster.transport.handshake import (
    NOT_JOINED,
    NOT_REGISTERED,
    HandshakeError,
    Hello,
    PeerIdentity,
    PeerValidator,
    RejectionReason,
    encode_hello,
    validate_inbound_handshake,
)
from durable_streams_cluster.transport.rpc_codec import (
    MembershipRequest,
    bootstrap_info_from_wire,
    bootstrap_info_to_wire,
    request_from_wire,
)
from durable_streams_cluster.transport.send_queue import Lane
from durable_streams_cluster.transport.transfers import TransferTracker
from durable_streams_proto.v1.peer_pb2 import (
    BootstrapStatus,
    MemberChangeRequest,
    MemberChangeResponse,
    NodeStatusRequest,
    NodeStatusResponse,
)

log = logging.getLogger(__name__)

RPC_REQUEST_KINDS = (frames.BOOTSTRAP_REQUEST, frames.MEMBER_CHANGE_REQUEST, frames.STATUS_REQUEST)
NO_PEER = (NodeId(""), Lane.RAFT)
FIRST_FRAME_TIMEOUT_S = 5.0
"""Time that a new connection has to send a handshake or an RPC request before it is closed."""
MAX_LOGGED_REJECTIONS = 30
LOG_WINDOW_S = 60.0
"""Rate limit on logged handshake rejections, which anyone who can reach the port can cause."""

OnPayload = Callable[[NodeId, int, bytes], None]
"""Receives the sender, its instance ID and the payload, in order per connection. Must not block or raise."""
OnLink = Callable[[Connection, bytes], Callable[[bytes], None]]
"""Answers the handshake of a link, and returns the receiver of its payloads. Raises HandshakeError to reject it."""


class PeerRpcHandler(Protocol):
    """Handler of one-shot peer RPCs. The caller need not be a member of the cluster."""

    def on_bootstrap_info(self, info: BootstrapInfo) -> BootstrapInfo:
        """Receive another node's bootstrap information and return this node's."""
        ...

    async def change_membership(
        self, request: MembershipRequest, cluster: str, *, forwarded: bool
    ) -> MemberChangeResponse:
        """Request a membership change in ``cluster``. ``forwarded`` marks a request forwarded by another node."""
        ...

    def get_status(self, cluster: str) -> NodeStatusResponse:
        """Return this node's status. Raises Unavailable if the node is not a member of ``cluster``."""
        ...


class PeerListener:
    """Owner of a node's inbound peer connections. Payloads are dispatched immediately, without a queue."""

    def __init__(
        self,
        identity: PeerIdentity,
        address: Address,
        *,
        accept: PeerValidator,
        on_payload: OnPayload,
        on_handshake: Callable[[PeerIdentity], None],
        rpc: PeerRpcHandler,
        limits: PeerLimits,
        transfers: TransferTracker,
        certificates: TlsReloader | None,
    ) -> None:
        """Create the listener without binding it.

        ``on_handshake`` is called for each accepted peer that advertises an address. If ``certificates`` is None,
        mutual TLS is disabled.
        """
        self._certificates = certificates
        self.identity = identity
        self.transfers = transfers
        self._address = address
        self._accept = accept
        self._on_payload = on_payload
        self._rpc = rpc
        self._limits = limits
        self._on_handshake = on_handshake
        self._acceptors: list[Acceptor] = []
        self._connections: set[_InboundConnection] = set()
        self._links: set[_InboundConnection] = set()
        """The connections of other shards. They have their own limit, so that they cannot displace this shard's."""
        self.on_link: OnLink | None = None
        """The handler of links. While it is None, they are rejected."""
        # The handshakes of peers must not be mistaken for clients without credentials, so they have their own registry.
        self._unauthenticated = UnauthenticatedPool(
            UnauthenticatedLimits(connections=PEER_CONNECTIONS), LimitRegistry()
        )
        """The connections that have not sent a valid first frame."""
        self._established: dict[tuple[NodeId, Lane], tuple[PeerIdentity, _InboundConnection]] = {}
        self._last_logged_rejection: dict[str, str] = {}
        self._log_window_start_s = 0.0
        self._logged_in_window = 0
        self.port = address.port
        """The configured port, or the bound port after :meth:`start`."""
        self.rejected: Counter[str] = Counter()
        """Number of rejected handshakes, by reason."""
        self.received_bytes: defaultdict[NodeId, int] = defaultdict(int)
        """Payload bytes received, by sender."""

    @property
    def advertised_addresses(self) -> dict[NodeId, Address]:
        """The peer addresses that the connected peers have advertised."""
        return {
            sender.node: parse_address(sender.address) for sender, _ in self._established.values() if sender.address
        }

    @property
    def client_addresses(self) -> dict[NodeId, str]:
        """The client addresses that the connected peers have advertised."""
        return {sender.node: sender.client_address for sender, _ in self._established.values() if sender.client_address}

    @property
    def connected_peers(self) -> list[PeerIdentity]:
        """The handshakes of the peers with an inbound Raft connection."""
        return [sender for (_, lane), (sender, _) in self._established.items() if lane is Lane.RAFT]

    def source_ip(self, node: NodeId) -> str | None:
        """Return the IP address from which a validated peer is connected, or None if it is not connected."""
        established = self._established.get((node, Lane.RAFT))
        return None if established is None else established[1].host

    async def start(self) -> None:
        """Bind and accept connections. Raises ConfigError if the address is unavailable."""
        sockets = await listen("peer", self._address.host, self._address.port, lambda _: None)
        self.port = sockets[0].getsockname()[1]
        certificates = self._certificates
        protocol_factory = partial(_InboundConnection, self, self._limits, certificates)
        self._acceptors = [
            Acceptor(
                "peer",
                sock,
                protocol_factory,
                tls=certificates,
                free_capacity=self._free_capacity,
                unauthenticated=self._unauthenticated,
            )
            for sock in sockets
        ]
        for acceptor in self._acceptors:
            acceptor.start()

    async def stop(self) -> None:
        """Close the port and all connections. No payload is dispatched afterwards."""
        for acceptor in self._acceptors:
            acceptor.close()
            await acceptor.wait_for_pending()
        self._established.clear()
        for connection in [*self._connections, *self._links]:
            connection.close("this node is stopping")

    def _free_capacity(self) -> int:
        return PEER_CONNECTIONS - len(self._connections)

    def revalidate_peers(self) -> None:
        """Close the connections of peers that are no longer accepted. Call this after a membership change."""
        for key, (sender, connection) in list(self._established.items()):
            if self._accept(sender) is not None:
                del self._established[key]
                connection.close("peer is no longer a member")

    # ------------------------------------------------------------------------------------------ connection callbacks

    def refuse_certificate(self, connection: _InboundConnection) -> None:
        """Abort a connection whose certificate is not that of a node, without sending a frame."""
        rejection = HandshakeError(RejectionReason.CERTIFICATE, str(connection.certificate_error))
        connection.close(str(rejection))
        self._record_rejection(connection.host, rejection)

    def on_opened(self, connection: _InboundConnection) -> None:
        """Register a new connection, which may evict another one that has not sent its first frame."""
        self._connections.add(connection)
        self._unauthenticated.add(connection, connection.host, partial(self._evict, connection))
        if len(self._connections) > PEER_CONNECTIONS:
            self._unauthenticated.evict()

    def _evict(self, connection: _InboundConnection) -> None:
        self._connections.discard(connection)
        connection.close("too many connections")

    def on_first_frame(self, connection: _InboundConnection) -> None:
        """Protect a connection from eviction after its handshake or RPC request."""
        self._unauthenticated.discard(connection)

    def on_closed(self, connection: _InboundConnection) -> None:
        """Unregister a closed connection."""
        self._unauthenticated.discard(connection)
        self._connections.discard(connection)
        self._links.discard(connection)
        if self._established.get(connection.key, (None, None))[1] is connection:
            del self._established[connection.key]

    def handle_handshake(self, connection: _InboundConnection, hello: bytes) -> bool:
        """Validate a handshake and return whether it succeeded. On failure, reject the connection."""
        try:
            sender, lane = validate_inbound_handshake(self.identity, self._accept, hello)
        except HandshakeError as rejection:
            self._record_rejection(connection.host, rejection)
            connection.reject(str(rejection))
            return False
        # The newest connection replaces the old one: a peer may reconnect before this node notices the disconnect.
        connection.key = sender.node, lane
        self._established[connection.key] = sender, connection
        self._last_logged_rejection.pop(connection.host, None)
        if sender.address:
            self._on_handshake(sender)
        return True

    def handle_link(self, connection: _InboundConnection, hello: bytes) -> Callable[[bytes], None] | None:
        """Hand a link to ``on_link`` and return the receiver of its payloads, or reject it and return None."""
        if self.on_link is None or len(self._links) >= MAX_INBOUND_LINKS:
            connection.reject("this node is starting or has one shard" if self.on_link is None else "too many links")
            return None
        try:
            on_payload = self.on_link(connection, hello)
        except HandshakeError as rejection:
            self._record_rejection(connection.host, rejection)
            connection.reject(str(rejection))
            return None
        self.on_first_frame(connection)
        self._connections.discard(connection)
        self._links.add(connection)
        return on_payload

    def dispatch_payload(self, connection: _InboundConnection, payload: bytes) -> None:
        """Dispatch a payload, unless a newer connection has replaced this one."""
        sender, current = self._established.get(connection.key, (None, None))
        if sender is None or current is not connection:
            connection.close("replaced by a newer connection")
            return
        self.received_bytes[sender.node] += len(payload)
        self._on_payload(sender.node, sender.instance_id, payload)

    async def handle_rpc(self, kind: int, body: bytes) -> bytes:
        """Execute an RPC and return the serialized response.

        Raises:
            ValueError, Unavailable: The request is rejected. The message is sent to the caller.
        """
        try:
            match kind:
                case frames.BOOTSTRAP_REQUEST:
                    local_info = self._rpc.on_bootstrap_info(bootstrap_info_from_wire(BootstrapStatus.FromString(body)))
                    return bootstrap_info_to_wire(local_info).SerializeToString()
                case frames.MEMBER_CHANGE_REQUEST:
                    request = MemberChangeRequest.FromString(body)
                    change = request_from_wire(request)
                    response = await self._rpc.change_membership(change, request.cluster, forwarded=request.forwarded)
                    return response.SerializeToString()
                case frames.STATUS_REQUEST:
                    return self._rpc.get_status(NodeStatusRequest.FromString(body).cluster).SerializeToString()
                case _:
                    raise ValueError(f"unsupported RPC kind {kind}")
        except DecodeError as error:
            raise ValueError(f"cannot decode RPC request: {error}") from error

    def _record_rejection(self, host: str, rejection: HandshakeError) -> None:
        """Count a rejection. Log it only once per host, because the dialer keeps retrying."""
        self.rejected[rejection.reason.value] += 1
        if self._last_logged_rejection.get(host) == str(rejection):
            return
        now_s = asyncio.get_running_loop().time()
        if now_s - self._log_window_start_s >= LOG_WINDOW_S:
            self._log_window_start_s = now_s
            self._logged_in_window = 0
        if self._logged_in_window >= MAX_LOGGED_REJECTIONS:
            return
        self._logged_in_window += 1
        if len(self._last_logged_rejection) >= PEER_CONNECTIONS:
            self._last_logged_rejection.clear()
        self._last_logged_rejection[host] = str(rejection)
        # While a cluster starts, peers that finish bootstrapping first dial this node too early.
        level = logging.INFO if str(rejection).endswith((NOT_JOINED, NOT_REGISTERED)) else logging.WARNING
        log.log(level, "rejected peer handshake", extra={"fields": {"host": host, "error": str(rejection)}})


class _InboundConnection(Connection):
    """The listener's end of a peer connection."""

    def __init__(self, listener: PeerListener, limits: PeerLimits, certificates: TlsReloader | None) -> None:
        super().__init__(limits)
        self.certificates = certificates
        self._listener = listener
        self.key = NO_PEER
        """The peer and the lane, once the handshake has succeeded."""
        self._on_link_payload: Callable[[bytes], None] | None = None
        """The receiver of the payloads, if the connection is a link from another shard."""
        self._rpc_task: asyncio.Task[None] | None = None
        self._first_frame_timer: asyncio.TimerHandle | None = None
        self.host = ""
        """The remote host."""
        self._last_report_s = self._last_boundary_s = 0.0
        """Times of the last progress report, and of the last read that did not start inside a frame."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the connection and start the handshake timeout."""
        super().connection_made(transport)
        self.host = str((transport.get_extra_info("peername") or ("unknown",))[0])
        if self.certificate_error is not None:
            self._listener.refuse_certificate(self)
            return
        self._first_frame_timer = asyncio.get_running_loop().call_later(
            FIRST_FRAME_TIMEOUT_S, self.close, "handshake timed out"
        )
        self._listener.on_opened(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel any RPC in flight and unregister the connection."""
        super().connection_lost(exc)
        self._cancel_first_frame_timer()
        if self._rpc_task is not None:
            self._rpc_task.cancel()
        self._listener.on_closed(self)

    def data_received(self, data: bytes) -> None:
        """Process the bytes, and tell the dialer periodically that they are arriving.

        The dialer's pings wait behind its payloads, so it would otherwise receive nothing during a long transfer.
        """
        if self._on_link_payload is not None:  # A link reports its own progress.
            super().data_received(data)
            return
        was_established = self.key is not NO_PEER
        continues_frame = self.decoder.has_partial_frame
        super().data_received(data)
        now_s = self._last_received_s
        interval_s = self.limits.progress_interval_s
        if not continues_frame:
            self._last_boundary_s = now_s
        if not was_established:
            self._last_report_s = now_s
        if now_s - self._last_report_s < interval_s:
            return
        self._last_report_s = now_s
        is_slow = now_s - self._last_boundary_s >= interval_s
        if is_slow:
            self._listener.transfers.record_progress(self.key[0])
        self.write([encode_frame(PROGRESS if is_slow else PONG)])

    def is_network_busy(self) -> bool:
        """Return whether a slow transfer to or from the peer is making progress."""
        return self.key[0] in self._listener.transfers.active_peers()

    def on_frame(self, kind: int, body: bytes) -> None:
        """Handle a handshake or an RPC request as the first frame, and payloads after a handshake."""
        if self.key is not NO_PEER and kind == PAYLOAD:
            self._listener.dispatch_payload(self, body)
        elif self._on_link_payload is not None and kind == PAYLOAD:
            self._on_link_payload(body)
        elif self.key is not NO_PEER or self._rpc_task is not None or self._on_link_payload is not None:
            raise ValueError(f"unexpected frame of kind {kind}")
        elif kind == LINK_HELLO:
            self._cancel_first_frame_timer()
            self._on_link_payload = self._listener.handle_link(self, body)
        elif kind == HELLO:
            self._cancel_first_frame_timer()
            if self._listener.handle_handshake(self, body):
                self._listener.on_first_frame(self)
                self.decoder.max_bytes = max(self.limits.raft_payload_bytes, self.limits.bulk_payload_bytes)
                self.write([encode_frame(HELLO, encode_hello(Hello(self._listener.identity)))])
        elif kind in RPC_REQUEST_KINDS:
            self._cancel_first_frame_timer()
            self._listener.on_first_frame(self)
            self._rpc_task = asyncio.get_running_loop().create_task(self._serve_rpc(kind, body))
        else:
            raise ValueError(f"unexpected first frame of kind {kind}")

    async def _serve_rpc(self, kind: int, body: bytes) -> None:
        try:
            response = await self._listener.handle_rpc(kind, body)
        except (ValueError, Unavailable) as error:
            self.reject(str(error))
        except Exception as error:  # Always respond, so that the caller does not wait for its timeout.
            log.exception("peer RPC failed")
            self.reject(f"internal error: {type(error).__name__}")
        else:
            self.write([encode_frame(RPC_RESPONSE, response)])
            self.close("RPC complete", abort=False)  # An idle connection would count against the connection limit.

    def _cancel_first_frame_timer(self) -> None:
        if self._first_frame_timer is not None:
            self._first_frame_timer.cancel()
