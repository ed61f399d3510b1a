"""A TCP relay in front of the gRPC server, which enforces per-connection budgets when authentication is enabled.

gRPC's C core accepts connections and buffers messages on its own threads. It offers no way to close a connection, to
stop reading from one, or to see how much of a message has arrived. Clients without credentials could therefore take
the whole connection limit and any amount of memory. The relay owns the public port and forwards bytes to a gRPC
server on a loopback port. It does not interpret them, so TLS and client certificates still end in gRPC. The interceptor
in ``limits`` tells the relay which connections have authenticated and how many bytes have arrived as whole messages.

The rest of the bytes are framing, or messages that gRPC holds because no handler has read them. The relay cannot tell
which. It stops counting them only after every call that could hold them has ended, or has read its input to the end.
"""

import asyncio
import contextlib
import math
import socket
from collections import Counter
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Protocol, cast

from durable_streams_cluster.common.fairness import FairCapacity, current_principal, fits_reserve
from durable_streams_cluster.common.limits import KIB, MIB, RESERVE_ALLOWANCES, GrpcLimits, UnauthenticatedLimits
from durable_streams_cluster.common.named_limits import Limit, LimitRegistry, Usage
from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.net.listener import Acceptor, listen
from durable_streams_cluster.net.unauthenticated import UnauthenticatedPool

LOOPBACK = "127.0.0.1"
SERVER_COUNT = 8
"""The number of gRPC servers over which the relay spreads the connections.

A ``grpc.aio`` server keeps the new calls of all its connections in one queue, and needs five iterations of the event
loop to dispatch each. On a busy node with a single server, a call waited for 4.8 s behind another client's burst.
"""
READ_BYTES = 256 * KIB
BYTES_PER_PERMIT = 8 * KIB
"""Input of an unauthenticated connection that is forwarded per permit."""
CAUTIOUS_READ_BYTES = 8 * KIB
"""Replaces ``READ_BYTES`` while the relay is full, because it can pause a connection only after a read."""
MAX_REJECTED_CALLS = 100
"""An unauthenticated connection is closed after this many rejected calls."""
SWEEP_INTERVAL_S = 1.0
"""Time that gRPC gets to pass a call to the interceptor, and that a call gets to end."""
FLUSH_TIMEOUT_S = 5.0
"""Time that a client has to read the last bytes after gRPC has closed its connection."""
STOP_TIMEOUT_S = 0.5
MAX_CONNECT_ATTEMPTS = 100
"""Maximum number of attempts per client to connect to gRPC from a unique source port."""

current_connection: ContextVar[RelayedConnection | None] = ContextVar("current_connection", default=None)
"""The connection of the call that is being served. It is None if there is no relay."""


class RelayedCall(Protocol):
    """A call in which gRPC may hold unread messages."""

    def check_end_of_input(self) -> None:
        """Call ``RelayedConnection.end_input`` soon, if the call has one request and the client has sent no more."""
        ...


