"""Automatic reconnection of ``EventSource`` clients (WHATWG HTML 9.2.3), a protocol extension. Pure.

An ``EventSource`` reconnects with its original URL and the ID of the last complete event whenever a 200 response ends.
Any other status stops it permanently. That suits a closed, deleted or trimmed stream, but not a leader election.
"""

from durable_streams_cluster.api import validation
from durable_streams_cluster.http_api.headers import COMMON, Headers
from durable_streams_cluster.http_api.responses import Response
from durable_streams_cluster.streams.offsets import Offset

CLOSED_ID_SUFFIX = b":closed"
"""Follows the offset in the ID of the closing control event. The ID of every other event is just an offset."""
RETRY = b"retry:1000\n\n"
"""Sets the reconnection delay in milliseconds. The default of browsers is 3 to 5 seconds."""
VARY = (b"vary", b"last-event-id")

_SSE_PARAMETERS = frozenset({b"live=sse", b"live=true"})
"""The query parameters that request SSE. Yjs awareness streams use the second one."""


def is_event_source(headers: Headers) -> bool:
    """Return whether an SSE request comes from an ``EventSource``.

    The Accept header alone is not enough: the protocol's own clients send it too, and they rely on error statuses.
    """
    if b"last-event-id" in headers:
        return True
    return headers.get(b"accept") == b"text/event-stream" and headers.get(b"cache-control") == b"no-cache"


def parse_event_id(event_id: str, field: str) -> tuple[Offset, bool]:
    """Return the offset in an event ID, and whether the event reported the close. Raises BadRequest for ``field``."""
    text = event_id.removesuffix(CLOSED_ID_SUFFIX.decode())
    return validation.parse_offset(text, field, "must be the ID of an event of this stream"), text != event_id


def keep_reconnecting(response: Response, method: str, query: bytes, headers: Headers) -> Response:
    """Replace a transient error for an ``EventSource`` with an empty event stream. Return other responses unchanged."""
    is_transient = response.status == 429 or response.status > 500  # The status 500 reports a bug.
    is_sse = method == "GET" and not _SSE_PARAMETERS.isdisjoint(query.split(b"&"))
    if not (is_transient and is_sse and (is_event_source(headers) or b"lastEventId=" in query)):
        return response
    retry_after = dict(response.headers).get(b"retry-after", b"")
    delay_s = int(retry_after) if retry_after.isdigit() else 1
    # No empty line follows. It would dispatch an event without an ID, which may reset the client's last event ID.
    body = b": status %d\nretry:%d\n" % (response.status, 1000 * delay_s)
    return Response(
        200, [*COMMON, (b"content-type", b"text/event-stream"), (b"cache-control", b"no-store"), VARY], body
    )
