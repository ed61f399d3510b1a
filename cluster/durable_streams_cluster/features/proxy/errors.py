"""The proxy's own error responses."""

from durable_streams_cluster.http_api.extensions import RequestRejected
from durable_streams_cluster.http_api.responses import Header, problem

NO_UPSTREAM_RESPONSE = ((b"upstream-status", b"502"), (b"upstream-content-type", b"application/json"))
"""The headers of the proxy's own 502. The official client throws an exception if they are missing."""


def proxy_error(
    status_code: int, error_code: str, message: str, headers: tuple[Header, ...] = (), field: str | None = None
) -> RequestRejected:
    """Build an error with a JSON body (PROXY_PROTOCOL 11). ``field`` names the invalid header or parameter."""
    details = {} if field is None else {"field": field}
    return RequestRejected(problem(status_code, error_code, message, headers, **details))
