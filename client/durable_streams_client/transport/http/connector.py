"""The pool of connections under an aiohttp session."""

import asyncio
import ssl
from collections.abc import Callable
from functools import partial
from http.cookies import Morsel
from typing import Any

import aiohttp
from aiohttp.connector import Connection

from durable_streams_client.transport.http.default_cas import default_ssl_context
from durable_streams_client.transport.http.pooled_protocol import PooledProtocol
from durable_streams_client.transport.http.resolver import Resolver

CONNECT_TIMEOUT_S = 5.0
MAX_IDLE_S = 4.0
"""The time after which an idle connection is closed.

uvicorn, Node.js and Apache close theirs after 5 seconds. A write that crosses that close has an unknown outcome.
"""


class WithoutFinalizer:
    """A mixin that disables the finalizer of an aiohttp class.

    A client may live until its process exits. The finalizer would log an error then, and in a forked child it would
    close the parent's connections.
    """

    def __init_subclass__(cls) -> None:
        """Skip the warning that ``ClientSession`` gives for each subclass."""

    def __del__(self, *_: Any) -> None:
        pass


class ServerRequest(aiohttp.ClientRequest):
    """A request to a server, as opposed to the one that aiohttp creates for a proxy."""

    transport: asyncio.Transport | None = None
    """The connection, from the moment at which the request may have been written to it."""

    def update_cookies(self, cookies: Any) -> None:
        """Add the stored cookies, unless the caller has set the header. They could replace its credentials."""
        if cookies and "cookie" not in self.headers:
            super().update_cookies({name: cookie for name, cookie in cookies.items() if _is_sendable(cookie)})

    async def send(self, conn: Connection) -> aiohttp.ClientResponse:
        """Start to write the request."""
        assert conn.protocol is not None
        if conn.transport is None:
            raise aiohttp.ServerDisconnectedError
        self.transport = conn.transport
        conn.protocol.start_timeout()  # aiohttp starts it only after the upload, which could then stall forever.
        return await super().send(conn)

    async def write_bytes(self, writer: Any, *args: Any, **options: Any) -> None:
        """Write the head and the body. aiohttp calls this only if the request has a body, even an empty one."""
        # aiohttp encodes headers as UTF-8, but each character stands for one byte.
        writer._headers_buf = writer._headers_buf.decode().encode("latin-1")
        await super().write_bytes(writer, *args, **options)


class Connector(WithoutFinalizer, aiohttp.TCPConnector):
    """A pool that resolves the host and gets the SSL context for each new connection."""

    def __init__(self, get_ssl_context: Callable[[], ssl.SSLContext], max_connections: int | None) -> None:
        super().__init__(
            limit=max_connections or 0,
            keepalive_timeout=MAX_IDLE_S,
            resolver=Resolver(CONNECT_TIMEOUT_S),
            use_dns_cache=False,
        )
        self._get_server_context = get_ssl_context
        self._factory = partial(PooledProtocol, loop=asyncio.get_running_loop())  # type: ignore[assignment]

    async def connect(self, req: aiohttp.ClientRequest, traces: Any, timeout: aiohttp.ClientTimeout) -> Connection:  # noqa: ASYNC109
        """Return the idle connection that was used last, or a new one. The surplus of a burst can then expire."""
        while True:
            if idle := self._conns.get(req.connection_key):
                idle.rotate(1)  # aiohttp appends on the right, and takes from the left.
            connection = await super().connect(req, traces, timeout)
            protocol = connection.protocol
            assert isinstance(protocol, PooledProtocol)
            if protocol.stop_idling():
                connection.add_callback(partial(protocol.start_idling, MAX_IDLE_S))
                return connection
            protocol.abort()
            connection.close()

    def _get_ssl_context(self, req: aiohttp.ClientRequest) -> ssl.SSLContext | None:
        # The base class would turn verification off for a context that is older than gevent's patch of ``ssl``.
        if not req.is_ssl():
            return None
        context = self._get_server_context() if isinstance(req, ServerRequest) else default_ssl_context()
        if type(context) in ssl.SSLContext.__bases__:
            context.__class__ = ssl.SSLContext  # asyncio's ``start_tls`` rejects the class that gevent has replaced.
        return context


def _is_sendable(cookie: Morsel[str]) -> bool:
    """Return whether aiohttp can send a cookie as it was set. RFC 6265 allows only printable ASCII."""
    text = cookie.key + cookie.coded_value
    return text.isascii() and text.isprintable()
