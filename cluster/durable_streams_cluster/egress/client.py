"""Asks other servers over HTTP; the only module that knows that it is aiohttp.

No redirect is followed, no cookie kept, no proxy of the environment used, and a host is resolved once: to the address
that was checked.
"""

import asyncio
import errno
import ipaddress
import socket
import threading
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any, Protocol

import aiohttp
import yarl
from aiohttp.abc import AbstractResolver, ResolveResult

from durable_streams_cluster.egress.allowlist import Target, is_public
from durable_streams_cluster.egress.headers import RawHeaders

CONNECT_S = 10.0
SILENCE_S = 600.0
"""From the request until the head of the answer, and between two pieces of its body. Models think, and many say nothing
before they are done."""
LOOKUPS = 100
"""Names that are looked up at a time. Each takes a thread, also when nobody waits for it any more."""
READ_BYTES = 32 * 1024
"""Of a body, held here until somebody takes them; twice as much at most."""


class UpstreamError(Exception):
    """The server that was asked did not answer, or not to its end."""


class UpstreamUnreached(UpstreamError):
    """It was not asked at all."""


class UpstreamTimeout(UpstreamError):
    """Nothing came for too long."""


class Reply(Protocol):
    """An answer of which the head is here."""

    status: int
    headers: RawHeaders
    """Names in lower case."""

    def pieces(self) -> AsyncIterator[bytes]:
        """The body as it comes, decoded. Raises UpstreamError."""
        ...

    def close(self) -> None:
        """Want no more of it: if it is not complete, its connection ends."""
        ...


class Upstreams(Protocol):
    """Asks other servers."""

    async def ask(self, method: str, target: Target, headers: RawHeaders, body: bytes) -> Reply:
        """Send a request, and return when the head of the answer is here. Raises UpstreamError."""
        ...

    async def aclose(self) -> None:
        """End every connection."""
        ...


class HttpUpstreams:
    """See ``Upstreams``."""

    def __init__(self, most: int) -> None:
        """``most``: connections at a time, to hosts that may be anywhere, and to others."""
        self._most = most
        self._sessions: dict[bool, aiohttp.ClientSession] = {}
        """By whether the host may be anywhere: a connection to one that may is none for who may not ask for it."""

    async def ask(self, method: str, target: Target, headers: RawHeaders, body: bytes) -> Reply:
        """See ``Upstreams``."""
        session = self._sessions.get(target.anywhere)
        if session is None:
            session = self._sessions[target.anywhere] = self._begin(anywhere=target.anywhere)
        try:
            texts = [(name.decode(), value.decode()) for name, value in headers]  # UnicodeDecodeError is a ValueError
            async with asyncio.timeout(SILENCE_S):
                response = await session.request(
                    method,
                    yarl.URL(target.url, encoded=True),
                    headers=[*texts, ("Accept-Encoding", "identity")],
                    data=body or None,
                    allow_redirects=False,
                )
        except TimeoutError as error:
            raise UpstreamTimeout(f"{target.host} did not answer in time") from error
        except (aiohttp.ClientError, OSError, ValueError) as error:
            kind = UpstreamUnreached if isinstance(error, aiohttp.ClientConnectorError) else UpstreamError
            raise kind(f"{target.host} could not be asked: {_why(error)}") from error
        return _Reply(response)

    async def aclose(self) -> None:
        """See ``Upstreams``."""
        sessions, self._sessions = self._sessions, {}
        for session in sessions.values():
            await session.close()

    def _begin(self, *, anywhere: bool) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=self._most, resolver=_Checked(anywhere=anywhere)),
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S, sock_read=SILENCE_S),
            skip_auto_headers=("User-Agent", "Accept", "Content-Type"),
            read_bufsize=READ_BYTES,
            trust_env=False,
        )


class _Reply:
    """See ``Reply``."""

    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self._response = response
        self.status = response.status
        self.headers: RawHeaders = [(name.lower(), value) for name, value in response.raw_headers]

    async def pieces(self) -> AsyncIterator[bytes]:
        """See ``Reply``."""
        try:
            while True:
                # Not left to aiohttp: behind a piece that is none it ends the connection, and tells nobody who waits.
                async with asyncio.timeout(SILENCE_S):
                    piece = await self._response.content.readany()
                if not piece:
                    return
                yield piece
        except TimeoutError as error:
            raise UpstreamTimeout("nothing came for too long") from error
        except (aiohttp.ClientError, OSError, RuntimeError) as error:
            raise UpstreamError(f"the answer broke off: {_why(error)}") from error

    def close(self) -> None:
        """See ``Reply``."""
        self._response.close()


class _Checked(AbstractResolver):
    """Names of which each address was looked at."""

    def __init__(self, *, anywhere: bool) -> None:
        self._anywhere = anywhere
        self._looking = asyncio.Semaphore(LOOKUPS)

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        """Raises OSError: there is none, or none that may be asked."""
        async with self._looking:
            found = await _look_up(host, port, family)
        if self._anywhere:
            return found
        public = [each for each in found if is_public(ipaddress.ip_address(each["host"]))]
        if not public:
            why = "it is not on the public internet, and no pattern names it in full"
            raise PermissionError(errno.EACCES, why)
        return public

    async def close(self) -> None:
        """There is nothing to close."""


async def _look_up(host: str, port: int, family: socket.AddressFamily) -> list[ResolveResult]:
    """Raises OSError: it has no address.

    In a thread of its own: the loop has few for this, and nodes need them to find each other. A name whose server is
    silent takes ten seconds, and must not hold up others, nor the end of the process.
    """
    loop = asyncio.get_running_loop()
    found: asyncio.Future[list[Any]] = loop.create_future()

    def settle(addresses: list[Any], error: OSError | None) -> None:
        if found.done():
            return
        if error is None:
            found.set_result(addresses)
        else:
            found.set_exception(error)

    def look() -> None:
        addresses = list[Any]()
        error: OSError | None = None
        try:
            addresses = socket.getaddrinfo(host, port, family, socket.SOCK_STREAM, flags=socket.AI_ADDRCONFIG)
        except OSError as refused:
            error = refused
        except UnicodeError as refused:  # Of a name with an empty part, say, or one that is too long.
            error = OSError(f"it is no name: {refused}")
        with suppress(RuntimeError):  # The loop is closed: nobody waits any more.
            loop.call_soon_threadsafe(settle, addresses, error)

    threading.Thread(target=look, name="name", daemon=True).start()
    numeric = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
    return [
        ResolveResult(hostname=host, host=at[0], port=at[1], family=of_family, proto=protocol, flags=numeric)
        for of_family, _, protocol, _, at in await found
    ]


def _why(error: Exception) -> str:
    if isinstance(error, aiohttp.ClientConnectorError):  # which is long, and says nothing of who asked
        return error.os_error.strerror or str(error.os_error)
    return str(error) or type(error).__name__
