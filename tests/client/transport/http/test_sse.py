"""The line ends of server-sent events, which a relay or a model provider may choose."""

import itertools

import pytest

from durable_streams_client.ai.chats.chunks import SseParser
from durable_streams_client.transport.http.sse import Event, parse_event, split_events

pytestmark = [
    pytest.mark.parametrize("line_end", [b"\n", b"\r\n", b"\r"]),
    pytest.mark.parametrize("chunk_bytes", [1, 2, 1000]),
]


def split(stream, line_end, chunk_bytes):
    """Yield a stream in chunks, with an empty one after each."""
    for chunk in itertools.batched(stream.replace(b"\n", line_end), chunk_bytes, strict=False):
        yield bytes(chunk)
        yield b""


async def test_transport_accepts_every_line_end(line_end, chunk_bytes):
    stream = b"event: data\ndata:a\ndata:\ndata:b\nid:0\n\nevent: control\ndata:{}\nid:0\n\n"

    async def receive():
        for chunk in split(stream, line_end, chunk_bytes):
            yield chunk

    batches = [list(map(parse_event, events)) async for events in split_events(receive())]
    assert batches == [[Event("data", "0", b"a\n\nb"), Event("control", "0", b"{}")]]


def test_model_response_may_use_every_line_end(line_end, chunk_bytes):
    stream = b'data: {"type":\ndata: "start"}\n\ndata: {"type": "finish"}\n\n'
    parser = SseParser()
    chunks = [chunk for block in split(stream, line_end, chunk_bytes) for chunk in parser.feed(block)]
    assert chunks == [{"type": "start"}, {"type": "finish"}]
