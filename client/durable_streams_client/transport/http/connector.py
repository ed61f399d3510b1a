"""The pool of connections under an aiohttp session."""

import asyncio
import os
import select
import socket
import ssl
import sys
from collections.abc import Callable
from functools import cache
from typing import Any
from weakref import WeakSet

import aiohttp
import certifi
from aiohttp.abc import ResolveResult
from aiohttp.connector import Connection

CONNECT_TIMEOUT_S = 5.0
MAX_IDLE_S = 5.0
"""The time after which an idle connection is closed."""
_CERTIFI_BUNDLE = certifi.where()


@cache
def default_ssl_context() -> ssl.SSLContext:
    """Return the default SSL context. Loading the CAs takes about 100 ms, so all clients share it."""
    if file := os.environ.get("SSL_CERT_FILE"):  # noqa: TID251 - OpenSSL defines these variables.
        context = ssl.create_default_context(cafile=file)
    elif directory := os.environ.get("SSL_CERT_DIR"):  # noqa: TID251
        context = ssl.create_default_context(capath=directory)
    else:
        context = ssl.create_default_context(cafile=_CERTIFI_BUNDLE)
    context.set_alpn_protocols(["http/1.1"])
    return context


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
        if "cookie" not in self.headers:
            super().update_cookies(cookies)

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
            limit=max_connections or 0, keepalive_timeout=MAX_IDLE_S, resolver=_Resolver(), use_dns_cache=False
        )
        self._get_server_context = get_ssl_context
        self._used_protocols: WeakSet[Any] = WeakSet()

    async def connect(self, req: aiohttp.ClientRequest, traces: Any, timeout: aiohttp.ClientTimeout) -> Connection:  # noqa: ASYNC109
        """Return a connection that the server has not closed.

        An event loop that was blocked has not yet seen the end of an idle connection. A write on that connection would
        have an unknown outcome.
        """
        while True:
            connection = await super().connect(req, traces, timeout)
            transport = connection.transport
            if transport is None or connection.protocol not in self._used_protocols:
                self._used_protocols.add(connection.protocol)
                return connection
            if not _is_readable(transport.get_extra_info("socket").fileno()):
                return connection
            transport.abort()
            connection.close()

    def _get_ssl_context(self, req: aiohttp.ClientRequest) -> ssl.SSLContext | None:
        # The base class would turn verification off for a context that is older than gevent's patch of ``ssl``.
        if not req.is_ssl():
            return None
        context = self._get_server_context() if isinstance(req, ServerRequest) else default_ssl_context()
        if type(context) in ssl.SSLContext.__bases__:
            context.__class__ = ssl.SSLContext  # asyncio's ``start_tls`` rejects the class that gevent has replaced.
        return context


class _Resolver(aiohttp.ThreadedResolver):
    """The system's resolver, with a timeout. aiohttp's default would be aiodns, if that is installed."""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                return await super().resolve(host, port, family)
        except TimeoutError:
            raise socket.gaierror(socket.EAI_AGAIN, f"the lookup of {host} timed out") from None


def _is_readable(descriptor: int) -> bool:
    if sys.platform == "win32":
        return bool(select.select([descriptor], [], [], 0)[0])
    poll = select.poll()  # ``select`` rejects descriptors above 1023.
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(0))
