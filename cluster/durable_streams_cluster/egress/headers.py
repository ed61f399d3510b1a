"""Filters for the headers that are forwarded to and from an upstream server, without I/O."""

from collections.abc import Sequence

RawHeaders = Sequence[tuple[bytes, bytes]]

_HOP_BY_HOP = frozenset(
    (
        *(b"connection", b"keep-alive", b"proxy-authenticate", b"proxy-authorization", b"proxy-connection"),
        *(b"te", b"trailer", b"trailers", b"transfer-encoding", b"upgrade"),
    )
)
"""Hop-by-hop headers, which apply to one connection and are never forwarded (RFC 9110 7.6.1)."""
_REPLACED = frozenset((b"host", b"accept-encoding", b"content-length", b"expect"))
"""Headers that the HTTP client handles itself. Bodies are stored uncompressed, so that every reader can decode them."""
_PROXY_API_HEADERS = frozenset((b"authorization", b"upstream-url", b"upstream-method", b"upstream-authorization"))

_FRAMING = frozenset((b"content-length", b"content-encoding"))


def proxy_request_headers(headers: RawHeaders) -> list[tuple[bytes, bytes]]:
    """Return the upstream request headers for a request to the proxy API (PROXY_PROTOCOL 5)."""
    forwarded = _filter_headers(headers, _REPLACED | _PROXY_API_HEADERS)
    authorization = dict(headers).get(b"upstream-authorization")
    return forwarded if authorization is None else [*forwarded, (b"authorization", authorization)]


def passthrough_request_headers(headers: RawHeaders) -> list[tuple[bytes, bytes]]:
    """Return the upstream request headers for a pass-through request, which keeps its ``Authorization``."""
    return _filter_headers(headers, _REPLACED)


def response_headers(headers: RawHeaders) -> list[tuple[bytes, bytes]]:
    """Return the upstream response headers for the client. CORS headers are dropped: this server sets its own."""
    is_encoded = any(name == b"content-encoding" for name, _ in headers)
    return [
        (name, value)
        for name, value in _filter_headers(headers, _FRAMING if is_encoded else frozenset())
        if not name.startswith(b"access-control-")
    ]


def _filter_headers(headers: RawHeaders, excluded: frozenset[bytes]) -> list[tuple[bytes, bytes]]:
    connection_options = b",".join(value for name, value in headers if name == b"connection").lower().split(b",")
    dropped = _HOP_BY_HOP | excluded | {option.strip() for option in connection_options}
    return [(name, value) for name, value in headers if name not in dropped]
