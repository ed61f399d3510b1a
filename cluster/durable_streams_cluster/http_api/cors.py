"""CORS for a list of allowed origins. Pure.

The application allows every origin, without credentials (``headers.COMMON``). If origins are listed, the frontend
replaces that wildcard in each response. Only a listed origin is ever allowed to use credentials.
"""

from collections.abc import Iterable

from durable_streams_cluster.http_api.caching import add_vary
from durable_streams_cluster.http_api.headers import ALLOW_ANY_ORIGIN
from durable_streams_cluster.http_api.responses import Header


def restrict_origin(headers: Iterable[Header], origins: frozenset[bytes], origin: bytes | None) -> list[Header]:
    """Return the response headers without the wildcard, and with access for ``origin`` if it is in ``origins``."""
    restricted = [header for header in headers if header != ALLOW_ANY_ORIGIN]
    # Every response depends on the origin, so caches must not reuse it for another one.
    add_vary(restricted, b"origin")
    if origin is not None and origin in origins:
        restricted += [(b"access-control-allow-origin", origin), (b"access-control-allow-credentials", b"true")]
    return restricted
