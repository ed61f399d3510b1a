"""Protection of the admin API against pages of other websites. Pure.

The admin API allows no other origin, whatever ``cors-origins`` says. Otherwise, any page that an operator opens
could administer a node without authentication.
"""

from collections.abc import Iterable
from urllib.parse import urlsplit

from durable_streams_cluster.http_api import cors, hosts, responses
from durable_streams_cluster.http_api.extensions import RequestRejected
from durable_streams_cluster.http_api.headers import ALLOW_ANY_ORIGIN, RESOURCE_POLICY, Headers
from durable_streams_cluster.http_api.responses import Header


class CrossSiteGuard:
    """The checks of a request's ``Origin``, ``Sec-Fetch-Site`` and ``Host`` headers."""

    def __init__(self, public_url: str | None) -> None:
        """Initialize the guard. ``public_url`` has the only public DNS name that is trusted."""
        self._public_origin = None if public_url is None else cors.origin_of(public_url)
        hostname = urlsplit(public_url or "").hostname
        self._hosts = frozenset([hostname.encode()] if hostname else [])

    def check_origin(self, headers: Headers) -> None:
        """Raise ``RequestRejected`` if a page of another origin sent the request."""
        # A reverse proxy may rewrite Host, so that only the public URL identifies the server's own pages.
        is_public_origin = self._public_origin is not None and headers.get(b"origin") == self._public_origin
        if cors.is_cross_origin(headers) and not is_public_origin:
            raise _reject("Origin", "the admin API rejects requests from pages of other origins")

    def check_host(self, headers: Headers) -> None:
        """Raise ``RequestRejected`` if the request may be the result of DNS rebinding.

        HTTPS would prevent the attack, but the scheme of a request is no evidence: an ASGI server may take it from
        ``X-Forwarded-Proto``, which the page can set.
        """
        if not hosts.is_allowed_host(headers.get(b"host", b""), self._hosts):
            raise _reject(
                "Host",
                "without credentials, the admin API accepts only an IP address, a local name or the host of "
                "public-url, to prevent DNS rebinding. Next step: use one of them, set public-url, or authenticate",
            )


def restrict_to_same_origin(headers: Iterable[Header]) -> list[Header]:
    """Return the response headers without those that let other origins read or embed the response."""
    kept = [header for header in headers if header != ALLOW_ANY_ORIGIN and header[0] != RESOURCE_POLICY]
    return [*kept, (RESOURCE_POLICY, b"same-origin")]


def _reject(field: str, message: str) -> RequestRejected:
    return RequestRejected(responses.problem(403, "forbidden", message, field=field))
