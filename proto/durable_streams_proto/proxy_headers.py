"""The names under which the durable proxy sends upstream response headers. The server and the SDK share them.

A header keeps its name, unless a browser, a cache or a client would apply it to the proxy instead of the upstream
server. Such a header gets the prefix ``Upstream-Header-``. Every header that the proxy itself adds to an upstream
response has one of these reserved names, so a client can separate the two. All names are in lower case.
"""

import re
from collections.abc import Iterable

PREFIX = b"upstream-header-"
REQUEST_NAME = b"durable-request"
"""The request header with which a client names a request, so that the proxy sends it only once."""

_SERVER_HEADERS = re.compile(
    rb"""
    # The protocol, and the header that the HTTP server adds.
    (stream|producer|upstream|durable)-.* | date
    # CORS and the security policy of a response.
    | (access-control|cross-origin|sec)-.* | (x-)?content-security-policy.* | .*-policy(-report-only)?
    | x-content-type-options | x-frame-options | x-xss-protection | x-permitted-cross-domain-policies
    | timing-allow-origin | refresh | speculation-rules
    # State that a browser keeps for the whole origin.
    | strict-transport-security | alt-svc | clear-site-data | nel | report-to | reporting-endpoints | expect-ct
    | public-key-pins.* | accept-ch | critical-ch | set-login | use-as-dictionary | (origin|service-worker)-.*
    # Commands for a reverse proxy or a CDN. X-Accel-Buffering is harmless, and keeps nginx from delaying events.
    | x-accel-(?!buffering$).* | x-(lighttpd-)?send-?file.* | x-reproxy-url | surrogate-.* | .*-cache-control
    | edge-control
    """,
    re.VERBOSE,
)
_MESSAGE_HEADERS = re.compile(
    rb"""
    content-.* | (repr-)?digest | location | allow | accept-(encoding|ranges) | www-authenticate | server
    | cache-control | pragma | expires | age | etag | last-modified | vary | x-accel-buffering
    """,
    re.VERBOSE,
)
_CONNECTION_HEADERS = (b"connection", b"keep-alive", b"transfer-encoding")


def is_reserved(name: bytes, *, is_passthrough: bool = False) -> bool:
    """Return whether an upstream header needs ``PREFIX``.

    A pass-through response is the upstream message itself, so it keeps the headers that describe that message.
    """
    return bool(_SERVER_HEADERS.fullmatch(name) or (not is_passthrough and _MESSAGE_HEADERS.fullmatch(name)))


def restore_headers(headers: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Return the upstream headers in a response of the proxy API, in order and under their original names."""
    lowered = ((name.lower(), value) for name, value in headers)
    return [
        (name.removeprefix(PREFIX), value)
        for name, value in lowered
        if name.startswith(PREFIX) or not (is_reserved(name) or name in _CONNECTION_HEADERS)
    ]
