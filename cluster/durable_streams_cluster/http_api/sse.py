"""Encoding of pages as server-sent events (PROTOCOL 5.8). Pure.

A page becomes one ``data`` event and one ``control`` event. The end of the first is sent in the same write as the
second. If the connection ended between the two, the client would have the data but not the new offset, and would read
the data again.

An ``EventSource`` resumes from the ID of its last complete event instead, so both events have the page's end offset as
their ID. Only the control event's ID shows the close: a client that missed that event must receive it on reconnecting.
The ID is the last field, because the official suite expects ``data`` directly after ``event``.
"""

from base64 import b64encode
from collections.abc import Generator
from functools import lru_cache

from msgspec.structs import replace

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.http_api.event_offsets import inject_offsets
from durable_streams_cluster.http_api.event_source import CLOSED_ID_SUFFIX
from durable_streams_cluster.resources.page_memory import MAX_CACHED_EVENT_BYTES, SMALL_PAGE_BYTES, SSE_EXPANSION
from durable_streams_cluster.streams.metadata import DEFAULT_CONTENT_TYPE, media_type

KEEP_ALIVE = b": keep-alive\n\n"

SLICE_BYTES = 12 * 1024
"""Bytes encoded per slice. A multiple of 3, so that only the last base64 slice has padding."""
_CR, _LF = b"\r\n"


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


def is_small(page: Page) -> bool:
    """Return whether the page may be passed to :func:`event`. Any other is sent as a ``LargeEvent``."""
    size = page.size
    if SSE_EXPANSION * size <= MAX_CACHED_EVENT_BYTES:
        return True
    if size > SMALL_PAGE_BYTES:
        return False
    if is_binary(page.content_type):
        return True
    text = payload(page)
    line_breaks = text.count(b"\n") + text.count(b"\r")
    return len(text) + SSE_EXPANSION * line_breaks <= MAX_CACHED_EVENT_BYTES


def payload(page: Page) -> bytes:
    """Return the unencoded data of the page's ``data`` event.

    A CRLF that is split across two pages is one line break. The first page has already ended the line, so the second
    drops its LF, and has no data event if nothing else remains.
    """
    if page.generation_starts:
        for _ in inject_offsets(page):
            pass
    return page.content[1:] if page.after_cr else page.content


def encode_slices(data: bytes, *, is_binary: bool) -> Generator[bytes]:
    """Yield the ``data`` event of a payload, up to its ID.

    CR, LF and CRLF all end a line in an event stream (WHATWG HTML 9.2.5), so each line gets its own ``data`` field.
    Parsers strip one space after the colon, so a line that starts with a space gets an extra one.
    """
    if data:
        yield b"event: data\ndata:"
    start = 0
    at_line_start = True
    while start < len(data):
        end = start + SLICE_BYTES
        if not is_binary and data[end - 1 : end + 1] == b"\r\n":
            end += 1
        chunk = data[start:end]
        start = end
        if is_binary:
            yield b64encode(chunk)
            continue
        if at_line_start and chunk[:1] == b" ":
            yield b" "
        if _CR in chunk:
            chunk = chunk.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
        at_line_start = chunk[-1] == _LF
        if _LF in chunk:
            chunk = chunk.replace(b"\n", b"\ndata:").replace(b"\ndata: ", b"\ndata:  ")
        yield chunk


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


def add_start(events: bytes, page: Page) -> bytes:
    """Add the page's start to the control event that ends ``events``. An ``EventSource`` cannot read headers."""
    head, field, rest = events.rpartition(b'"streamNextOffset"')
    at_start = b'"atStart":true,' if page.at_start else b""
    return b'%b"streamStartOffset":"%b",%b%b%b' % (head, bytes(page.start), at_start, field, rest)


def event(page: Page, cursor: str) -> bytes:
    """Return a small page's ``data`` event, if it has data, followed by its ``control`` event.

    The page caches the data event for its other readers.
    """
    offset = bytes(page.next)
    control = control_event(page, offset, cursor)
    if not page.records:
        return control
    if "sse" not in page.encoded:
        page.encoded["sse"] = b"".join(encode_slices(payload(page), is_binary=is_binary(page.content_type)))
    data = page.encoded["sse"]
    return b"%b\nid:%b\n\n%b" % (data, offset, control) if data else control


def large_event_ending(page: Page, cursor: str) -> bytes:
    """Return what follows the slices of a page's ``data`` event: its ID, and the ``control`` event."""
    offset = bytes(page.next)
    return b"\nid:%b\n\n%b" % (offset, control_event(page, offset, cursor))
