"""Framing and parsing of this server's SSE responses."""

from collections.abc import AsyncGenerator, AsyncIterator
from typing import NamedTuple

from durable_streams_client._internal.lines import LineEndNormalizer

EVENT_TERMINATOR = b"\n\n"
DATA_EVENT_PREFIX = b"event: data\n"


class Event(NamedTuple):
    """One event. All fields of a comment are empty."""

    type: str
    id: str
    data: bytes


def parse_event(event: bytes) -> Event:
    """Parse one event of ``split_events``."""
    fields: dict[bytes, list[bytes]] = {b"event": [], b"id": [], b"data": []}
    for line in event.split(b"\n"):
        name, _, value = line.partition(b":")
        if name in fields:
            fields[name].append(value.removeprefix(b" "))
    event_type, event_id, data = map(b"\n".join, fields.values())
    return Event(event_type.decode(), event_id.decode(), data)


async def split_events(chunks: AsyncIterator[bytes]) -> AsyncGenerator[list[bytes]]:
    """Yield the events that each chunk completes, with their terminators.

    A data event is held back until the control event with its offset has arrived. Every line end becomes LF,
    because a relay may have encoded the events again.
    """
    line_ends = LineEndNormalizer()
    buffer = bytearray()
    events: list[bytes] = []
    async for chunk in chunks:
        # Do not scan an event again that arrives in many chunks.
        start = 0
        scanned = max(0, len(buffer) - len(EVENT_TERMINATOR) + 1)
        buffer += line_ends.feed(chunk)
        while (end := buffer.find(EVENT_TERMINATOR, scanned)) >= 0:
            scanned = end + len(EVENT_TERMINATOR)
            events.append(bytes(buffer[start:scanned]))
            start = scanned
        del buffer[:start]
        held = [events.pop()] if events and events[-1].startswith(DATA_EVENT_PREFIX) else []
        if events:
            yield events
        events = held
