"""Decoding of the events of a multiplexed read (docs/reference/multiplexed-reads.md). Performs no I/O."""

import base64
import json

from durable_streams_client import errors, types
from durable_streams_client.transport.http import codec
from durable_streams_client.transport.http.sse import Event

MAX_ENTRY_BYTES = 8000
"""The maximum size of the entries of one request. Some firewalls reject bodies above 8 KiB."""
EXACT_DATA_QUERY = "?data_encoding=base64"
"""Without base64, SSE would change the line breaks of text."""


class PageDecoder:
    """The state for decoding the events of one stream into pages."""

    def __init__(self) -> None:
        self._content_type = ""
        self._is_base64 = False
        self._data = b""
        """The last data event, until its control event arrives."""

    def decode(self, event: Event, offset: types.Offset, stream_id: str = "") -> types.Page | None:
        """Return the page that an event completes, if any. ``offset`` is the end of the previous page."""
        if event.type == "open":
            fields = json.loads(event.data)
            self._content_type = fields["contentType"]
            self._is_base64 = fields.get("encoding") == "base64"
            self._data = b""
        elif event.type == "data":
            self._data = event.data
        elif event.type == "control":
            return self._take_page(event, offset, stream_id)
        return None

    def _take_page(self, event: Event, offset: types.Offset, stream_id: str) -> types.Page:
        control = json.loads(event.data)
        data = base64.b64decode(self._data) if self._is_base64 else self._data
        self._data = b""
        body = codec.strip_array(data) if types.is_json(self._content_type) else data
        up_to_date = bool(control.get("upToDate"))
        return types.Page(
            (body,) if body else (),
            offset,
            control["streamNextOffset"],
            up_to_date,
            bool(control.get("streamClosed")),
            self._content_type,
            0 if up_to_date else None,
            stream_id,
        )


def decode_error_event(event: Event, path: str) -> errors.DurableStreamError:
    """Return the exception for an ``error`` event."""
    response = codec.Response(json.loads(event.data)["status"], {}, b'{"error":%b}' % event.data)
    return codec.decode_error(response, "GET", path, [])
