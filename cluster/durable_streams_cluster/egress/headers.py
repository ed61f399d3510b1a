"""Filters for the headers that are forwarded to and from an upstream server, without I/O."""

import re
from collections.abc import Sequence

RawHeaders = Sequence[tuple[bytes, bytes]]

_HOP_BY_HOP = frozenset(
    (
        *(b"connection", b"keep-alive", b"proxy-authenticate", b"proxy-authorization", b"proxy-connection"),
        *(b"proxy-authentication-info", b"te", b"trailer", b"trailers", b"transfer-encoding", b"upgrade"),
    )
)
"""Hop-by-hop headers, which apply to one connection and are never forwarded (RFC 9110 7.6.1)."""
_COOKIES = frozenset((b"cookie", b"cookie2", b"set-cookie", b"set-cookie2"))
"""Cookies are never forwarded, because a client associates them with this server and not with the upstream server."""
_CREDENTIALS = frozenset((b"authorization", b"authentication-info", b"api-key", b"x-api-key", b"x-goog-api-key"))
"""Credentials that an upstream server may echo. They must not reach the readers of a recording."""
_REPLACED = frozenset((b"host", b"accept-encoding", b"content-length", b"expect"))
"""Headers that the HTTP client handles itself. Bodies are stored uncompressed, so that every reader can decode them."""
_PROXY_API_HEADERS = frozenset(
    (b"authorization", b"upstream-url", b"upstream-method", b"upstream-authorization", b"durable-request")
)

_NAME = re.compile(rb"[-!#$%&'*+.^_`|~0-9a-z]+")
_CONTROL_CHARACTER = re.compile(rb"[\x00-\x08\x0a-\x1f\x7f]")


def proxy_request_headers(headers: RawHeaders) -> list[tuple[bytes, bytes]]:
    """Return the upstream request headers for a request to the proxy API (PROXY_PROTOCOL 5)."""
    forwarded = _filter_headers(headers, _REPLACED | _PROXY_API_HEADERS)
    authorization = dict(headers).get(b"upstream-authorization")
    return forwarded if authorization is None else [*forwarded, (b"authorization", authorization)]


def passthrough_request_headers(headers: RawHeaders) -> list[tuple[bytes, bytes]]:
    """Return the upstream request headers for a pass-through request, which keeps its ``Authorization``."""
    return _filter_headers(headers, _REPLACED)


def response_headers(headers: RawHeaders) -> list[tuple[bytes, bytes]]:
    """Return the upstream response headers for the client, without those that are malformed (RFC 9110 5.1, 5.5)."""
    return [
        (name, value.strip(b" \t"))
        for name, value in _filter_headers(headers, _CREDENTIALS)
        if _NAME.fullmatch(name) and not _CONTROL_CHARACTER.search(value)
    ]


def _filter_headers(headers: RawHeaders, excluded: frozenset[bytes]) -> list[tuple[bytes, bytes]]:
    connection_options = b",".join(value for name, value in headers if name == b"connection").lower().split(b",")
    dropped = _HOP_BY_HOP | _COOKIES | excluded | {option.strip() for option in connection_options}
    return [(name, value) for name, value in headers if name not in dropped]
