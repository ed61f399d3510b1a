"""Tests for frame encoding, incremental decoding and the frame size limit."""

import random

import pytest

from durable_streams_cluster.transport.connection import (
    HELLO,
    PAYLOAD,
    PING,
    FrameDecoder,
    encode_frame,
    encode_payload_frames,
)


@pytest.mark.parametrize("number", range(20))
def test_decodes_frames_split_at_any_boundary(number: int) -> None:
    rng = random.Random(number)
    sent = [(rng.choice((PAYLOAD, PING, 250)), rng.randbytes(rng.choice((0, 1, 3, 4, 5, 900)))) for _ in range(60)]
    stream = b"".join(encode_frame(kind, body) for kind, body in sent)
    decoder = FrameDecoder(900)
    decoded = []
    while stream:
        cut = rng.choice((1, 2, 4, 5, 50, 2000))
        decoded += decoder.feed(stream[:cut])
        stream = stream[cut:]
    assert decoded == sent


def test_payload_frames_round_trip() -> None:
    bodies = [b"", b"a", bytes(70_000)]
    assert FrameDecoder(70_000).feed(b"".join(encode_payload_frames(bodies))) == [(PAYLOAD, body) for body in bodies]


@pytest.mark.parametrize("data", [bytes(4), (902).to_bytes(4, "big"), b"GET / HTTP/1.1", b"\x16\x03\x01\x02"])
def test_rejects_invalid_frame_length(data: bytes) -> None:
    decoder = FrameDecoder(900)
    assert decoder.feed(encode_frame(HELLO, bytes(900))) != []
    with pytest.raises(ValueError, match=r"^invalid frame length \d+$"):
        decoder.feed(data)
