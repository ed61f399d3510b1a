"""Which headers go on to the server that is asked, and which come back from it. Pure."""

from collections.abc import Sequence

RawHeaders = Sequence[tuple[bytes, bytes]]

_OF_CONNECTION = frozenset(
    (
        *(b"connection", b"keep-alive", b"proxy-authenticate", b"proxy-authorization", b"proxy-connection"),
        *(b"te", b"trailer", b"trailers", b"transfer-encoding", b"upgrade"),
    )
)
"""Of one connection, and not of what goes through it (RFC 9110 7.6.1)."""
_REPLACED = frozenset((b"host", b"accept-encoding", b"content-length", b"expect"))
"""Set anew. What is stored is not compressed: any reader has to understand it."""
_OURS = frozenset((b"authorization", b"upstream-url", b"upstream-method", b"upstream-authorization"))

_FRAMING = frozenset((b"content-length", b"content-encoding"))


def onward(headers: RawHeaders) -> list[tuple[bytes, bytes]]:
    """What a request to the proxy has for the server that is asked (PROXY_PROTOCOL 5)."""
    found = _through(headers, _REPLACED | _OURS)
    authorization = dict(headers).get(b"upstream-authorization")
    return found if authorization is None else [*found, (b"authorization", authorization)]


def unchanged(headers: RawHeaders) -> list[tuple[bytes, bytes]]:
    """The same of a request that is meant for that server, as it is."""
    return _through(headers, _REPLACED)


def back(headers: RawHeaders) -> list[tuple[bytes, bytes]]:
    """What its answer has for whoever asked. CORS is between a browser and this server."""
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
