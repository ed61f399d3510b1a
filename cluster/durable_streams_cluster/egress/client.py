"""The outbound HTTP client. This is the only module that imports aiohttp.

The client does not follow redirects, store cookies, or use proxies from the environment. It resolves a host once and
connects to the address that it checked, which prevents DNS rebinding.
"""

import asyncio
import errno
import ipaddress
import socket
from collections.abc import AsyncIterator
from typing import Protocol

import aiohttp
import yarl
from aiohttp.abc import AbstractResolver, ResolveResult

from durable_streams_cluster.common import dns
from durable_streams_cluster.common.work_queue import WorkQueue
from durable_streams_cluster.egress.allowlist import Target, is_public
from durable_streams_cluster.egress.errors import UpstreamError, UpstreamTimeout, UpstreamUnreachable
from durable_streams_cluster.egress.headers import RawHeaders
from durable_streams_common.user_agent import USER_AGENT

CONNECT_TIMEOUT_S = 10.0
READ_TIMEOUT_S = 600.0
"""The timeout for the response headers, and between two chunks of the body.

It is long because many LLM APIs send nothing until the whole response is generated.
"""
MAX_CONCURRENT_LOOKUPS = 100
"""The maximum number of concurrent DNS lookups. Each one occupies a thread, even after its caller is cancelled."""
READ_BUFFER_BYTES = 32 * 1024
"""The read buffer size for a response body. aiohttp buffers up to twice this amount."""
MAX_HEADER_BYTES = 32 * 1024
"""The maximum total size of the names and values of a response's headers."""
MAX_HEADER_COUNT = 500
"""The maximum number of header lines in a response."""

_DECODED_CODINGS = ("gzip", "deflate", "br", "zstd")
"""The content codings that aiohttp removes. It passes unknown and stacked ones through unchanged."""
_ENCODED_BODY_HEADERS = (b"content-encoding", b"content-length", b"content-md5", b"content-digest", b"repr-digest")
"""Headers that no longer apply once the body is decompressed."""


class UpstreamResponse(Protocol):
    """An upstream response whose headers have arrived."""

    status: int
    headers: RawHeaders
    """The response headers, with lower-case names. ``Content-Encoding`` remains only if the body is still encoded."""

    def iter_chunks(self) -> AsyncIterator[bytes]:
        """Yield the body as it arrives. Raises UpstreamError."""
        ...

    def close(self) -> None:
        """Release the response. If the body is incomplete, this closes the connection."""
        ...


class UpstreamClient(Protocol):
    """A client for upstream HTTP servers."""

    async def request(self, method: str, target: Target, headers: RawHeaders, body: bytes) -> UpstreamResponse:
        """Send a request and return as soon as the response headers arrive. Raises UpstreamError."""
        ...

    async def aclose(self) -> None:
        """Close all connections."""
        ...


class HttpUpstreamClient:
    """The aiohttp implementation of ``UpstreamClient``."""

    def __init__(self, max_connections: int) -> None:
        """Create a client with two connection pools, each limited to ``max_connections`` connections."""
        self._max_connections = max_connections
        self._sessions: dict[bool, aiohttp.ClientSession] = {}
        """The sessions, keyed by ``Target.allow_private``.

        Separate pools keep a request that is restricted to public addresses from reusing a connection to a private one.
        """

    async def request(self, method: str, target: Target, headers: RawHeaders, body: bytes) -> UpstreamResponse:
        """Send a request and return as soon as the response headers arrive. Raises UpstreamError."""
        session = self._sessions.get(target.allow_private)
        if session is None:
            session = self._sessions[target.allow_private] = self._create_session(allow_private=target.allow_private)
        try:
            # A header that is not UTF-8 raises UnicodeDecodeError, which is caught below as a ValueError.
            text_headers = [(name.decode(), value.decode()) for name, value in headers]
            async with asyncio.timeout(READ_TIMEOUT_S):
                response = await session.request(
                    method,
                    yarl.URL(target.url, encoded=True),
                    headers=[*text_headers, ("Accept-Encoding", "identity")],
                    data=body or None,
                    allow_redirects=False,
                )
        except TimeoutError as error:
            raise UpstreamTimeout(f"request to {target.host} timed out") from error
        except (aiohttp.ClientError, OSError, ValueError) as error:
            error_type = UpstreamUnreachable if isinstance(error, aiohttp.ClientConnectorError) else UpstreamError
            raise error_type(f"request to {target.host} failed: {_describe_error(error)}") from error
        if (defect := _find_defect(response)) is not None:
            response.close()
            raise UpstreamError(f"request to {target.host} failed: the response has {defect}")
        return _AiohttpResponse(response)

    async def aclose(self) -> None:
        """Close all connections."""
        sessions = self._sessions
        self._sessions = {}
        for session in sessions.values():
            await session.close()

    def _create_session(self, *, allow_private: bool) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(
                limit=self._max_connections, resolver=_FilteringResolver(allow_private=allow_private)
            ),
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT_S, sock_read=READ_TIMEOUT_S),
            headers={"User-Agent": USER_AGENT},
            skip_auto_headers=("Accept", "Content-Type"),
            read_bufsize=READ_BUFFER_BYTES,
            max_field_size=MAX_HEADER_BYTES,
            max_headers=MAX_HEADER_COUNT,
            trust_env=False,
        )


