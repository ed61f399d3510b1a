"""The checks of ``Origin`` and ``Host`` that protect a server from other websites. Pure.

The application allows every origin, without credentials (``headers.COMMON``). If origins are listed, the frontend
replaces that wildcard in each response, and rejects a POST from any other origin. Only a listed origin is ever allowed
to use credentials.

Two more checks protect a server without authentication; see docs/operations/security.md#cross-site-requests. The
application rejects foreign pages, and the frontend rejects host names that an attacker could have pointed at it.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Any
from urllib.parse import urlsplit

from durable_streams_cluster.config.schema import Address
from durable_streams_cluster.http_api.caching import add_vary
from durable_streams_cluster.http_api.headers import ALLOW_ANY_ORIGIN, RESOURCE_POLICY, Headers
from durable_streams_cluster.http_api.responses import Header

_PRIVATE_NAME = re.compile(
    rb"[^.]*|localhost\.|.+\.(localhost|internal|svc|svc\.cluster\.local)\.?|\d{1,3}(\.\d{1,3}){3}|\[[0-9a-f:.]+\]"
)
"""The hosts that are not in the public DNS: names without a dot, reserved and Kubernetes domains, and IP addresses."""
_LOCAL_ORIGIN = re.compile(
    rb"[a-z][a-z0-9+.-]*://(([a-z0-9_.-]+\.)?localhost\.?|127(\.\d{1,3}){3}|0\.0\.0\.0|\[::1?\])(:\d{1,5})?"
)
"""The origins of pages that the browser's own machine serves. ``null`` is not one: any site can obtain it."""
_DEFAULT_PORTS = {b"http": b":80", b"https": b":443"}


def restrict_origin(headers: Iterable[Header], origins: frozenset[bytes], origin: bytes | None) -> list[Header]:
    """Return the response headers without the wildcard, and with access for ``origin`` if it is in ``origins``."""
    restricted = [header for header in headers if header != ALLOW_ANY_ORIGIN]
    # Every response depends on the origin, so caches must not reuse it for another one.
    add_vary(restricted, b"origin")
    if origin is not None and origin in origins:
        restricted += [(b"access-control-allow-origin", origin), (b"access-control-allow-credentials", b"true")]
    return restricted


def restrict_embedding(headers: Iterable[Header]) -> list[Header]:
    """Return the response headers with a policy by which the browser withholds the body from other websites."""
    return [(name, b"same-site" if name == RESOURCE_POLICY else value) for name, value in headers]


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


class ForeignPageGuard:
    """The rule that keeps the pages of other websites away from a server without authentication."""

    def __init__(self, origins: frozenset[bytes] | None, public_url: str | None, *, opens_streams: bool) -> None:
        """Trust ``origins`` and that of ``public_url``. If ``opens_streams``, any page may use the stream routes."""
        self._trusted_origins = origins or frozenset()
        if public_url is not None:
            self._trusted_origins |= {origin_of(public_url)}
        self._opens_streams = opens_streams

    def allows_stream_request(self, method: str, headers: Headers) -> bool:
        """Return whether a request may use a stream that it names."""
        if self._opens_streams or not self.is_foreign(headers):
            return True
        # A link opens the stream as a top-level document, which the linking page cannot read.
        return method == "GET" and headers.get(b"sec-fetch-dest") == b"document"

    def is_foreign(self, headers: Headers) -> bool:
        """Return whether a request comes from a page that is not local, not trusted and not the server's."""
        origin = headers.get(b"origin")
        if origin is None:
            # An image or a link sends no Origin. A page can omit its Referer, but cannot name another origin in it.
            return is_cross_origin(headers) and not self._is_trusted(_referring_origin(headers))
        if self._is_trusted(origin):
            return False
        name, _ = _split_host(headers.get(b"host", b""))
        if _PRIVATE_NAME.fullmatch(name):
            # Like a page on localhost, a page on another port of this address comes from the server's machine.
            page_name, _ = _split_host(origin.rpartition(b"://")[2])
            is_same_machine = origin != b"null" and page_name == name
            return not is_same_machine and is_cross_origin(headers)
        # After DNS rebinding, the attacker's page has the server's origin. That needs plain HTTP and a public name, to
        # which browsers do not send Sec-Fetch-Site.
        return headers.get(b"sec-fetch-site") != b"same-origin"

    def may_be_embedding(self, headers: Headers) -> bool:
        """Return whether a request could come from an image or a script of a foreign page that it does not identify.

        Over plain HTTP, browsers send no ``Sec-Fetch-*`` headers to most addresses, including ``0.0.0.0``, which
        reaches a loopback listener. They always send ``Accept-Language``. The response needs ``restrict_embedding``.
        """
        if self._opens_streams or b"accept-language" not in headers:
            return False
        is_identified = b"origin" in headers or b"sec-fetch-mode" in headers
        return not is_identified and not self._is_trusted(_referring_origin(headers))

    def _is_trusted(self, origin: bytes) -> bool:
        return origin in self._trusted_origins or _LOCAL_ORIGIN.fullmatch(origin) is not None


def _referring_origin(headers: Headers) -> bytes:
    scheme, separator, rest = headers.get(b"referer", b"").partition(b"://")
    return scheme + separator + rest.partition(b"/")[0]


def is_allowed_host(host: bytes, names: frozenset[bytes]) -> bool:
    """Return whether a ``Host`` value is one of the lower-case ``names``, or cannot result from DNS rebinding.

    In that attack, a website points its own DNS name at this server. The browser then treats both as one origin, and
    only ``Host`` reveals the attack. The port is ignored, because port forwarding changes it.
    """
    name, _ = _split_host(host)
    return name in names or _PRIVATE_NAME.fullmatch(name) is not None


def is_direct_loopback_request(host: bytes, server: Sequence[Any] | None) -> bool:
    """Return whether a request has arrived over loopback, with a ``Host`` that names the listener's own port.

    A page that reaches the listener by DNS rebinding must name that port. A reverse proxy on the same machine has
    another one. ``server`` is the connection's local address, as in the ASGI scope.
    """
    if server is None or server[1] is None:
        return False
    _, port = _split_host(host)
    return Address(*server).is_loopback and (port or b"80") == b"%d" % server[1]


def _split_host(host: bytes) -> tuple[bytes, bytes]:
    """Split ``NAME[:PORT]`` into the lower-case name and the port, which is empty if there is none."""
    name, colon, port = host.lower().rpartition(b":")
    if colon and port.isdigit():
        return name, port
    return host.lower(), b""


def origin_of(url: str) -> bytes:
    """Return the ``Origin`` that a browser sends for a page at an HTTP or HTTPS URL."""
    parts = urlsplit(url.lower().encode())
    return b"%b://%b" % (parts.scheme, parts.netloc.removesuffix(_DEFAULT_PORTS[parts.scheme]))
