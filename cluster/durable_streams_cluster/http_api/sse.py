"""Encoding of pages as server-sent events (PROTOCOL 5.8). Pure.

A page becomes one ``data`` event and one ``control`` event, which are sent in a single write. If the connection ended
between the two, the client would have the data but not the new offset, and would read the data again.

An ``EventSource`` resumes from the ID of its last complete event instead, so both events have the page's end offset as
their ID. Only the control event's ID shows the close: a client that missed that event must receive it on reconnecting.
The ID is the last field, because the official suite expects ``data`` directly after ``event``.
"""

from base64 import b64encode
from collections.abc import Iterator
from functools import lru_cache

from msgspec.structs import replace

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.http_api.event_offsets import inject_offsets
from durable_streams_cluster.http_api.event_source import CLOSED_ID_SUFFIX
from durable_streams_cluster.streams.metadata import DEFAULT_CONTENT_TYPE, media_type

KEEP_ALIVE = b": keep-alive\n\n"

SLICE_BYTES = 192 * 1024
"""Bytes encoded per slice. A multiple of 3, so that only the last base64 slice has padding."""


@lru_cache(maxsize=256)  # Most streams use one of a few types.
def is_binary(content_type: str) -> bool:
    """Return whether data events are base64-encoded: true for all types except ``text/*`` and ``application/json``."""
    kind = media_type(content_type)
    return not kind.startswith("text/") and kind != "application/json"


def as_binary(page: Page) -> Page:
    """Return a page whose data events are base64-encoded if its type is ``text/*``, so that they keep every CR."""
    if page.is_json or is_binary(page.content_type):
        return page
    return replace(page, content_type=DEFAULT_CONTENT_TYPE, after_cr=False, encoded={})


def encode(page: Page) -> Iterator[None]:
    """Encode the page's ``data`` event up to its ID, and cache it for all its readers. Yield after each slice.

    CR, LF and CRLF all end a line in an event stream (WHATWG HTML 9.2.5), so each line gets its own ``data`` field.
    Parsers strip one space after the colon, so a line that starts with a space gets an extra one. A CRLF that is split
    across two pages is one line break: the first page has already ended the line, so the second drops its LF, and has
    no data event if nothing else remains.
    """
    if page.generation_starts:
        yield from inject_offsets(page)
    payload = page.content
    if page.after_cr:
        payload = payload[1:]
    parts = [b"event: data\ndata:"] if payload else []
    binary = is_binary(page.content_type)
    start, at_line_start = 0, True
    while start < len(payload):
        end = start + SLICE_BYTES
        if not binary and payload[end - 1 : end + 1] == b"\r\n":
            end += 1
        chunk = payload[start:end]
        if binary:
            parts.append(b64encode(chunk))
        else:
            lines = chunk.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
            parts.append(b" " if at_line_start and lines[:1] == b" " else b"")
            parts.append(lines.replace(b"\n", b"\ndata:").replace(b"\ndata: ", b"\ndata:  "))
            at_line_start = lines[-1:] == b"\n"
        start = end
        yield
    page.encoded["sse"] = b"".join(parts)


def control_event(page: Page, offset: bytes, cursor: str) -> bytes:
    """Return the ``control`` event after a page that ends at ``offset``. A closed stream needs no cursor."""
    if page.closed:
        template = b'event: control\ndata:{"streamNextOffset":"%b","streamClosed":true,"upToDate":true}\nid:%b%b\n\n'
        return template % (offset, offset, CLOSED_ID_SUFFIX)
    return b'event: control\ndata:{"streamNextOffset":"%b","streamCursor":"%b"%b}\nid:%b\n\n' % (
        offset,
        cursor.encode(),
        b',"upToDate":true' if page.up_to_date else b"",
        offset,
    )


def first_event(page: Page, cursor: str) -> bytes:
    """Return ``event`` with the page's start in the control event, because an ``EventSource`` cannot read headers."""
    events, field, rest = event(page, cursor).rpartition(b'"streamNextOffset"')
    at_start = b'"atStart":true,' if page.at_start else b""
    return b'%b"streamStartOffset":"%b",%b%b%b' % (events, bytes(page.start), at_start, field, rest)


def event(page: Page, cursor: str) -> bytes:
    """Return the page's ``data`` event, if it has data, followed by its ``control`` event."""
    offset = bytes(page.next)
    control = control_event(page, offset, cursor)
    if not page.records:
        return control
    if "sse" not in page.encoded:
        for _ in encode(page):
            pass
    data = page.encoded["sse"]
    return b"%b\nid:%b\n\n%b" % (data, offset, control) if data else control
