"""The multiplexed read of one prefix: its request body, and the decoding of its events."""

import base64
import json
import logging
from collections.abc import Mapping
from urllib.parse import quote, unquote

from durable_streams_client import types
from durable_streams_client._internal.encoding import dump_json
from durable_streams_client.transport.http import codec
from durable_streams_client.transport.http.sse import Event

log = logging.getLogger(__name__)


def encode_request(prefix: str, offset: types.Offset, known: Mapping[str, types.KnownStream]) -> bytes:
    """Return the request body. It asks for base64, because SSE would change the line breaks of text."""
    streams = [
        {"url": quote(path), "streamId": stream.stream_id} | ({"offset": stream.offset} if stream.offset else {})
        for path, stream in known.items()
    ]
    url = f"{quote(prefix)}?data_encoding=base64"
    return dump_json({"prefixes": [{"id": "p", "url": url, "offset": offset, "streams": streams}]})


class PrefixDecoder:
    """The decoder of one response. The caller must record each event in ``known`` before it decodes the next one."""

    def __init__(self, known: Mapping[str, types.KnownStream]) -> None:
        self._known = known
        self._formats: dict[str, tuple[str, bool]] = {}
        """The content type of each stream, and whether its data is base64-encoded."""
        self._data = b""
        self._has_warned = False

    def decode(self, event: Event) -> types.PrefixEvent | None:
        """Return the SDK's event, or None if there is none. Raises DurableStreamError if the prefix has failed."""
        path = unquote(event.id.partition(" ")[2])
        match event.type:
            case "created":
                fields = json.loads(event.data)
                metadata = json.dumps(fields["metadata"], separators=(",", ":"))
                return types.StreamCreated(path, fields["streamId"], fields["contentType"], metadata, fields["offset"])
            case "open":
                fields = json.loads(event.data)
                self._formats[path] = fields["contentType"], fields.get("encoding") == "base64"
            case "data":
                self._data = event.data
            case "control":
                return types.StreamData(path, self._take_page(path, json.loads(event.data)))
            case "deleted":
                self._formats.pop(path, None)
                return types.StreamDeleted(path)
            case "listed":
                return types.PrefixListed()
            case "error":
                return self._decode_error(path, event.data)
            case _:  # A comment, or an event of a later version.
                pass
        return None

    def _decode_error(self, path: str, data: bytes) -> types.StreamFailed | None:
        fields = json.loads(data)
        error = codec.decode_error(codec.Response(fields["status"], {}, b'{"error":%b}' % data), "GET", path, [])
        if not fields["retrying"]:
            if not path:
                raise error
            return types.StreamFailed(path, error)
        if fields["status"] == 429 and not self._has_warned:
            self._has_warned = True
            log.warning("a server limit delays reads under a prefix", extra={"fields": {"error": str(error)}})
        return None

    def _take_page(self, path: str, control: Mapping[str, str]) -> types.Page:
        stream, (content_type, is_base64) = self._known[path], self._formats[path]
        data, self._data = base64.b64decode(self._data) if is_base64 else self._data, b""
        body = codec.strip_array(data) if types.is_json(content_type) else data
        up_to_date = bool(control.get("upToDate"))
        assert stream.offset is not None
        return types.Page(
            (body,) if body else (),
            stream.offset,
            control["streamNextOffset"],
            up_to_date,
            bool(control.get("streamClosed")),
            content_type,
            0 if up_to_date else None,
            stream.stream_id,
        )
