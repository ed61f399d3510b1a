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
from durable_streams_cluster.common.limits import PEER_CONNECTIONS, PeerLimits
from durable_streams_cluster.config.schema import Address, parse_address
from durable_streams_cluster.net.listener import Acceptor, listen
from durable_streams_cluster.net.tls import Certificates
from durable_streams_cluster.replica.bootstrap import Said
from durable_streams_cluster.transport import connection as frames
from durable_streams_cluster.transport.connection import ANSWER, HELLO, PAYLOAD, Connection, frame, heard, said
from durable_streams_cluster.transport.handshake import (
    LANE,
    NOT_JOINED,
    Accept,
    Identity,
    Reason,
    Refused,
    introduce,
    judge_dialer,
)
from durable_streams_cluster.transport.rpc_codec import Asked, said_from_wire, said_to_wire, wish_from_wire
from durable_streams_cluster.transport.send_queue import Lane
from durable_streams_proto.v1.peer_pb2 import (
    BootstrapStatus,
    MemberChangeRequest,
    MemberChangeResponse,
    NodeStatusRequest,
    NodeStatusResponse,
)

log = logging.getLogger(__name__)

QUESTIONS = (frames.INTRODUCE, frames.CHANGE, frames.REPORT)
NOBODY = (NodeId(""), Lane.RAFT)
STRANGER_S = 5.0
"""Time that a new connection has to send a handshake or an RPC request before it is closed."""

OnPayload = Callable[[NodeId, int, bytes], None]
"""Receives the sender, its instance ID and the payload, in order per connection. Must not block or raise."""


class PeerRpcHandler(Protocol):
    """Handler of one-shot peer RPCs. The caller need not be a member of the cluster."""

    def introduced(self, said: Said) -> Said:
        """Receive another node's bootstrap information and return this node's."""
        ...

    async def change(self, wish: Asked, cluster: str, *, handed_on: bool) -> MemberChangeResponse:
        """Request a membership change in ``cluster``. ``handed_on`` marks a request forwarded by another node."""
        ...

    def report(self, cluster: str) -> NodeStatusResponse:
        """Return this node's status. Raises Unavailable if the node is not a member of ``cluster``."""
        ...


class Listener:
    """Owner of a node's inbound peer connections. Payloads are dispatched immediately, without a queue."""

    def __init__(
        self,
        identity: Identity,
        address: Address,
        *,
        accept: Accept,
        on_payload: OnPayload,
        on_handshake: Callable[[Identity], None],
        rpc: PeerRpcHandler,
        limits: PeerLimits,
        certificates: Certificates | None,
    ) -> None:
        """Create the listener without binding it.

        ``on_handshake`` is called for each accepted peer that advertises an address. If ``certificates`` is None,
        mutual TLS is disabled.
        """
        self._certificates = certificates
        self.identity = identity
        self._address = address
        self._accept = accept
        self._on_payload = on_payload
        self._rpc = rpc
        self._limits = limits
        self._on_handshake = on_handshake
        self._acceptors: list[Acceptor] = []
        self._connections: set[_InboundConnection] = set()
        self._streams: dict[tuple[NodeId, Lane], tuple[Identity, _InboundConnection]] = {}
        self._complained: dict[str, str] = {}
        self.port = address.port
        """The configured port, or the bound port after :meth:`start`."""
        self.rejected: Counter[str] = Counter()
        """Number of rejected handshakes, by reason."""
        self.received_bytes: defaultdict[NodeId, int] = defaultdict(int)
        """Payload bytes received, by sender."""

    @property
    def places(self) -> dict[NodeId, Address]:
        """The peer addresses that the connected peers have advertised."""
        return {sender.node: parse_address(sender.address) for sender, _ in self._streams.values() if sender.address}

    @property
    def clients(self) -> dict[NodeId, str]:
        """The client addresses that the connected peers have advertised."""
        return {sender.node: sender.clients for sender, _ in self._streams.values() if sender.clients}

    async def start(self) -> None:
        """Bind and accept connections. Raises ConfigError if the address is unavailable."""
        sockets = await listen("peer", self._address.host, self._address.port, lambda _: None)
        self.port = sockets[0].getsockname()[1]
        made, certificates = partial(_InboundConnection, self, self._limits), self._certificates
        self._acceptors = [Acceptor("peer", each, made, secured=certificates, room=self._room) for each in sockets]
        for acceptor in self._acceptors:
            acceptor.start()

    async def stop(self) -> None:
        """Close the port and all connections. No payload is dispatched afterwards."""
        for acceptor in self._acceptors:
            acceptor.close()
            await acceptor.settle()
        self._streams.clear()
        for connection in list(self._connections):
            connection.end("this node is stopping")

    def _room(self) -> int:
        return PEER_CONNECTIONS - len(self._connections)

    def judge_again(self) -> None:
        """Close the connections of peers that are no longer accepted. Call this after a membership change."""
        for key, (sender, connection) in list(self._streams.items()):
            if self._accept(sender) is not None:
                del self._streams[key]
                connection.end("peer is no longer a member")

    # ------------------------------------------------------------------------------------------ connection callbacks

    def opened(self, connection: "_InboundConnection") -> None:
        """Register a new connection, and close it if it exceeds the connection limit."""
        self._connections.add(connection)
        if len(self._connections) > PEER_CONNECTIONS:
            connection.end("too many connections")

    def closed(self, connection: "_InboundConnection") -> None:
        """Unregister a closed connection."""
        self._connections.discard(connection)
        if self._streams.get(connection.key, (None, None))[1] is connection:
            del self._streams[connection.key]

    def greeted(self, connection: "_InboundConnection", words: list[tuple[str, str]]) -> bool:
        """Validate a handshake and return whether it succeeded. On failure, reject the connection."""
        try:
            sender = judge_dialer(self.identity, self._accept, words)
            lane = _lane(words)
        except Refused as refusal:
            self._complain(connection.host, refusal)
            connection.refuse(str(refusal))
            return False
        # The newest connection replaces the old one: a peer may reconnect before this node notices the disconnect.
        connection.key = sender.node, lane
        self._streams[connection.key] = sender, connection
        self._complained.pop(connection.host, None)
        if sender.address:
            self._on_handshake(sender)
        return True

    def hand_on(self, connection: "_InboundConnection", payload: bytes) -> None:
        """Dispatch a payload, unless a newer connection has replaced this one."""
        sender, current = self._streams.get(connection.key, (None, None))
        if sender is None or current is not connection:
            connection.end("replaced by a newer connection")
            return
        self.received_bytes[sender.node] += len(payload)
        self._on_payload(sender.node, sender.incarnation, payload)

    async def answer(self, question: int, body: bytes) -> bytes:
        """Execute an RPC and return the serialized response.

        Raises:
            ValueError, Unavailable: The request is rejected. The message is sent to the caller.
        """
        try:
            match question:
                case frames.INTRODUCE:
                    told = self._rpc.introduced(said_from_wire(BootstrapStatus.FromString(body)))
                    return said_to_wire(told).SerializeToString()
                case frames.CHANGE:
                    request = MemberChangeRequest.FromString(body)
                    wish = wish_from_wire(request)
                    reply = await self._rpc.change(wish, request.cluster, handed_on=request.forwarded)
                    return reply.SerializeToString()
                case frames.REPORT:
                    return self._rpc.report(NodeStatusRequest.FromString(body).cluster).SerializeToString()
                case _:
                    raise ValueError(f"unsupported RPC kind {question}")
        except DecodeError as error:
            raise ValueError(f"cannot decode RPC request: {error}") from error

    def _complain(self, host: str, refusal: Refused) -> None:
        """Count a rejection. Log it only once per host, because the dialer keeps retrying."""
        self.rejected[refusal.reason.value] += 1
        if self._complained.get(host) == str(refusal):
            return
        if len(self._complained) >= PEER_CONNECTIONS:
            self._complained.clear()
        self._complained[host] = str(refusal)
        # While a cluster starts, peers that finish bootstrapping first dial this node too early.
        level = logging.INFO if str(refusal).endswith(NOT_JOINED) else logging.WARNING
        log.log(level, "rejected peer handshake", extra={"fields": {"host": host, "error": str(refusal)}})


