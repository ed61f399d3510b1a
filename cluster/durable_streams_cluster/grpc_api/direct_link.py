"""Direct TCP connections between gateways and nodes. They carry links with less CPU time than gRPC does.

The ``Link`` call authenticates the gateway, and the node responds with an address and a single-use ticket. The gateway
connects to that address, with TLS if the call uses it, and presents the ticket. The connection uses the peer
transport's framing. It belongs to the call: the node closes it when the call ends or loses its authorization.
"""

import asyncio
import logging
import secrets
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.limits import PeerLimits, UnauthenticatedLimits
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.net.listener import Acceptor, TlsProvider, listen
from durable_streams_cluster.net.unauthenticated import UnauthenticatedPool
from durable_streams_cluster.routing.channel import Channel, Receiver
from durable_streams_cluster.routing.endpoint import MAX_UNACKNOWLEDGED_BYTES
from durable_streams_cluster.routing.peer_link import PeerChannel
from durable_streams_cluster.transport.connection import (
    LINK_HELLO,
    PAYLOAD,
    REJECTED,
    Connection,
    connect,
    encode_frame,
)

log = logging.getLogger(__name__)

MAX_UNAUTHENTICATED = 128
"""Maximum number of connections that have not presented a ticket. At the limit, an old one is evicted."""
MAX_UNAUTHENTICATED_BYTES = 128
"""Maximum input of a connection until its handshake has completed."""

_LIMITS = PeerLimits()


@dataclass(slots=True)
class Offer:
    """An invitation to open the direct connection of one ``Link`` call."""

    address: Address
    ticket: str
    channel: Channel | None = None
    """The connection, once the gateway has presented the ticket."""


class DirectLinkListener:
    """The node's listener for direct connections. It binds its address at the first offer.

    Args:
        address: The listen address. Port 0 picks a free port.
        advertise_host: The host that gateways dial.
        certificates: The certificates of the gRPC listener. None disables TLS.
    """

    def __init__(self, address: Address, advertise_host: str, certificates: TlsProvider | None) -> None:
        self._address = address
        self._advertise_host = advertise_host
        self._certificates = certificates
        self._port = 0
        self._bind_lock = asyncio.Lock()
        self._acceptors: list[Acceptor] = []
        self._offers: dict[bytes, Offer] = {}
        self._handshakes: set[_InboundConnection] = set()
        self._unauthenticated = UnauthenticatedPool(UnauthenticatedLimits(connections=MAX_UNAUTHENTICATED))
        self._is_closed = False

    @asynccontextmanager
    async def offer(self) -> AsyncIterator[Offer | None]:
        """Yield an offer, or None if the address cannot be bound. On exit, revoke it and close its connection."""
        if not await self._bind():
            yield None
            return
        offer = Offer(Address(self._advertise_host, self._port), secrets.token_hex(16))
        self._offers[offer.ticket.encode()] = offer
        try:
            yield offer
        finally:
            self._offers.pop(offer.ticket.encode(), None)
            if offer.channel is not None:
                offer.channel.close()

    async def aclose(self) -> None:
        """Release the port, and close the connections that have not presented a ticket."""
        async with self._bind_lock:
            self._is_closed = True
        for acceptor in self._acceptors:
            acceptor.close()
        while self._unauthenticated.evict():
            pass
        for acceptor in self._acceptors:
            await acceptor.wait_for_pending()

    def add_handshake(self, connection: "_InboundConnection") -> None:
        """Count a new connection against ``MAX_UNAUTHENTICATED``."""
        if self._is_closed:
            connection.close("the listener is closed")
            return
        if len(self._handshakes) >= MAX_UNAUTHENTICATED:
            self._unauthenticated.evict()

        def evict() -> None:
            self._end_handshake(connection)
            connection.close("evicted")

        self._handshakes.add(connection)
        self._unauthenticated.add(connection, (connection.transport.get_extra_info("peername") or ("",))[0], evict)
        connection.closed.add_done_callback(lambda _: self._end_handshake(connection))

    def redeem(self, connection: "_InboundConnection", ticket: bytes) -> Offer | None:
        """Return and remove the offer of a ticket, or return None if there is none."""
        offer = self._offers.pop(ticket, None)
        if offer is not None:
            self._end_handshake(connection)
        return offer

    def _end_handshake(self, connection: "_InboundConnection") -> None:
        self._handshakes.discard(connection)
        self._unauthenticated.discard(connection)

    async def _bind(self) -> bool:
        """Start listening if necessary, and return whether the listener is open."""
        async with self._bind_lock:
            if self._acceptors or self._is_closed:
                return not self._is_closed
            try:
                sockets = await listen("direct-link", self._address.host, self._address.port, lambda _: None)
            except ConfigError as error:
                log.warning(
                    "cannot offer a direct link; the gateway uses gRPC", extra={"fields": {"error": str(error)}}
                )
                return False
            self._port = sockets[0].getsockname()[1]
            for listener in sockets:
                acceptor = Acceptor(
                    "direct-link",
                    listener,
                    lambda: _InboundConnection(self),
                    tls=self._certificates,
                    free_slots=lambda: MAX_UNAUTHENTICATED - len(self._handshakes),
                    unauthenticated=self._unauthenticated,
                )
                self._acceptors.append(acceptor)
                acceptor.start()
            return True


