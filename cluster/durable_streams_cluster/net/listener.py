"""Memory that is free, and that the C library holds on to.

Listening at every address of a host, and accepting connections for as long as there are file descriptors for them.

Done here and not by the event loop's server, because none survives the moment at which the process or the machine has
no descriptor left (EMFILE, ENFILE). libuv before 1.49 reports it, and uvloop then closes the listener for good: a node
that nobody can reach. Later ones try again at once, and for ever, as asyncio's does, with a traceback each time.
"""

import asyncio
import contextlib
import ctypes
import errno
import logging
import socket
import ssl
from collections.abc import Callable
from typing import Any, Protocol

from durable_streams_cluster.common.errors import ConfigError
from durable_streams_cluster.common.limits import ACCEPT_BATCH

_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)


def give_back() -> None:
    """Return free memory to the system: 10 ms for half a gigabyte. Does nothing where the C library is not glibc."""
    if _trim is not None:
        _trim(0)


BACKLOG = 2048
"""Connections that the kernel holds until they are accepted."""
RETRY_S = 0.5
"""After an accept that failed; until then connections wait in the backlog."""
HANDSHAKE_S = 5.0
"""Whoever has not agreed by then on how to encrypt is in the way."""
MAX_AGREEING = 1000
"""While a connection agrees on how to encrypt it takes some 50 KB, most of them OpenSSL's; later half of it."""
TIDY_EVERY = 1000
"""After so many connections that are encrypted, free memory is returned. uvloop takes 256 KB for each, of which a few
pages are used, and others the next time: left alone, a node grows by up to all of it, and ends by looking as if it
leaked."""
CROWD = 100
"""So many that agree at a time leave much behind: it is returned as soon as the last has agreed, or left."""
LAST_BATCHES = 128
"""At the end, so many batches are taken at most: as much as the backlog holds."""

_TCP_NOTSENT_LOWAT = 25
"""Of ``linux/tcp.h``, since 3.12. A Python that was built for older kernels, as conda-forge's is, lacks the name."""
_NOTHING = frozenset({errno.EAGAIN, errno.EWOULDBLOCK, errno.EINTR})
_GONE = frozenset(
    {
        *(errno.ECONNABORTED, errno.EPROTO, errno.ENOPROTOOPT, errno.EOPNOTSUPP, errno.EPERM),
        *(errno.ENETDOWN, errno.ENETUNREACH, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENONET, errno.ETIMEDOUT),
    }
)
"""What is wrong with one connection only: Linux hands its network errors on here (accept(2))."""

_log = logging.getLogger(__name__)


class Secured(Protocol):
    """Whose connections are encrypted (``certificates``)."""

    @property
    def incoming(self) -> ssl.SSLContext:
        """For the next one."""
        ...


