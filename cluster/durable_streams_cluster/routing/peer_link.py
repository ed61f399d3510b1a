"""The carrier of links between nodes: a connection to the peer port, with the peer transport's framing and TLS.

Both ends send their deployment ID and the shard that the link is for. Addresses are reused, so without this check a
write could reach another deployment or shard. A node that does not know its deployment ID yet accepts no link. It
dials without an ID, and such a link allows only registering its shard and fetching the directory.
"""

import asyncio
from collections.abc import Callable

import msgspec

from durable_streams_cluster.common.limits import PeerLimits
from durable_streams_cluster.net.tls import TlsReloader
from durable_streams_cluster.routing.channel import MAX_FRAME_BYTES, Channel, Receiver
from durable_streams_cluster.transport.connection import (
    LINK_HELLO,
    PAYLOAD,
    REJECTED,
    Connection,
    OutboundConnection,
    encode_frame,
)
from durable_streams_cluster.transport.handshake import (
    NOT_REGISTERED,
    HandshakeError,
    RejectionReason,
    decode_hello,
    encode_hello,
    is_valid_cluster_id,
)

CLOSE_TIMEOUT_S = 1.0
"""Time after which a closed connection drops the frames that its peer has not read."""


class LinkHello(msgspec.Struct, frozen=True):
    """The body of a ``LINK_HELLO`` frame."""

    shard: int
    deployment_id: str


class PeerChannel:
    """A ``Channel`` on a peer connection that has completed the link handshake."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._early_frames: list[bytes] = []
        self.on_frame: Callable[[bytes], None] = self._early_frames.append
        connection.decoder.max_bytes = MAX_FRAME_BYTES
        # The link's own timeout is longer, because closing a link leaves its writes with unknown outcomes.
        connection.stop_keepalive()

    def start(self, receiver: Receiver) -> None:
        """Deliver the incoming frames to ``receiver``."""
        self.on_frame = receiver.on_frame
        for frame in self._early_frames:
            receiver.on_frame(frame)
        self._early_frames.clear()
        self._connection.closed.add_done_callback(lambda closed: receiver.on_closed(closed.result()))

    def send(self, frame: bytes) -> None:
        """Write a frame without blocking."""
        transport = self._connection.transport
        if not transport.is_closing():
            transport.write(encode_frame(PAYLOAD, frame))

    def close(self) -> None:
        """Close the connection after the buffered frames."""
        if not self._connection.closed.done():
            self._connection.close("link closed", abort=False)
            asyncio.get_running_loop().call_later(CLOSE_TIMEOUT_S, self._connection.transport.abort)


class PeerLinkAcceptor:
    """The peer listener's handler for link handshakes; see ``transport.listener.OnLink``."""

    def __init__(self, shard: int, deployment_id: Callable[[], str], accept: Callable[[Channel, str], object]) -> None:
        """Create the handler for a node of ``shard``. ``accept`` gets each channel and its dialer's deployment ID."""
        self._shard = shard
        self._deployment_id = deployment_id
        self._accept = accept

    def __call__(self, connection: Connection, hello: bytes) -> Callable[[bytes], None]:
        """Complete the handshake, and return the receiver of the connection's payloads. Raises HandshakeError."""
        deployment_id = self._deployment_id()
        if not deployment_id:
            raise HandshakeError(RejectionReason.CLUSTER, NOT_REGISTERED)
        remote_id = _check_hello(hello, self._shard, deployment_id)
        connection.write([_build_hello(self._shard, deployment_id)])
        channel = PeerChannel(connection)
        self._accept(channel, remote_id)
        return channel.on_frame


class PeerLinkDialer:
    """The ``Dialer`` for the peer addresses of one shard."""

    def __init__(
        self, shard: int, deployment_id: Callable[[], str], limits: PeerLimits, certificates: TlsReloader | None
    ) -> None:
        """Create the dialer. If ``certificates`` is None, mutual TLS is disabled."""
        self._shard = shard
        self._deployment_id = deployment_id
        self._limits = limits
        self._certificates = certificates

    async def __call__(self, address: str) -> PeerChannel:
        """Connect and complete the handshake. Raises ConnectionError."""
        deployment_id = self._deployment_id()
        timeout_s = self._limits.handshake_timeout_s
        connection = _LinkConnection(self._limits, self._shard, deployment_id)
        await connection.open(address, self._certificates, _build_hello(self._shard, deployment_id), timeout_s)
        assert connection.channel is not None
        return connection.channel


class _LinkConnection(OutboundConnection):
    """The dialer's end of a link connection. It has a ``channel`` as soon as it has a ``response``."""

    def __init__(self, limits: PeerLimits, shard: int, deployment_id: str) -> None:
        super().__init__(limits, LINK_HELLO)
        self._shard = shard
        self._deployment_id = deployment_id
        self.channel: PeerChannel | None = None

    def on_frame(self, kind: int, body: bytes) -> None:
        if kind == PAYLOAD and self.channel is not None:
            self.channel.on_frame(body)
            return
        if kind == LINK_HELLO and self.channel is None:
            # Create the channel now, because payloads may follow before the dialing task resumes.
            try:
                _check_hello(body, self._shard, self._deployment_id)
            except HandshakeError as error:
                self.close(f"invalid handshake response: {error}")
                return
            self.channel = PeerChannel(self)
        elif kind != REJECTED:
            raise ValueError(f"unexpected frame of kind {kind}")
        super().on_frame(kind, body)


def _build_hello(shard: int, deployment_id: str) -> bytes:
    return encode_frame(LINK_HELLO, encode_hello(LinkHello(shard, deployment_id)))


def _check_hello(hello: bytes, shard: int, deployment_id: str) -> str:
    """Return the other end's deployment ID, which may be empty. Raises HandshakeError if it or the shard differs."""
    remote = decode_hello(hello, LinkHello)
    remote_id = remote.deployment_id
    if remote_id and not is_valid_cluster_id(remote_id):
        raise HandshakeError(RejectionReason.MALFORMED, "link handshake has an invalid deployment ID")
    if remote_id and deployment_id and remote_id != deployment_id:
        raise HandshakeError(RejectionReason.CLUSTER, f"this node belongs to deployment {deployment_id}")
    if remote.shard != shard:
        raise HandshakeError(RejectionReason.TARGET, f"this node serves shard {shard}")
    return remote_id
