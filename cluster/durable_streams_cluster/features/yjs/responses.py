"""What the answers about documents have in common (YJS-PROTOCOL 5, 10). Pure."""

import json
from collections.abc import Mapping
from urllib.parse import urlencode

from durable_streams_cluster.http_api import responses
from durable_streams_cluster.http_api.headers import COMMON
from durable_streams_cluster.http_api.responses import Response

METHODS = ("GET", "HEAD", "POST", "PUT", "DELETE")
"""Of documents, and of their presences."""
_CODES: Mapping[int, str] = {
    401: "UNAUTHORIZED",
    403: "FORBIDDEN",
    404: "DOCUMENT_NOT_FOUND",
    410: "OFFSET_EXPIRED",
    429: "RATE_LIMITED",
}
_MADE_ANEW = {name for name, _ in COMMON} | {b"content-type", b"cache-control"}


def live_query(query: Mapping[str, str], mode: str) -> bytes:
    """As of any stream; ``live=true`` asks for the ``mode`` that is usual."""
    return urlencode({**query, "live": mode} if query.get("live") == "true" else query).encode()


def not_allowed() -> Response:
    """For other methods."""
    methods = ", ".join(METHODS)
    return responses.problem(405, "INVALID_REQUEST", f"a document takes {methods}", ((b"allow", methods.encode()),))


def of_protocol(response: Response) -> Response:
    """The same with the codes of this protocol, if it is an error."""
    if response.status < 400:
        return response
    error = json.loads(response.body)["error"]
    code, message = error.pop("code"), error.pop("message")
    if not code.isupper():
        code = _CODES.get(response.status, "INTERNAL_ERROR" if response.status >= 500 else "INVALID_REQUEST")
    kept = tuple(each for each in response.headers if each[0] not in _MADE_ANEW)
    return responses.problem(response.status, code, message, kept, **error)
