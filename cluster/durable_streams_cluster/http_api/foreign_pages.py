"""The rule that keeps the pages of other websites away from a server without authentication. Pure.

See docs/operations/security.md#cross-site-requests.
"""

import re
from collections.abc import Iterable

from durable_streams_cluster.http_api.cors import is_cross_origin, origin_of
from durable_streams_cluster.http_api.headers import RESOURCE_POLICY, Headers
from durable_streams_cluster.http_api.hosts import PRIVATE_NAME, split_host
from durable_streams_cluster.http_api.responses import Header

_LOOPBACK_NAME = re.compile(rb"([a-z0-9_.-]+\.)?localhost\.?|127(\.\d{1,3}){3}|\[::1\]")
_LOCAL_ORIGIN = re.compile(rb"[a-z][a-z0-9+.-]*://(%b|0\.0\.0\.0|\[::\])(:\d{1,5})?" % _LOOPBACK_NAME.pattern)
"""The origins of pages that the browser's own machine serves. ``null`` is not one: any site can obtain it."""


def restrict_embedding(headers: Iterable[Header]) -> list[Header]:
    """Return the response headers with a policy by which the browser withholds the body from other websites."""
    return [(name, b"same-site" if name == RESOURCE_POLICY else value) for name, value in headers]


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
            if not is_cross_origin(headers):
                return False
            if b"referer" in headers:
                return not self._is_trusted(_referring_origin(headers))
            return not _is_same_site_on_loopback(headers)
        if self._is_trusted(origin):
            return False
        name, _ = split_host(headers.get(b"host", b""))
        if PRIVATE_NAME.fullmatch(name):
            # Like a page on localhost, a page on another port of this address comes from the server's machine.
            page_name, _ = split_host(origin.rpartition(b"://")[2])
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


def _is_same_site_on_loopback(headers: Headers) -> bool:
    """Return whether the browser reports that the page has the site of a loopback ``Host``, and is therefore local.

    The site of any other name can include the pages of other machines.
    """
    name, _ = split_host(headers.get(b"host", b""))
    return headers.get(b"sec-fetch-site") == b"same-site" and _LOOPBACK_NAME.fullmatch(name) is not None