async def dial_direct(address: Address, ticket: str, tls: ssl.SSLContext | None) -> Channel:
    """Open a direct connection. ``tls`` verifies the node's host name; None disables TLS. Raises OSError."""
    sock = await connect(address, _LIMITS.handshake_timeout_s)
    connection = _OutboundConnection()
    try:
        await asyncio.get_running_loop().create_connection(
            lambda: connection,
            sock=sock,
            ssl=tls,
            server_hostname=address.host if tls is not None else None,
            ssl_handshake_timeout=_LIMITS.handshake_timeout_s if tls is not None else None,
        )
    except asyncio.CancelledError:
        connection.stop_keepalive()  # uvloop closes the transport without calling ``connection_lost``.
        raise
    try:
        connection.write([encode_frame(LINK_HELLO, ticket.encode())])
        await connection.handshake_ended.wait()  # The connection's keepalive bounds the wait.
    except asyncio.CancelledError:
        connection.close("dial cancelled")
        raise
    if connection.closed.done():
        raise ConnectionError(connection.closed.result())
    assert connection.channel is not None
    return connection.channel


class _DirectChannel(PeerChannel):
    """A channel that records whether it has a receiver. Until then it buffers its input, which must be limited."""

    is_started = False

    def start(self, receiver: Receiver) -> None:
        self.is_started = True
        super().start(receiver)


class _DirectConnection(Connection):
    """Base class of both ends. Each sends ``LINK_HELLO`` once, and then only payloads."""

    def __init__(self) -> None:
        super().__init__(_LIMITS)
        self.channel: _DirectChannel | None = None
        self._early_bytes = 0
        """The number of bytes that arrived before the channel was started."""

    def on_hello(self, body: bytes) -> None:
        """Handle the other end's ``LINK_HELLO``, and set ``channel`` to accept it."""
        raise NotImplementedError

    def data_received(self, data: bytes) -> None:
        if self.channel is None or not self.channel.is_started:
            self._early_bytes += len(data)
            if self._early_bytes > (MAX_UNAUTHENTICATED_BYTES if self.channel is None else MAX_UNACKNOWLEDGED_BYTES):
                self.close("protocol error: too much input before the link has moved")
                return
        super().data_received(data)

    def on_frame(self, kind: int, body: bytes) -> None:
        if kind == PAYLOAD and self.channel is not None:
            self.channel.on_frame(body)
        elif kind == LINK_HELLO and self.channel is None:
            self.on_hello(body)
        elif kind == REJECTED:
            self.close(f"handshake rejected: {body.decode('ascii', 'replace')}")
        else:
            raise ValueError(f"unexpected frame of kind {kind}")


class _InboundConnection(_DirectConnection):
    """The node's end."""

    def __init__(self, listener: DirectLinkListener) -> None:
        super().__init__()
        self._listener = listener

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._listener.add_handshake(self)

    def on_hello(self, body: bytes) -> None:
        if (offer := self._listener.redeem(self, body)) is None:
            self.reject("unknown ticket")
        else:
            offer.channel = self.channel = _DirectChannel(self)
            self.write([encode_frame(LINK_HELLO)])


class _OutboundConnection(_DirectConnection):
    """The gateway's end."""

    def __init__(self) -> None:
        super().__init__()
        self.handshake_ended = asyncio.Event()
        """Set when the handshake has succeeded or the connection has closed."""
        self.closed.add_done_callback(lambda _: self.handshake_ended.set())

    def on_hello(self, body: bytes) -> None:
        self.channel = _DirectChannel(self)
        self.handshake_ended.set()