class _InboundConnection(Connection):
    """The listener's end of a peer connection."""

    def __init__(self, listener: Listener, limits: PeerLimits) -> None:
        super().__init__(limits)
        self._listener = listener
        self.key = NOBODY
        """The peer and the lane, once the handshake has succeeded."""
        self._answering: asyncio.Task[None] | None = None
        self._patience: asyncio.TimerHandle | None = None
        self.host = ""
        """The remote host."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Register the connection and start the handshake timeout."""
        super().connection_made(transport)
        self.host = str((transport.get_extra_info("peername") or ("unknown",))[0])
        self._patience = asyncio.get_running_loop().call_later(STRANGER_S, self.end, "handshake timed out")
        self._listener.opened(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel any RPC in flight and unregister the connection."""
        super().connection_lost(exc)
        self._known()
        if self._answering is not None:
            self._answering.cancel()
        self._listener.closed(self)

    def take(self, kind: int, body: bytes) -> None:
        """Handle a handshake or an RPC request as the first frame, and payloads after a handshake."""
        if self.key is not NOBODY and kind == PAYLOAD:
            self._listener.hand_on(self, body)
        elif self.key is not NOBODY or self._answering is not None:
            raise ValueError(f"unexpected frame of kind {kind}")
        elif kind == HELLO:
            self._known()
            if self._listener.greeted(self, heard(body)):
                self.frames.max_bytes = max(self.limits.raft_payload_bytes, self.limits.bulk_payload_bytes)
                self.write([frame(HELLO, said(introduce(self._listener.identity)))])
        elif kind in QUESTIONS:
            self._known()
            self._answering = asyncio.get_running_loop().create_task(self._answer(kind, body))
        else:
            raise ValueError(f"unexpected first frame of kind {kind}")

    async def _answer(self, question: int, body: bytes) -> None:
        try:
            answer = await self._listener.answer(question, body)
        except (ValueError, Unavailable) as error:
            self.refuse(str(error))
        except Exception as error:  # Always respond, so that the caller does not wait for its timeout.
            log.exception("peer RPC failed")
            self.refuse(f"internal error: {type(error).__name__}")
        else:
            self.write([frame(ANSWER, answer)])
            self.end("RPC complete", now=False)  # An idle connection would count against the connection limit.

    def _known(self) -> None:
        if self._patience is not None:
            self._patience.cancel()


def _lane(words: list[tuple[str, str]]) -> Lane:
    try:
        return Lane(dict(words).get(LANE))
    except ValueError as error:
        raise Refused(Reason.MALFORMED, "handshake has no valid lane") from error
