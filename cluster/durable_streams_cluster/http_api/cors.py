"""CORS for a server that lists its allowed origins. Pure.

The application allows every origin, without credentials (``headers.COMMON``). If origins are listed, the frontend
replaces that wildcard in each response, and rejects a POST from any other origin. Only a listed origin is ever allowed
to use credentials.
"""

from collections.abc import Iterable
from urllib.parse import urlsplit

from durable_streams_cluster.http_api.caching import add_vary
from durable_streams_cluster.http_api.headers import ALLOW_ANY_ORIGIN, Headers
from durable_streams_cluster.http_api.responses import Header

_DEFAULT_PORTS = {b"http": b":80", b"https": b":443"}


def restrict_origin(headers: Iterable[Header], origins: frozenset[bytes], origin: bytes | None) -> list[Header]:
    """Return the response headers without the wildcard, and with access for ``origin`` if it is in ``origins``."""
    restricted = [header for header in headers if header != ALLOW_ANY_ORIGIN]
    # Every response depends on the origin, so caches must not reuse it for another one.
    add_vary(restricted, b"origin")
    if origin is not None and origin in origins:
        restricted += [(b"access-control-allow-origin", origin), (b"access-control-allow-credentials", b"true")]
    return restricted


def is_forbidden_write(method: str, headers: Headers, origins: frozenset[bytes]) -> bool:
    """Return whether a request is a POST from a page that is neither in ``origins`` nor of the server's own origin.

    A browser sends a ``text/plain`` POST without a preflight request, but with the user's cookies and client
    certificate. Hiding the response does not undo the append. Every other kind of write needs a preflight request.
    """
    origin = headers.get(b"origin")
    return method == "POST" and origin is not None and origin not in origins and is_cross_origin(headers)


def is_cross_origin(headers: Headers) -> bool:
    """Return whether the headers show that a page of another origin sent the request."""
    origin = headers.get(b"origin")
    site = headers.get(b"sec-fetch-site")
    if site is not None:  # Unlike Host, a reverse proxy does not rewrite it.
        is_typed_url = site == b"none" and origin is None
        return site != b"same-origin" and not is_typed_url
    # Browsers send Sec-Fetch-Site only to HTTPS and loopback URLs.
    return origin is not None and origin.partition(b"://")[2] != headers.get(b"host")


def origin_of(url: str) -> bytes:
    """Return the ``Origin`` that a browser sends for a page at an HTTP or HTTPS URL."""
    parts = urlsplit(url.lower().encode())
    return b"%b://%b" % (parts.scheme, parts.netloc.removesuffix(_DEFAULT_PORTS[parts.scheme]))
