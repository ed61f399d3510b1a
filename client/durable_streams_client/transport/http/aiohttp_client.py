"""The HTTP client for sockets, built on aiohttp."""

import base64
import math
import re
import socket
import ssl
from collections.abc import AsyncIterator, Callable, Mapping
from functools import lru_cache, partial
from http.cookies import Morsel
from importlib import import_module
from typing import NamedTuple
from urllib.parse import quote
from urllib.request import getproxies

import aiohttp
from aiohttp.http import HttpProcessingError
from yarl import URL

from durable_streams_client.transport.http import bodies
from durable_streams_client.transport.http.connector import (
    CONNECT_TIMEOUT_S,
    Connector,
    ServerRequest,
    WithoutFinalizer,
)
from durable_streams_client.transport.http.exchange import (
    ExchangeError,
    Request,
    StreamedResponse,
    has_framing,
    merge_headers,
)
from durable_streams_client.transport.http.forward_proxy import select_proxy
from durable_streams_common.user_agent import USER_AGENT

MAX_HEADER_BYTES = 100 * 1024
"""The maximum size of one header of a response, such as ``Stream-Metadata``."""
MAX_HEADERS = 1000
LAZY_IMPORTS = ("concurrent.futures.thread", "encodings.idna")
"""The modules that asyncio and ``socket`` import when they first use a thread or a host name."""

_URL = re.compile(r"(?P<origin>[^/]*//[^/?#]*)(?P<target>[^#]*)")
_URL_CHARACTERS = "%/?:@!$&'()*+,;=[]\\^|"
"""The characters of a path or a query that are sent as they are, besides the unreserved ones."""
_FAILURES = (aiohttp.ClientError, HttpProcessingError, OSError)

# Import them now. If one thread forks while another is importing a module, the child waits forever for its lock.
for _module in LAZY_IMPORTS:
    import_module(_module)


class _AiohttpSession(WithoutFinalizer, aiohttp.ClientSession):
    pass


class _CookieJar(aiohttp.CookieJar):
    """A jar that returns each cookie as it was set. The base class either adds quotes or removes them."""

    def _build_morsel(self, cookie: Morsel[str]) -> Morsel[str]:
        return cookie


class _Body(aiohttp.BytesPayload):
    """A request body. Unlike its base class, it gives no ``ResourceWarning`` for more than 1 MiB."""

    def __init__(self, body: bytes) -> None:
        super().__init__(b"")
        self._value = body
        self._size = len(body)


class _Route(NamedTuple):
    """The way to an origin."""

    origin: str
    """The scheme, the host in ASCII, and the port."""
    proxy: URL | None
    headers: Mapping[str, str]
    """The credentials to send with each request."""
    tunnel_headers: Mapping[str, str]
    """The credentials to send with a CONNECT request to the proxy."""


class AiohttpClient:
    """The ``HttpClient`` for sockets. It returns cookies, which a load balancer may use to keep it on one server."""

    def __init__(self, get_ssl_context: Callable[[], ssl.SSLContext], max_connections: int | None) -> None:
        self._create_connector = partial(Connector, get_ssl_context, max_connections)
        # aiohttp's ``trust_env`` would start threads for each request, and send the credentials in ``.netrc``.
        self._find_route = lru_cache(partial(_find_route, getproxies()))
        self._session: aiohttp.ClientSession | None = None

    async def send(self, request: Request) -> StreamedResponse:
        """Send a request, and return when the response's headers have arrived. Raise ``ExchangeError`` otherwise."""
        parts = _URL.match(request.url)
        assert parts is not None
        route = self._find_route(parts["origin"])
        headers = {name.decode(): value.decode("latin-1") for name, value in request.headers}
        headers.update(route.headers)
        # See ``ServerRequest.write_bytes``.
        has_body = bool(request.body) or not all(map(str.isascii, headers.values()))
        timeout = aiohttp.ClientTimeout(
            connect=request.timeout_s,
            sock_connect=CONNECT_TIMEOUT_S,
            sock_read=request.timeout_s,
            ceil_threshold=math.inf,
        )
        target = quote(parts["target"], _URL_CHARACTERS, errors="surrogateescape")  # A redirect may have any bytes.
        self._session = self._session or self._create_session()
        try:
            response = await self._session.request(
                request.method,
                URL(route.origin + target, encoded=True),
                headers=headers,
                data=_Body(request.body) if has_body else None,
                allow_redirects=False,
                proxy=route.proxy,
                proxy_headers=route.tunnel_headers,
                timeout=timeout,
            )
        except _FAILURES as error:
            raise _convert_error(error) from None
        response_headers = merge_headers(response.headers.items())
        coding = response_headers.get("transfer-encoding", "chunked")
        if coding.lower() != "chunked":  # aiohttp would return the body undecoded, or accept a truncated one.
            await _close(response)
            raise ExchangeError(f"the response has the unsupported Transfer-Encoding {coding!r}")
        return StreamedResponse(
            response.status,
            response_headers,
            _iter_chunks(response),
            partial(_close, response),
            is_close_delimited=not has_framing(response_headers),
        )

    async def aclose(self) -> None:
        """Close all connections."""
        if self._session is not None:
            await self._session.close()

    def _create_session(self) -> aiohttp.ClientSession:
        return _AiohttpSession(
            connector=self._create_connector(),
            request_class=ServerRequest,
            middlewares=[_send_once],
            headers={"user-agent": USER_AGENT, "accept-encoding": ", ".join(bodies.CODINGS)},
            skip_auto_headers=["content-type"],
            cookie_jar=_CookieJar(unsafe=True),  # ``unsafe`` includes IP addresses.
            auto_decompress=False,
            max_line_size=MAX_HEADER_BYTES,
            max_field_size=MAX_HEADER_BYTES,
            max_headers=MAX_HEADERS,
        )


