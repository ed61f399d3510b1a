"""The peer listener: takes the connections that peers open, believes none before it was judged, hands payloads on."""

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
from durable_streams_cluster.transport.handshake import LANE, Accept, Identity, Reason, Refused, introduce, judge_dialer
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
"""Whoever has not said by then what it wants is in the way."""

OnPayload = Callable[[NodeId, int, bytes], None]
"""Sender, its incarnation, payload. Called on the loop, in the order of each stream; must neither wait nor raise."""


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
    """Of one node. Nothing is queued here: what is read is handed on at once."""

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
        """``on_handshake`` gets each accepted peer that has an address. ``certificates``: None disables mTLS."""
        self._certificates = certificates
        self.identity = identity
        self._address = address
        self._accept = accept
        self._on_payload = on_payload
        self._rpc = rpc
        self._limits = limits
        self._on_handshake = on_handshake
        self._acceptors: list[Acceptor] = []
        self._connections: set[_Incoming] = set()
        self._streams: dict[tuple[NodeId, Lane], tuple[Identity, _Incoming]] = {}
        self._complained: dict[str, str] = {}
        self.port = address.port
        """The port asked for; after :meth:`start`, the real one."""
        self.rejected: Counter[str] = Counter()
        """Streams that were refused, by reason."""
        self.received_bytes: defaultdict[NodeId, int] = defaultdict(int)
        """Of payloads, by sender."""

    @property
    def places(self) -> dict[NodeId, Address]:
        """Where those listen whose streams are open here, as they say."""
        return {sender.node: parse_address(sender.address) for sender, _ in self._streams.values() if sender.address}

    @property
    def clients(self) -> dict[NodeId, str]:
        """Where clients reach those whose streams are open here, as they say."""
        return {sender.node: sender.clients for sender, _ in self._streams.values() if sender.clients}

    async def start(self) -> None:
        """Bind and serve. Raises ConfigError when the address cannot be had."""
        sockets = await listen("peer", self._address.host, self._address.port, lambda _: None)
        self.port = sockets[0].getsockname()[1]
        made, certificates = partial(_Incoming, self, self._limits), self._certificates
        self._acceptors = [Acceptor("peer", each, made, secured=certificates, room=self._room) for each in sockets]
        for acceptor in self._acceptors:
            acceptor.start()

    async def stop(self) -> None:
        """Close the port and every connection; nothing is handed on afterwards."""
        for acceptor in self._acceptors:
            acceptor.close()
            await acceptor.settle()
        self._streams.clear()
        for connection in list(self._connections):
            connection.end("this node is stopping")

    def _room(self) -> int:
        return PEER_CONNECTIONS - len(self._connections)

    def judge_again(self) -> None:
        """Who belongs has changed: end the streams of those who would not be let in now."""
        for key, (sender, connection) in list(self._streams.items()):
            if self._accept(sender) is not None:
                del self._streams[key]
                connection.end("it does not belong any more")

    # --------------------------------------------------------------------------------------- what connections ask for

    def opened(self, connection: "_Incoming") -> None:
        """One more, or one too many."""
        self._connections.add(connection)
        if len(self._connections) > PEER_CONNECTIONS:
            connection.end("there are too many connections")

    def closed(self, connection: "_Incoming") -> None:
        """One less."""
        self._connections.discard(connection)
        if self._streams.get(connection.key, (None, None))[1] is connection:
            del self._streams[connection.key]

    def greeted(self, connection: "_Incoming", words: list[tuple[str, str]]) -> bool:
        """Somebody says who it is, and wants to send; False: it was refused."""
        try:
            sender = judge_dialer(self.identity, self._accept, words)
            lane = _lane(words)
        except Refused as refusal:
            self._complain(connection.host, refusal)
            connection.refuse(str(refusal))
            return False
        # The newest stream is the one: that of a peer which lost its connection may be older than our knowing of it.
        connection.key = sender.node, lane
        self._streams[connection.key] = sender, connection
        self._complained.pop(connection.host, None)
        if sender.address:
            self._on_handshake(sender)
        return True

    def hand_on(self, connection: "_Incoming", payload: bytes) -> None:
        """Something of a peer's."""
        sender, current = self._streams.get(connection.key, (None, None))
        if sender is None or current is not connection:
            connection.end("it dialed again")
            return
        self.received_bytes[sender.node] += len(payload)
        self._on_payload(sender.node, sender.incarnation, payload)

    async def answer(self, question: int, body: bytes) -> bytes:
        """What is asked beside the streams. Raises ValueError and Unavailable, whose words are the answer."""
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
                    raise ValueError("this build does not know what is asked")
        except DecodeError as error:
            raise ValueError(f"the question cannot be read: {error}") from error

    def _complain(self, host: str, refusal: Refused) -> None:
        """Count a refusal, and say so once: whoever it is tries again every second."""
        self.rejected[refusal.reason.value] += 1
        if self._complained.get(host) == str(refusal):
            return
        if len(self._complained) >= PEER_CONNECTIONS:
            self._complained.clear()
        self._complained[host] = str(refusal)
        log.warning("refused a peer from %s: %s", host, refusal)


class _Incoming(Connection):
    """This end of a connection that somebody opened."""

    def __init__(self, listener: Listener, limits: PeerLimits) -> None:
        super().__init__(limits)
        self._listener = listener
        self.key = NOBODY
        """Of the stream that this is, once it is one."""
        self._answering: asyncio.Task[None] | None = None
        self._patience: asyncio.TimerHandle | None = None
        self.host = ""
        """Where the dialer is."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """See ``Connection``."""
        super().connection_made(transport)
        self.host = str((transport.get_extra_info("peername") or ("an address that is gone",))[0])
        self._patience = asyncio.get_running_loop().call_later(STRANGER_S, self.end, "it did not say what it wants")
        self._listener.opened(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """See ``Connection``."""
        super().connection_lost(exc)
        self._known()
        if self._answering is not None:
            self._answering.cancel()
        self._listener.closed(self)

    def take(self, kind: int, body: bytes) -> None:
        """See ``Connection``."""
        if self.key is not NOBODY and kind == PAYLOAD:
            self._listener.hand_on(self, body)
        elif self.key is not NOBODY or self._answering is not None:
            raise ValueError(f"a frame of kind {kind} that nobody waits for")
        elif kind == HELLO:
            self._known()
            if self._listener.greeted(self, heard(body)):
                self.frames.max_bytes = max(self.limits.raft_payload_bytes, self.limits.bulk_payload_bytes)
                self.write([frame(HELLO, said(introduce(self._listener.identity)))])
        elif kind in QUESTIONS:
            self._known()
            self._answering = asyncio.get_running_loop().create_task(self._answer(kind, body))
        else:
            raise ValueError(f"it begins with a frame of kind {kind}")

    async def _answer(self, question: int, body: bytes) -> None:
        try:
            answer = await self._listener.answer(question, body)
        except (ValueError, Unavailable) as error:
            self.refuse(str(error))
        except Exception as error:  # Whoever asks is told, and not left to wait.
            log.exception("a question of another node could not be answered")
            self.refuse(f"this node failed: {type(error).__name__}")
        else:
            self.write([frame(ANSWER, answer)])
            self.end("it has its answer", now=False)  # Whoever stays on would take the place of a peer.

    def _known(self) -> None:
        if self._patience is not None:
            self._patience.cancel()


def _lane(words: list[tuple[str, str]]) -> Lane:
    try:
        return Lane(dict(words).get(LANE))
    except ValueError as error:
        raise Refused(Reason.MALFORMED, "it does not say which stream this is") from error
