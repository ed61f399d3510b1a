"""Listening sockets, and an accept loop that survives running out of file descriptors.

The servers built into asyncio and uvloop mishandle EMFILE and ENFILE. libuv before 1.49 reports the error, and uvloop
then closes the listener permanently, which leaves the node unreachable. Later versions retry in a busy loop, as asyncio
does, with a traceback each time.

The accept loop also limits concurrent TLS handshakes and returns their freed memory to the operating system.
"""

import asyncio
import contextlib
import ctypes
import errno
import logging
import socket
import ssl
import struct
import sys
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from durable_streams_cluster.common import dns
from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.limits import ABANDONED_AFTER_MS, ACCEPT_BATCH, MAX_APPEND_BYTES, transfer_time_s
from durable_streams_cluster.net.unauthenticated import UnauthenticatedPool

TLS_SHUTDOWN_TIMEOUT_S = transfer_time_s(MAX_APPEND_BYTES)
"""Time to flush a closed TLS connection. The protocols abort a connection that makes no progress much sooner."""
_TCP_INFO = struct.Struct("=24xI92xQ16xI")
"""The fields ``tcpi_unacked``, ``tcpi_bytes_acked`` and ``tcpi_notsent_bytes`` of Linux's ``struct tcp_info``."""
_TCP_STATE = struct.Struct("=B51xI")
"""The fields ``tcpi_state`` and ``tcpi_last_data_recv`` of the same structure."""
_TCP_ESTABLISHED = 1
BACKLOG = 2048
"""Maximum number of connections that the kernel queues until they are accepted."""
RETRY_S = 0.5
"""Delay after a failed accept. Meanwhile, connections wait in the backlog."""
HANDSHAKE_TIMEOUT_S = 5.0
"""Timeout of a TLS handshake."""
MAX_HANDSHAKES = 1000
"""Maximum number of concurrent TLS handshakes.

Each takes about 50 KB, mostly in OpenSSL. An established connection takes half of that.
"""
CONNECTIONS_PER_TRIM = 1000
"""Number of TLS connections after which ``trim_heap`` is called.

uvloop allocates a 256 KB buffer per connection but touches only a few of its pages. Each reuse of that memory touches
different pages. Without trimming, the whole buffer eventually becomes resident, which looks like a leak.
"""
BURST_HANDSHAKES = 100
"""After more concurrent handshakes than this, trim the heap as soon as the last one ends."""
DRAIN_BATCHES = 128
"""Maximum number of batches that ``Acceptor.close`` accepts: enough to empty the backlog."""

_TCP_NOTSENT_LOWAT = 25
"""From ``linux/tcp.h`` (3.12 and later). Python builds for older kernels, such as conda-forge's, lack the constant."""
_WOULD_BLOCK = frozenset({errno.EAGAIN, errno.EWOULDBLOCK, errno.EINTR})
_CONNECTION_ERRORS = frozenset(
    {
        *(errno.ECONNABORTED, errno.EPROTO, errno.ENOPROTOOPT, errno.EOPNOTSUPP, errno.EPERM),
        *(errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ETIMEDOUT),
        *((errno.ENONET,) if sys.platform == "linux" else ()),
    }
)
"""Errors that concern only one connection. Linux reports pending network errors through accept(2)."""

_malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)

_log = logging.getLogger(__name__)


def trim_heap() -> None:
    """Return free heap memory to the system (10 ms for 500 MB). Do nothing unless the C library is glibc."""
    if _malloc_trim is not None:
        _malloc_trim(0)


def _is_abandoned(connection: socket.socket) -> bool:
    """Return whether the client of a new connection has timed out and closed it. Only Linux can tell.

    On a saturated event loop, the backlog is full of such connections, and each costs more than several appends.
    """
    if sys.platform != "linux":
        return False
    try:
        state, silent_ms = _TCP_STATE.unpack(
            connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_STATE.size)
        )
    except OSError, struct.error:
        return False
    return bool(state != _TCP_ESTABLISHED and silent_ms >= ABANDONED_AFTER_MS)