def _find_route(proxy_settings: Mapping[str, str], origin: str) -> _Route:
    try:
        url = URL(origin)
        headers = _encode_credentials("authorization", url)
        proxy = select_proxy(url.origin(), proxy_settings)
        if proxy is None:
            return _Route(str(url.origin()), None, headers, {})
        proxy_headers = _encode_credentials("proxy-authorization", proxy)
        if url.scheme == "https":
            return _Route(str(url.origin()), proxy.origin(), headers, proxy_headers)
        return _Route(str(url.origin()), proxy.origin(), headers | proxy_headers, {})
    except ValueError as error:
        raise ExchangeError(f"the URL of the server or its proxy is invalid: {error}", was_sent=False) from None


def _encode_credentials(header: str, url: URL) -> dict[str, str]:
    """Return the header for the credentials in a URL, if it has any. They are UTF-8; aiohttp would use Latin-1."""
    if not url.user and not url.password:
        return {}
    credentials = f"{url.user or ''}:{url.password or ''}".encode()
    return {header: f"Basic {base64.b64encode(credentials).decode()}"}


async def _send_once(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Convert the errors of one attempt. If the session saw them, it would repeat the request, even a PUT or DELETE."""
    assert isinstance(request, ServerRequest)
    try:
        return await send(request)
    except BaseException as error:
        if request.transport is not None:
            request.transport.abort()  # aiohttp's ``close`` would go on uploading the body.
        if not isinstance(error, _FAILURES):
            raise
        raise _convert_error(error, was_sent=request.transport is not None) from None


async def _iter_chunks(response: aiohttp.ClientResponse) -> AsyncIterator[bytes]:
    try:
        if response.content.at_eof():
            # The body is empty, or a recorder such as vcrpy has read it. In that case, the response has kept it.
            if body := await response.read():
                yield body
            return
        while chunk := await response.content.readany():
            yield chunk
    except _FAILURES as error:
        raise _convert_error(error) from None


async def _close(response: aiohttp.ClientResponse) -> None:
    # A complete response has already returned its connection to the pool.
    if response.connection is not None and response.connection.transport is not None:
        response.connection.transport.abort()  # A TLS shutdown would wait for the server.
    response.close()


def _convert_error(error: BaseException, *, was_sent: bool = True) -> ExchangeError:
    """Return the error for a failure of aiohttp, whose own messages may quote a URL with its query or password."""
    match error:
        case TimeoutError():
            return ExchangeError("timed out", was_sent=was_sent, is_timeout=True)
        case aiohttp.ClientConnectorCertificateError():
            return ExchangeError(str(error.certificate_error), was_sent=was_sent)
        case aiohttp.ClientConnectorError():
            return ExchangeError(_describe_connect_failure(error.os_error), was_sent=was_sent)
        case aiohttp.ClientHttpProxyError():
            return ExchangeError(f"the proxy responded {error.status} {error.message}", was_sent=was_sent)
        case aiohttp.ClientResponseError() | HttpProcessingError():
            return ExchangeError(f"invalid HTTP response: {' '.join(error.message.split())[:100]}", was_sent=was_sent)
        case aiohttp.ClientPayloadError():
            return ExchangeError("the body of the response is incomplete")
        case _ if isinstance(error.__cause__, ssl.SSLError):  # With TLS 1.3, a server rejects a certificate this late.
            return ExchangeError(str(error.__cause__), was_sent=was_sent)
        case aiohttp.ClientConnectionError() | ConnectionError():
            return ExchangeError("the connection was closed", was_sent=was_sent, is_disconnect=was_sent)
        case _:
            return ExchangeError(str(error), was_sent=was_sent)


def _describe_connect_failure(error: OSError) -> str:
    if isinstance(error, ssl.SSLError | socket.gaierror):
        return str(error)
    if isinstance(error, ConnectionResetError | ConnectionAbortedError):
        return "the connection was closed during the handshake"
    return f"All connection attempts failed ({error})"