def _find_defect(response: aiohttp.ClientResponse) -> str | None:
    """Return the reason why a response cannot be relayed, or None if it can."""
    if not 200 <= response.status < 600:
        return f"the unsupported status {response.status}"
    if sum(len(name) + len(value) for name, value in response.raw_headers) > MAX_HEADER_BYTES:
        return f"more than {MAX_HEADER_BYTES} bytes of headers"
    # With several Content-Encoding lines, aiohttp would remove the coding of only one of them.
    content_codings = sum(name.lower() == b"content-encoding" for name, _ in response.raw_headers)
    transfer_coding = ",".join(response.headers.getall("Transfer-Encoding", ())).lower()
    return "an unsupported coding" if content_codings > 1 or transfer_coding not in ("", "chunked") else None


class _AiohttpResponse:
    """The aiohttp implementation of ``UpstreamResponse``."""

    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self._response = response
        self.status = response.status
        self.headers: RawHeaders = [(name.lower(), value) for name, value in response.raw_headers]
        if response.headers.get("Content-Encoding", "").lower() in _DECODED_CODINGS:
            self.headers = [header for header in self.headers if header[0] not in _ENCODED_BODY_HEADERS]

    async def iter_chunks(self) -> AsyncIterator[bytes]:
        """Yield the body as it arrives. Raises UpstreamError."""
        try:
            while True:
                # Do not rely on aiohttp's timeout: after a malformed chunk, it closes the connection without waking the
                # reader.
                async with asyncio.timeout(READ_TIMEOUT_S):
                    chunk = await self._response.content.readany()
                if not chunk:
                    return
                yield chunk
        except TimeoutError as error:
            raise UpstreamTimeout("timed out while reading the upstream response") from error
        except (aiohttp.ClientError, OSError, RuntimeError) as error:
            raise UpstreamError(f"failed to read the upstream response: {_describe_error(error)}") from error

    def close(self) -> None:
        """Release the response. If the body is incomplete, this closes the connection."""
        self._response.close()


class _FilteringResolver(AbstractResolver):
    """A DNS resolver that drops private addresses, unless they are allowed."""

    def __init__(self, *, allow_private: bool) -> None:
        self._allow_private = allow_private
        self._lookups = WorkQueue(MAX_CONCURRENT_LOOKUPS)

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        """Return the allowed addresses of a host. Raises OSError if there are none."""
        async with self._lookups.permit(0):
            addresses = await _resolve(host, port, family)
        if self._allow_private:
            return addresses
        public = [address for address in addresses if is_public(ipaddress.ip_address(address["host"]))]
        if not public:
            reason = "the host is not on the public internet, and no allowlist pattern names it exactly"
            raise PermissionError(errno.EACCES, reason)
        return public

    async def close(self) -> None:
        """Do nothing: the resolver holds no resources."""


async def _resolve(host: str, port: int, family: socket.AddressFamily) -> list[ResolveResult]:
    """Resolve a host. Raises OSError if it has no address."""
    try:
        address_infos = await dns.resolve(host, port, family, socket.AI_ADDRCONFIG)
    except UnicodeError as error:  # For example, a label is empty or too long.
        raise OSError(f"invalid host name: {error}") from None
    numeric_flags = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
    return [
        ResolveResult(
            hostname=host,
            host=sockaddr[0],
            port=sockaddr[1],
            family=address_family,
            proto=protocol,
            flags=numeric_flags,
        )
        for address_family, _, protocol, _, sockaddr in address_infos
    ]


def _describe_error(error: Exception) -> str:
    if isinstance(error, aiohttp.ClientConnectorError):  # Its own message is long and mostly repeats the address.
        return error.os_error.strerror or str(error.os_error)
    return str(error) or type(error).__name__