class TlsProvider(Protocol):
    """A source of server-side TLS contexts, such as ``tls.TlsReloader``."""

    @property
    def server_context(self) -> ssl.SSLContext:
        """The context for the next accepted connection."""
        ...


class Acceptor:
    """Accepts connections from one listening socket, which it owns.

    Args:
        name: The listener's name, for logs.
        listener: A non-blocking listening socket.
        protocol: Creates the protocol of each connection.
        retry_s: Delay after a failed accept.
        tls: None disables TLS.
        free_capacity: Returns how many more connections the server allows. A TLS connection beyond that evicts an
            unauthenticated one or, if there is none, is closed before the handshake. Plaintext connections are always
            passed on, so that the protocol can send an error.
        unauthenticated: Holds each connection during its TLS handshake.
    """

    def __init__(
        self,
        name: str,
        listener: socket.socket,
        protocol: Callable[[], asyncio.BaseProtocol],
        retry_s: float = RETRY_S,
        *,
        tls: TlsProvider | None,
        free_capacity: Callable[[], int],
        unauthenticated: UnauthenticatedPool,
    ) -> None:
        self._name = name
        self._listener = listener
        self._protocol = protocol
        self._loop = asyncio.get_running_loop()
        self._retry_s = retry_s
        self._tls = tls
        self._free_capacity = free_capacity
        self._unauthenticated = unauthenticated
        self._retry: asyncio.TimerHandle | None = None
        self._failing = False
        self._closed = False
        self._connecting: set[asyncio.Task[None]] = set()
        self._handshakes: OrderedDict[asyncio.Task[None], socket.socket] = OrderedDict()
        """The connections that are in a TLS handshake, oldest first."""
        self._tls_accepted = 0
        self._had_burst = False
        """TLS connections since the last trim, and whether they included a burst."""

    def start(self) -> None:
        """Start accepting."""
        self._loop.add_reader(self._listener, self._accept)

    def close(self) -> None:
        """Stop accepting and release the port.

        The backlog is accepted first, because closing the socket would reset those connections and their requests.
        """
        if self._closed:
            return
        self._closed = True
        for _ in range(DRAIN_BATCHES):
            if not self._accept():
                break
        self._loop.remove_reader(self._listener)
        self._listener.close()
        if self._retry is not None:
            self._retry.cancel()

    async def wait_for_pending(self) -> None:
        """Wait until every accepted connection has its protocol or has failed."""
        await asyncio.gather(*self._connecting)

    def _accept(self) -> bool:
        """Accept one batch. Return whether more connections may be waiting."""
        for _ in range(ACCEPT_BATCH):
            try:
                connection, address = self._listener.accept()
            except OSError as error:
                if error.errno in _WOULD_BLOCK:
                    return False
                if error.errno in _CONNECTION_ERRORS:
                    continue
                self._pause(error)
                return False
            if self._failing:
                self._failing = False
                _log.info("resumed accepting connections", extra={"fields": {"listener": self._name}})
            if _is_abandoned(connection):
                connection.close()
                continue
            if (
                self._tls is not None
                and len(self._handshakes) >= self._free_capacity()
                and not self._unauthenticated.evict()
            ):
                connection.close()
                continue
            connection.setblocking(False)
            task = self._loop.create_task(self._connect(connection))
            self._connecting.add(task)
            task.add_done_callback(self._on_connected)
            if self._tls is not None:
                self._handshakes[task] = connection
                self._unauthenticated.add(task, address[0], partial(self._abort_handshake, task))
                self._tls_accepted += 1
                self._had_burst |= len(self._handshakes) > BURST_HANDSHAKES
                if self._tls_accepted >= CONNECTIONS_PER_TRIM:
                    self._trim()
                if len(self._handshakes) > MAX_HANDSHAKES:
                    # A legitimate client finishes before this many others arrive.
                    self._abort_handshake(next(iter(self._handshakes)))
        return True

    def _on_connected(self, task: asyncio.Task[None]) -> None:
        self._connecting.discard(task)
        self._unauthenticated.discard(task)
        if self._handshakes.pop(task, None) and not self._handshakes and self._had_burst:
            self._trim()

    def _trim(self) -> None:
        self._tls_accepted = 0
        self._had_burst = False
        trim_heap()

    def _abort_handshake(self, task: asyncio.Task[None]) -> None:
        self._unauthenticated.discard(task)
        connection = self._handshakes.pop(task)
        with contextlib.suppress(OSError):  # Already disconnected.
            connection.shutdown(socket.SHUT_RDWR)

    async def _connect(self, connection: socket.socket) -> None:
        tls = self._tls
        try:
            if tls is None:
                await self._loop.connect_accepted_socket(self._protocol, connection)
            else:
                await self._loop.connect_accepted_socket(
                    self._protocol,
                    connection,
                    ssl=tls.server_context,
                    ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S,
                    ssl_shutdown_timeout=TLS_SHUTDOWN_TIMEOUT_S,
                )
        except OSError as error:  # Disconnected, not TLS, or an untrusted certificate.
            _log.debug("connection setup failed", extra={"fields": {"listener": self._name, "error": str(error)}})
            connection.close()

    def _pause(self, error: OSError) -> None:
        """Stop accepting for ``retry_s``, because an immediate retry would fail again."""
        if not self._failing:  # Log once per outage.
            self._failing = True
            _log.warning(
                "failed to accept connections; retrying while they wait in the backlog",
                extra={"fields": {"listener": self._name, "error": error.strerror}},
            )
        self._loop.remove_reader(self._listener)
        self._retry = self._loop.call_later(self._retry_s, self._resume)

    def _resume(self) -> None:
        self._retry = None
        self._loop.add_reader(self._listener, self._accept)


