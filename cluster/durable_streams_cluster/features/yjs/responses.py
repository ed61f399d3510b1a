"""Query and error helpers that the document and awareness routes share (YJS-PROTOCOL 5, 10)."""

import json
from collections.abc import Mapping
from urllib.parse import urlencode

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.http_api import responses
from durable_streams_cluster.http_api.headers import COMMON
from durable_streams_cluster.http_api.requests import RANGE_PARAMETERS
from durable_streams_cluster.http_api.responses import Response

METHODS = ("GET", "HEAD", "POST", "PUT", "DELETE")
"""HTTP methods that documents and awareness streams support."""
_ERROR_CODES: Mapping[int, str] = {
    401: "UNAUTHORIZED",
    403: "FORBIDDEN",
    404: "DOCUMENT_NOT_FOUND",
    410: "OFFSET_EXPIRED",
    429: "RATE_LIMITED",
}
_PRESERVED_CODES = frozenset({"data_loss", "forbidden", "outcome_unknown", "quota_exceeded"})
"""The codes that only change to upper case, because their status does not identify them."""
_REGENERATED_HEADERS = {name for name, _ in COMMON} | {b"content-type", b"cache-control"}


def to_read_query(query: Mapping[str, str], mode: str) -> bytes:
    """Convert a query to that of a base-protocol read, replacing ``live=true`` with ``live=<mode>``.

    Raises:
        BadRequest: The query selects a part of the stream. An update is useless without the earlier ones.
    """
    for name in RANGE_PARAMETERS:
        if name in query:
            raise BadRequest(name, "is not supported on Yjs routes")
    return urlencode({**query, "live": mode} if query.get("live") == "true" else query).encode()


def method_not_allowed() -> Response:
    """Return the 405 response for an unsupported method."""
    methods = ", ".join(METHODS)
    message = f"method not allowed; use {methods}"
    return responses.problem(405, "INVALID_REQUEST", message, ((b"allow", methods.encode()),))


def translate_code(status: int, code: str) -> str:
    """Return the code of the Yjs protocol for an error. Codes in upper case already belong to it."""
    if code in _PRESERVED_CODES or code.isupper():
        return code.upper()
    return _ERROR_CODES.get(status, "INTERNAL_ERROR" if status >= 500 else "INVALID_REQUEST")


def translate_error(response: Response) -> Response:
    """Translate the code of an error response to the Yjs protocol."""
    error = json.loads(response.body)["error"]
    code = translate_code(response.status, error.pop("code"))
    message = error.pop("message")
    headers = tuple(header for header in response.headers if header[0] not in _REGENERATED_HEADERS)
    return responses.problem(response.status, code, message, headers, **error)
