"""Filters for the headers that are forwarded to and from an upstream server, without I/O."""

from collections.abc import Sequence

RawHeaders = Sequence[tuple[bytes, bytes]]

_OF_CONNECTION = frozenset(
    (
        *(b"connection", b"keep-alive", b"proxy-authenticate", b"proxy-authorization", b"proxy-connection"),
        *(b"te", b"trailer", b"trailers", b"transfer-encoding", b"upgrade"),
    )
)
"""Hop-by-hop headers, which apply to one connection and are never forwarded (RFC 9110 7.6.1)."""
_REPLACED = frozenset((b"host", b"accept-encoding", b"content-length", b"expect"))
"""Headers that the HTTP client handles itself. Bodies are stored uncompressed, so that every reader can decode them."""
_OURS = frozenset((b"authorization", b"upstream-url", b"upstream-method", b"upstream-authorization"))

_FRAMING = frozenset((b"content-length", b"content-encoding"))


def onward(headers: RawHeaders) -> list[tuple[bytes, bytes]]:
    """Return the upstream request headers for a request to the proxy API (PROXY_PROTOCOL 5)."""
    found = _through(headers, _REPLACED | _OURS)
    authorization = dict(headers).get(b"upstream-authorization")
    return found if authorization is None else [*found, (b"authorization", authorization)]


def unchanged(headers: RawHeaders) -> list[tuple[bytes, bytes]]:
    """Return the upstream request headers for a pass-through request, which keeps its ``Authorization``."""
    return _through(headers, _REPLACED)


def back(headers: RawHeaders) -> list[tuple[bytes, bytes]]:
    """Return the upstream response headers for the client. CORS headers are dropped: this server sets its own."""
    encoded = any(name == b"content-encoding" for name, _ in headers)
    return [
        (name, value)
        for name, value in _through(headers, _FRAMING if encoded else frozenset())
        if not name.startswith(b"access-control-")
    ]


def _through(headers: RawHeaders, without: frozenset[bytes]) -> list[tuple[bytes, bytes]]:
    named = b",".join(value for name, value in headers if name == b"connection").lower().split(b",")
    stays = _OF_CONNECTION | without | {each.strip() for each in named}
    return [(name, value) for name, value in headers if name not in stays]