async def listen(name: str, host: str, port: int, prepare: Callable[[socket.socket], None]) -> list[socket.socket]:
    """Open one listening socket per address of ``host`` (localhost often has two), all on the same port.

    Args:
        name: The listener's name, for the error message.
        host: A host name or an address.
        port: 0 lets the system choose.
        prepare: Sets socket options that accepted connections inherit.

    Raises:
        ConfigError: The address cannot be bound.
    """
    sockets: list[socket.socket] = []
    display_address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    try:
        addresses = await dns.resolve(host, port)
        # Bind IPv4 first. If ``port`` is 0, the first bind picks a free port, and the other addresses reuse it.
        for family, _, _, _, address in sorted(set(addresses), key=lambda info: info[0]):
            try:
                listener = _listen(family, (address[0], port, *address[2:]), prepare)
            except OSError as error:
                if sockets and error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                    continue  # /etc/hosts may map localhost to ::1 even on a machine without IPv6.
                raise
            sockets.append(listener)
            port = listener.getsockname()[1]
    except OSError as error:
        for listener in sockets:
            listener.close()
        reason = "the address is in use" if error.errno == errno.EADDRINUSE else str(error.strerror or error)
        raise ConfigError(f"{name}: cannot listen on {display_address}: {reason}") from error
    return sockets


def limit_unsent_bytes(tcp: socket.socket, max_bytes: int) -> None:
    """Limit the unsent bytes that the kernel buffers, on Linux. Accepted sockets inherit a listener's limit."""
    if sys.platform == "linux":
        tcp.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, max_bytes)


def acked_bytes_while_sending(tcp: socket.socket) -> int | None:
    """Return how many bytes the peer has acknowledged. Return None if no more are pending, or if that is unknown."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError, struct.error):
            info = tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            unacked_segments, acked_bytes, unsent_bytes = _TCP_INFO.unpack(info)
            return int(acked_bytes) if unacked_segments or unsent_bytes else None
    return None


def _listen(family: int, address: tuple[Any, ...], prepare: Callable[[socket.socket], None]) -> socket.socket:
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        prepare(listener)
        if family == socket.AF_INET6:
            # The wildcard address also accepts IPv4, as users expect of [::]. Other addresses are IPv6 only.
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, address[0] != "::")
        listener.bind(address)
        listener.setblocking(False)
        listener.listen(BACKLOG)
    except OSError:
        listener.close()
        raise
    return listener
