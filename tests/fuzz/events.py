"""Fuzz target for server-sent events: a parser that follows WHATWG HTML 9.2 must recover the stored data."""

import base64
import json
import re
from collections.abc import Iterator
from dataclasses import dataclass

from durable_streams_cluster.api.interface import Page
from durable_streams_cluster.http_api import sse
from durable_streams_cluster.streams import json_mode
from durable_streams_cluster.streams.json_mode import InvalidJson
from durable_streams_cluster.streams.offsets import MAX_OFFSET_PART, Offset
from tests.fuzz.data_provider import DataProvider
from tests.fuzz.json_text import parse_lossless
from tests.support.records import merged_record, separate_records

BINARY_TYPES = ("application/octet-stream", "application/ndjson", "textual/x")
CONTENT_TYPES = (
    "text/plain",
    "text/plain; charset=utf-8",
    "TEXT/html",
    "application/json",
    "Application/JSON;a=b",
    *BINARY_TYPES,
)


@dataclass
class Event:
    kind: str
    data: bytes
    last_id: str


def parse_events(stream: bytes) -> Iterator[Event]:
    """Parse a complete event stream as in WHATWG HTML 9.2.6. Fail on fields that the server never sends."""
    kind = ""
    data = b""
    last_id = ""
    for line in re.split(rb"\r\n|\r|\n", stream):
        if not line:
            if data:
                yield Event(kind or "message", data[:-1], last_id)
            kind = ""
            data = b""
            continue
        if line.startswith(b":"):
            assert line == b": keep-alive", line
            continue
        name, colon, value = line.partition(b":")
        assert colon, f"field has no value: {line!r}"
        value = value.removeprefix(b" ")
        if name == b"event":
            kind = value.decode()
        elif name == b"id":
            last_id = value.decode()
        else:
            assert name == b"data", f"unexpected field: {line!r}"
            data += value + b"\n"
    assert not data, "the last event is not terminated"


def check_sse(data: bytes) -> None:
    """Check that the pages of a stream round-trip, whatever slice size the encoder uses."""
    provider = DataProvider(data)
    original_slice_bytes = sse.SLICE_BYTES
    sse.SLICE_BYTES = 3 * (1 + provider.byte() % 8)
    content_type = provider.choice(CONTENT_TYPES)
    try:
        pages = [
            page
            for page in (draw_page(provider, content_type) for _ in range(1 + provider.byte() % 4))
            if page is not None
        ]
        check_pages(pages, provider)
    finally:
        sse.SLICE_BYTES = original_slice_bytes


def draw_page(provider: DataProvider, content_type: str) -> Page | None:
    bodies = [body for body in provider.list_of(provider.chunk, 5) if body]
    is_json = content_type.lower().startswith("application/json")
    if is_json:
        try:
            bodies = [record for record in map(json_mode.to_record, bodies) if record]
        except InvalidJson:
            return None
    start, end = (Offset(provider.integer(MAX_OFFSET_PART), provider.integer(MAX_OFFSET_PART)) for _ in range(2))
    closed = provider.boolean()
    records = [merged_record(*bodies)] if bodies and provider.boolean() else separate_records(*bodies)
    return Page("1-1", content_type, is_json, start, end, records, provider.boolean() or closed, closed, None, None, {})


def check_pages(pages: list[Page], provider: DataProvider) -> None:
    """Check that the client receives each page's data and offset, and that line endings survive page boundaries."""
    is_text = not any(page.is_json or page.content_type in BINARY_TYPES for page in pages)
    previous_body = b""
    for page in pages:
        # As in ``service.local``: skip a leading LF if the previous page ended with CR.
        page.after_cr = (
            is_text and previous_body[-1:] == b"\r" and page.bodies[:1] != [] and page.bodies[0][:1] == b"\n"
        )
        previous_body = b"".join(page.bodies) or previous_body
    cursor = str(provider.integer(10**18))
    stream = b"".join(sse.event(page, cursor) + (sse.KEEP_ALIVE if provider.boolean() else b"") for page in pages)
    received = list(parse_events(stream))
    if is_text:
        received_text = b"".join(event.data for event in received if event.kind == "data")
        assert received_text == normalize_newlines(b"".join(body for page in pages for body in page.bodies))
    for page in pages:
        sent = b"".join(page.bodies)[page.after_cr :]
        if sent:
            data_event = received.pop(0)
            assert (data_event.kind, data_event.last_id) == ("data", str(page.next))
            check_data(page, sent, data_event.data)
        control = received.pop(0)
        assert control.kind == "control"
        assert control.last_id == str(page.next) + ":closed" * page.closed
        fields = json.loads(control.data)
        assert fields["streamNextOffset"] == str(page.next)
        assert fields.get("upToDate", False) == page.up_to_date
        assert fields.get("streamClosed", False) == page.closed
        assert fields.get("streamCursor") == (None if page.closed else cursor)
    assert received == []


def check_data(page: Page, sent: bytes, data: bytes) -> None:
    if page.is_json:
        sent = b"[" + b",".join(page.bodies) + b"]"
        assert parse_lossless(data.replace(b"\n", b"")) == parse_lossless(sent)
    if page.content_type in BINARY_TYPES:
        assert base64.b64decode(data, validate=True) == sent
    else:
        assert data == normalize_newlines(sent)


def normalize_newlines(text: bytes) -> bytes:
    """Convert CRLF and CR to LF, as an SSE parser does."""
    return text.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
