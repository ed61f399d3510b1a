"""Rejection of the conditions and filters that a route would otherwise ignore. Pure.

A client that sends a condition relies on it. If the server ignored it, the client would overwrite or delete data that
it meant to protect, or take unfiltered data for filtered data. See docs/reference/http.md#unsupported-conditions.
"""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from urllib.parse import parse_qsl

from durable_streams_cluster.api.validation import BadRequest
from durable_streams_cluster.http_api.headers import Headers
from durable_streams_cluster.http_api.requests import ACCESS_TOKEN_PARAMETER

_HEADER_NAMES: Mapping[bytes, str] = {
    name.lower().encode(): name
    for name in (
        "If-Match",
        "If-None-Match",
        "If-Unmodified-Since",
        "Stream-Expected-Id",
        "Stream-Expected-Offset",
        "Stream-Incarnation",
        "Stream-Record-Match",
        "Stream-Trim-Before",  # A DELETE that ignored it would delete the whole stream.
    )
}
"""The known condition headers, of this server and of others, by lower-case name."""
CONDITION_HEADERS = frozenset(_HEADER_NAMES)
_KEY_FILTER = "key"
"""The query parameter with which other servers select the messages that have one key."""
_SHAPE_FILTER = re.compile(r"(where|columns|params)(\[.*)?|subset__.*", re.DOTALL)
"""The query parameters with which Electric selects rows and columns. A proxy may rely on them for authorization."""
_MAY_HAVE_FILTER = re.compile(rb"key|%|where|columns|params|subset__").search
_NO_FILTERING = (
    "is not supported: this server does not filter rows or columns, and every reader of a stream receives all of it; "
    "route the rows to one stream per tenant instead"
)
_UNSUPPORTED = "is not supported on this route, and ignoring it would be unsafe; send the request without it"


@dataclass(frozen=True)
class Conditions:
    """The conditions that one route evaluates.

    Attributes:
        headers: The condition headers, spelled as in ``_HEADER_NAMES``.
        delete_parameters: The query parameters that a DELETE request may have.
    """

    headers: Collection[str] = ()
    delete_parameters: Collection[str] = ()

    def check(self, method: str, query: bytes, headers: Headers) -> None:
        """Raise BadRequest if the request has a known condition or filter that the route does not evaluate."""
        if not CONDITION_HEADERS.isdisjoint(headers):
            for key, name in _HEADER_NAMES.items():
                if key in headers:
                    self._check_header(method, name, headers[key])
        # Most reads have a query. Parse it only if it can contain a filter, possibly percent-encoded.
        if query and (method == "DELETE" or _MAY_HAVE_FILTER(query)):
            for name, _ in parse_qsl(query.decode("latin-1"), keep_blank_values=True):
                self._check_parameter(method, name)

    def _check_header(self, method: str, name: str, value: bytes) -> None:
        if name == "If-None-Match" and method in ("GET", "HEAD"):
            return  # Caches add it, and a full response is always correct.
        if name == "If-Unmodified-Since" and method in ("GET", "HEAD"):
            return  # A stream has no modification date (RFC 9110 13.1.4). Ignoring it is unsafe only on a write.
        if name == "If-Match" and value == b"*" and method != "PUT":
            return  # It only requires that the target exists (RFC 9110 13.1.1), as these methods do anyway.
        if name not in self.headers:
            raise BadRequest(name, _UNSUPPORTED)
        if name == "If-None-Match" and value != b"*":
            raise BadRequest(name, "must be * on a write")

    def _check_parameter(self, method: str, name: str) -> None:
        if _SHAPE_FILTER.fullmatch(name):
            raise BadRequest(name, _NO_FILTERING)
        is_known = name == ACCESS_TOKEN_PARAMETER or name in self.delete_parameters
        # On other servers, a parameter can limit a DELETE to a part of the stream.
        if name == _KEY_FILTER or (method == "DELETE" and not is_known):
            raise BadRequest(name or "''", _UNSUPPORTED)


NO_CONDITIONS = Conditions()
APPEND_CONDITIONS = Conditions(("If-Match", "Stream-Expected-Id", "Stream-Expected-Offset"))
"""The conditions that become part of an append command."""