class GrpcRelay:
    """The public listener and the budgets that its connections share.

    Args:
        limits: Connection and message limits.
        registry: Reports their use.
        end_calls: Gracefully ends the streaming calls of a peer, which frees their unfinished messages.
    """

    def __init__(self, limits: GrpcLimits, registry: LimitRegistry, end_calls: Callable[[str], None]) -> None:
        self.limits = limits
        self.registry = registry
        self._end_calls = end_calls
        self.unauthenticated = UnauthenticatedPool(UnauthenticatedLimits.for_grpc(limits), registry)
        self.connections: set[RelayedConnection] = set()
        self.shares = FairCapacity(Limit.GRPC_CONNECTIONS, limits.connections, registry)
        """The authenticated connections, each charged to the principal of its first call with credentials."""
        self.by_peer: dict[str, RelayedConnection] = {}
        """The connections, by the value of ``context.peer()`` in their calls."""
        self.read_buffer = memoryview(bytearray(READ_BYTES))
        """Shared by all connections. Each copies its data before the next one reads."""
        self.unfinished_bytes = 0
        """The sum of ``RelayedConnection.unfinished_bytes`` over the authenticated connections."""
        self._unfinished_bytes_by_principal = Counter[str | None]()
        self.connections_by_server: dict[int, int] = {}
        """The number of connections of each gRPC server, by its loopback port."""
        self._shed: list[RelayedConnection] = []
        self._paused: set[RelayedConnection] = set()
        self._acceptors: list[Acceptor] = []
        self._timer: asyncio.TimerHandle | None = None
        self._all_closed = asyncio.Event()
        registry.register(Limit.GRPC_CONNECTIONS, lambda: Usage(len(self.connections), limits.connections))
        registry.register(Limit.UNFINISHED_GRPC_BYTES, lambda: Usage(self.unfinished_bytes, limits.unfinished_bytes))

    async def listen(self, address: Address, server_ports: Sequence[int], *, reuse_port: bool = False) -> int:
        """Relay ``address`` to the loopback ports ``server_ports``, and return the bound port. Raises ConfigError."""
        self.connections_by_server = dict.fromkeys(server_ports, 0) | self.connections_by_server
        sockets = await listen(
            "grpc",
            address.host,
            address.port,
            lambda tcp: tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, reuse_port),
        )
        acceptors = [
            Acceptor(
                "grpc",
                listener,
                lambda: RelayedConnection(self),
                tls=None,
                free_capacity=lambda: self.limits.connections - len(self.connections),
                unauthenticated=self.unauthenticated,
            )
            for listener in sockets
        ]
        for acceptor in acceptors:
            acceptor.start()
        self._acceptors += acceptors
        if self._timer is None:
            self._sweep()
        port: int = sockets[0].getsockname()[1]
        return port

    def close_port(self) -> None:
        """Stop accepting connections."""
        for acceptor in self._acceptors:
            acceptor.close()

    async def stop(self) -> None:
        """Forward the last bytes of the stopped gRPC server, and close all connections."""
        for acceptor in self._acceptors:
            await acceptor.wait_for_pending()
        if self._timer is not None:
            self._timer.cancel()
        if self.connections:
            self._all_closed.clear()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._all_closed.wait(), STOP_TIMEOUT_S)
        for connection in list(self.connections):
            connection.abort()

    def add(self, connection: RelayedConnection) -> None:
        """Count a new connection against the limit, and assign it to the gRPC server with the fewest connections."""
        self.connections.add(connection)
        connection.server_port = min(self.connections_by_server, key=self.connections_by_server.__getitem__)
        self.connections_by_server[connection.server_port] += 1

    def remove(self, connection: RelayedConnection) -> None:
        """Stop counting a connection against the limit."""
        if connection.principal is not None:
            self.shares.release(connection.principal)
            connection.principal = None
        if connection in self.connections:
            self.connections.remove(connection)
            self.connections_by_server[connection.server_port] -= 1
        self.unauthenticated.discard(connection)
        if self.by_peer.get(connection.peer) is connection:
            del self.by_peer[connection.peer]
        if not self.connections:
            self._all_closed.set()

    @property
    def is_full(self) -> bool:
        """Whether the unfinished bytes exceed their budget so far that the relay pauses the largest senders."""
        return self.unfinished_bytes > self.limits.unfinished_bytes * 3 // 2

    def add_unfinished_bytes(self, sender: RelayedConnection, change: int) -> None:
        """Adjust the count for an authenticated connection, and enforce the budget."""
        by_principal = self._unfinished_bytes_by_principal
        self.unfinished_bytes += change
        by_principal[sender.principal] += change
        if not by_principal[sender.principal]:
            del by_principal[sender.principal]
        if change <= 0 or self.unfinished_bytes <= self.limits.unfinished_bytes:
            return
        if not self._shed:
            self._start_shedding()
        if self.is_full and not self._fits_reserve(sender.principal):
            self._paused.add(sender)
            sender.set_allowance(0)

    def _fits_reserve(self, principal: str | None) -> bool:
        """Return whether the principal may continue to send while the budget is full."""
        by_principal = self._unfinished_bytes_by_principal
        own = by_principal[principal]
        allowance = self.limits.unfinished_allowance_bytes
        if own > allowance:
            return False
        used_by_others = sum(min(size, allowance) for size in by_principal.values()) - own
        return fits_reserve(own, allowance, RESERVE_ALLOWANCES * allowance - used_by_others)

    def _start_shedding(self) -> None:
        """End the streaming calls of the connections with the most unfinished bytes.

        The count is an upper bound, because it includes framing. Ending a call gracefully is harmless if the count is
        too high: the client continues on a new call.
        """
        self._shed = self._select_largest_holders(keep_bytes=self.limits.unfinished_bytes // 2)
        for connection in self._shed:
            self.registry.rejections[Limit.UNFINISHED_GRPC_BYTES] += 1
            self._end_calls(connection.peer)
        asyncio.get_running_loop().call_later(SWEEP_INTERVAL_S, self._shed_late_calls)

    def _shed_late_calls(self) -> None:
        """Repeat the shedding for the calls that had not reached their handlers, and note all that remain open."""
        for connection in self._shed:
            self._end_calls(connection.peer)
            connection.start_recount()
        asyncio.get_running_loop().call_later(SWEEP_INTERVAL_S, self._finish_shedding)

    def _finish_shedding(self) -> None:
        """Close the connections that still exceed the budget. Nothing else frees the messages of a stalled call."""
        stalled = {connection for connection in self._shed if not connection.finish_recount()}
        for connection in self._select_largest_holders(keep_bytes=self.limits.unfinished_bytes):
            if connection in stalled:
                connection.abort()
        for connection in self._paused:
            connection.set_allowance(math.inf)
        self._shed = []
        self._paused = set()

    def _select_largest_holders(self, keep_bytes: int) -> list[RelayedConnection]:
        """Return the connections without which ``keep_bytes`` remain, starting with the largest principal's."""

        def rank(connection: RelayedConnection) -> tuple[int, int]:
            return self._unfinished_bytes_by_principal[connection.principal], connection.unfinished_bytes

        selected = []
        excess = self.unfinished_bytes - keep_bytes
        authenticated = [connection for connection in self.connections if connection.is_authenticated]
        for connection in sorted(authenticated, key=rank, reverse=True):
            if excess <= 0:
                break
            excess -= connection.unfinished_bytes
            selected.append(connection)
        return selected

    def _sweep(self) -> None:
        self.unauthenticated.trim()
        for connection in self.connections:
            connection.reset_count_if_idle()
        self._timer = asyncio.get_running_loop().call_later(SWEEP_INTERVAL_S, self._sweep)


class RelayedConnection(asyncio.BufferedProtocol):
    """One client connection.

    Attributes:
        peer: The address under which gRPC knows this connection.
        server_port: The loopback port of the gRPC server that serves this connection.
        principal: The principal whose share the connection counts against, if any.
        unfinished_bytes: Bytes that were forwarded to gRPC and have not reached a handler as a message, plus the
            requests that the handlers of calls without credentials still hold.
        is_authenticated: Whether one of its calls has presented valid credentials.
        unauthenticated_calls: The number of open calls without credentials.
    """

    transport: asyncio.Transport

    def __init__(self, relay: GrpcRelay) -> None:
        self._relay = relay
        self._server: asyncio.Transport | None = None
        self._connect_task: asyncio.Task[None] | None = None
        self._early_data = b""
        """Input that arrived before the connection to gRPC was established."""
        self._allowance: float = BYTES_PER_PERMIT
        self._is_server_full = False
        self.is_authenticated = False
        self._initial_permits = relay.unauthenticated.limits.initial_permits
        self._rejected_calls = 0
        self._calls: set[RelayedCall] = set()
        """The calls in which gRPC may hold unread messages."""
        self._calls_before_recount: set[RelayedCall] = set()
        self._bytes_since_recount = 0
        self._is_active = False
        """Whether input has arrived or a call has ended since the last sweep."""
        self.peer = ""
        self.server_port = 0
        self.principal: str | None = None
        self.unfinished_bytes = 0
        self.unauthenticated_calls = 0

    # --- Transport callbacks.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Connect to the gRPC server, unless the listener is full of authenticated connections."""
        self.transport = cast("asyncio.Transport", transport)
        relay = self._relay
        if len(relay.connections) >= relay.limits.connections and not relay.unauthenticated.evict():
            relay.registry.rejections[Limit.GRPC_CONNECTIONS] += 1
            self.transport.abort()
            return
        relay.add(self)
        relay.unauthenticated.add(self, (transport.get_extra_info("peername") or ("",))[0], self.abort)
        self._connect_task = asyncio.get_running_loop().create_task(self._connect())

    def connection_lost(self, exc: Exception | None) -> None:
        """Close the connection to the gRPC server."""
        self.abort()

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return a buffer for as many bytes as the connection may send now."""
        max_bytes = CAUTIOUS_READ_BYTES if self._relay.is_full else READ_BYTES
        return self._relay.read_buffer[: int(min(max(self._allowance, 1), max_bytes))]

    def buffer_updated(self, nbytes: int) -> None:
        """Forward the client's bytes."""
        data = bytes(self._relay.read_buffer[:nbytes])
        if self._server is None:
            self._early_data += data
        elif not self._server.is_closing():
            self._server.write(data)
        if not self.is_authenticated:
            self.set_allowance(self._allowance - nbytes)
            if self._allowance <= 0:
                self.run_rate_limited(self._renew_allowance)
        self._is_active = True
        self._bytes_since_recount += nbytes
        self.add_unfinished_bytes(nbytes)

    def pause_writing(self) -> None:
        """Stop reading from gRPC until the client has caught up."""
        if self._server is not None and not self._server.is_closing():
            self._server.pause_reading()

    def resume_writing(self) -> None:
        """Read from gRPC again."""
        if self._server is not None and not self._server.is_closing():
            self._server.resume_reading()

    # --- Called by the interceptor.

    def begin_call(self, call: RelayedCall) -> None:
        """Record a new call, even one that will be rejected."""
        self._calls.add(call)

    def end_input(self, call: RelayedCall) -> None:
        """Record that gRPC holds no messages of a call, because its status was sent or all its input was read."""
        self._calls.discard(call)
        self._calls_before_recount.discard(call)
        self._is_active = True

    def end_call(self, call: RelayedCall) -> None:
        """Record that gRPC has sent the status of a call, or that the client has cancelled it."""
        self.end_input(call)
        # The input of an unauthenticated connection is rate limited, so little of it waits for a handler.
        if not (self.is_authenticated or self._calls):
            self.add_unfinished_bytes(-self.unfinished_bytes)

    def authenticate(self) -> None:
        """Lift the budget of unauthenticated connections, because a call has presented valid credentials.

        Raises:
            Overloaded: The current principal has used up its share of the connections.
        """
        if self.is_authenticated or self not in self._relay.connections:
            return
        if (principal := current_principal.get()) is not None:
            self._relay.shares.reserve(principal)
            self.principal = principal
        self.is_authenticated = True
        self._relay.unauthenticated.discard(self)
        self.set_allowance(math.inf)
        self._relay.add_unfinished_bytes(self, self.unfinished_bytes)

    def count_rejected_call(self) -> None:
        """Record a rejected call, and close an unauthenticated connection that has had too many."""
        self._rejected_calls += 1
        if self._rejected_calls > MAX_REJECTED_CALLS:
            self.abort_if_unauthenticated()

    def add_unfinished_bytes(self, change: int) -> None:
        """Adjust ``unfinished_bytes``, and enforce the budget that applies to the connection."""
        relay = self._relay
        change = max(change, -self.unfinished_bytes)
        self.unfinished_bytes += change
        if self.is_authenticated:
            relay.add_unfinished_bytes(self, change)
        elif self.unfinished_bytes > relay.limits.message_bytes + MIB:
            self.abort()
        else:
            relay.unauthenticated.set_buffered_bytes(self, self.unfinished_bytes)

    def run_rate_limited(self, work: Callable[[], None]) -> None:
        """Run ``work`` soon. An unauthenticated connection first waits for a rate limit permit."""
        if self._initial_permits:
            self._initial_permits -= 1
            asyncio.get_running_loop().call_soon(work)
        else:
            self._relay.unauthenticated.run_rate_limited(self, work)

    def abort_if_unauthenticated(self) -> None:
        """Close the connection unless one of its calls has presented valid credentials."""
        if not self.is_authenticated:
            self.abort()

    # --- Called by the relay and by the gRPC side.

    def abort(self) -> None:
        """Close both sides and discard their unsent bytes."""
        self.add_unfinished_bytes(-self.unfinished_bytes)
        self._relay.remove(self)
        self.transport.abort()
        if self._server is not None:
            self._server.abort()
            self._server = None

    def start_recount(self) -> None:
        """Note the calls that could hold the bytes which are counted now."""
        self._calls_before_recount = set(self._calls)
        self._bytes_since_recount = 0
        for call in self._calls_before_recount:
            call.check_end_of_input()

    def finish_recount(self) -> bool:
        """Stop counting the bytes from before :meth:`start_recount`. Return False instead if a call may hold them."""
        if self._calls_before_recount:
            return False
        self.add_unfinished_bytes(min(self._bytes_since_recount - self.unfinished_bytes, 0))
        return True

    def reset_count_if_idle(self) -> None:
        """Stop counting all bytes if the connection has had no call and no input since the last sweep."""
        if self.unfinished_bytes and not (self._calls or self._is_active):
            self.add_unfinished_bytes(-self.unfinished_bytes)
        self._is_active = False

    def set_allowance(self, size: float) -> None:
        """Set how many more bytes are read from the client."""
        self._allowance = size
        self._update_reading()

    def set_server_full(self, is_full: bool) -> None:
        """Apply or release the backpressure from the gRPC server."""
        self._is_server_full = is_full
        self._update_reading()

    def attach_server(self, server: asyncio.Transport) -> bool:
        """Start forwarding. Return False instead if the client is gone, or if another connection has the same peer.

        The kernel can give one source port to connections to different gRPC servers, but a call names only that port.
        Binding a port first would also prevent this, but closed connections would then block their ports for a minute.
        """
        peer = f"ipv4:{LOOPBACK}:{server.get_extra_info('sockname')[1]}"
        if self.transport.is_closing() or peer in self._relay.by_peer:
            return False
        self._server = server
        self.peer = peer
        self._relay.by_peer[peer] = self
        server.write(self._early_data)
        self._early_data = b""
        return True

    def on_server_closed(self) -> None:
        """Close the connection after the client has read the remaining bytes."""
        self._server = None
        if not self.transport.is_closing():
            self.transport.close()
            if self.transport.get_write_buffer_size():
                asyncio.get_running_loop().call_later(FLUSH_TIMEOUT_S, self.abort)

    # --- Internals.

    async def _connect(self) -> None:
        loop = asyncio.get_running_loop()
        with contextlib.suppress(OSError):
            for _ in range(MAX_CONNECT_ATTEMPTS):
                _, server_side = await loop.create_connection(lambda: _ServerSide(self), LOOPBACK, self.server_port)
                if server_side.is_attached or self.transport.is_closing():
                    return
        self.abort()

    def _renew_allowance(self) -> None:
        if not self.is_authenticated:
            self.set_allowance(BYTES_PER_PERMIT)

    def _update_reading(self) -> None:
        if self.transport.is_closing():
            return
        if self._allowance > 0 and not self._is_server_full:
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()


class _ServerSide(asyncio.Protocol):
    """The relay's connection to the gRPC server for one client."""

    def __init__(self, client: RelayedConnection) -> None:
        self._client = client
        self.is_attached = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        server = cast("asyncio.Transport", transport)
        self.is_attached = self._client.attach_server(server)
        if not self.is_attached:
            server.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        if self.is_attached:
            self._client.on_server_closed()

    def data_received(self, data: bytes) -> None:
        if not self._client.transport.is_closing():
            self._client.transport.write(data)

    def pause_writing(self) -> None:
        self._client.set_server_full(True)

    def resume_writing(self) -> None:
        self._client.set_server_full(False)