class Acceptor:
    """Takes connections from one listening socket, which it owns; ``protocol`` makes the protocol of each."""

    def __init__(
        self,
        name: str,
        listener: socket.socket,
        protocol: Callable[[], asyncio.Protocol],
        retry_s: float = RETRY_S,
        *,
        secured: Secured | None = None,
        room: Callable[[], int] = lambda: 1,
    ) -> None:
        """``secured``: None: not encrypted; ``room``: for so many more connections, which take a while to agree.

        Connections that are not encrypted are all handed on: who is one too many may be told.
        """
        self._name = name
        self._listener = listener
        self._protocol = protocol
        self._loop = asyncio.get_running_loop()
        self._retry_s = retry_s
        self._secured = secured
        self._room = room
        self._retry: asyncio.TimerHandle | None = None
        self._failing = False
        self._closed = False
        self._beginning: set[asyncio.Task[None]] = set()
        self._agreeing: dict[asyncio.Task[None], socket.socket] = {}
        """Those of them that are still to agree on how to encrypt, the oldest first."""
        self._encrypted, self._crowd = 0, False
        """How many, and whether there were many at a time, since free memory was returned."""

    def start(self) -> None:
        """Begin."""
        self._loop.add_reader(self._listener, self._accept)

    def close(self) -> None:
        """Accept no more, and free the port.

        What the kernel holds is taken first: closing the listener resets it, with the requests that came along.
        """
        if self._closed:
            return
        self._closed = True
        for _ in range(LAST_BATCHES):
            if not self._accept():
                break
        self._loop.remove_reader(self._listener)
        self._listener.close()
        if self._retry is not None:
            self._retry.cancel()

    async def settle(self) -> None:
        """Return when all that was accepted has its protocol."""
        await asyncio.gather(*self._beginning)

    def _accept(self) -> bool:
        """Take a batch; whether there may be more."""
        for _ in range(ACCEPT_BATCH):
            try:
                connection, _ = self._listener.accept()
            except OSError as error:
                if error.errno in _NOTHING:
                    return False
                if error.errno in _GONE:
                    continue
                self._pause(error)
                return False
            if self._failing:
                self._failing = False
                _log.info("%s: accepting connections again", self._name)
            if self._secured is not None and len(self._beginning) >= self._room():
                connection.close()
                continue
            connection.setblocking(False)
            task = self._loop.create_task(self._begin(connection))
            self._beginning.add(task)
            task.add_done_callback(self._begun)
            if self._secured is not None:
                self._agreeing[task] = connection
                self._encrypted += 1
                self._crowd |= len(self._agreeing) > CROWD
                if self._encrypted >= TIDY_EVERY:
                    self._tidy()
                if len(self._agreeing) > MAX_AGREEING:
                    self._give_up_oldest()
        return True

    def _begun(self, task: asyncio.Task[None]) -> None:
        self._beginning.discard(task)
        if self._agreeing.pop(task, None) and not self._agreeing and self._crowd:
            self._tidy()

    def _tidy(self) -> None:
        self._encrypted, self._crowd = 0, False
        give_back()

    def _give_up_oldest(self) -> None:
        """Who means it has agreed before a thousand others came; who stays silent makes room."""
        connection = self._agreeing.pop(next(iter(self._agreeing)))
        with contextlib.suppress(OSError):  # It is gone already.
            connection.shutdown(socket.SHUT_RDWR)

    async def _begin(self, connection: socket.socket) -> None:
        secured = self._secured
        try:
            if secured is None:
                await self._loop.connect_accepted_socket(self._protocol, connection)
            else:
                await self._loop.connect_accepted_socket(
                    self._protocol, connection, ssl=secured.incoming, ssl_handshake_timeout=HANDSHAKE_S
                )
        except OSError as error:  # It is gone already; or nobody who speaks TLS, or is believed.
            _log.debug("%s: a connection ended as it began: %s", self._name, error)
            connection.close()

    def _pause(self, error: OSError) -> None:
        """Leave connections where they are; whatever fails would fail again at once."""
        if not self._failing:  # said once for all of the time that it lasts
            self._failing = True
            _log.warning("%s: cannot accept connections: %s; they wait until that is over", self._name, error.strerror)
        self._loop.remove_reader(self._listener)
        self._retry = self._loop.call_later(self._retry_s, self._resume)

    def _resume(self) -> None:
        self._retry = None
        self._loop.add_reader(self._listener, self._accept)


async def listen(name: str, host: str, port: int, prepare: Callable[[socket.socket], None]) -> list[socket.socket]:
    """Open a listening socket per address that ``host`` stands for (localhost is often two), on one port.

    Args:
        name: Of the listener, for the error.
        host: A name or an address.
        port: 0: the system picks one, the same for all.
        prepare: Sets options that the accepted connections inherit.

    Raises:
        ConfigError: the address cannot be had.

    """
    sockets: list[socket.socket] = []
    shown = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        # IPv4 first, so that port 0 is picked there and then tried for the others.
        for family, _, _, _, address in sorted(set(found), key=lambda info: info[0]):
            try:
                listener = _listen(family, (address[0], port, *address[2:]), prepare)
            except OSError as error:
                if sockets and error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                    continue  # localhost is also ::1 in /etc/hosts of machines without IPv6.
                raise
            sockets.append(listener)
            port = listener.getsockname()[1]
    except OSError as error:
        for listener in sockets:
            listener.close()
        reason = "the address is in use" if error.errno == errno.EADDRINUSE else str(error.strerror or error)
        raise ConfigError(f"{name}: cannot listen on {shown}: {reason}") from error
    return sockets


def bound_unsent(tcp: socket.socket, most_bytes: int) -> None:
    """Let the kernel take no more while it holds so much that is not sent yet; a listener hands that down."""
    tcp.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, most_bytes)


def _listen(family: int, address: tuple[Any, ...], prepare: Callable[[socket.socket], None]) -> socket.socket:
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        prepare(listener)
        if family == socket.AF_INET6:
            # The wildcard takes IPv4 as well, as people expect of [::]; other addresses are what they say.
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, address[0] != "::")
        listener.bind(address)
        listener.setblocking(False)
        listener.listen(BACKLOG)
    except OSError:
        listener.close()
        raise
    return listener
