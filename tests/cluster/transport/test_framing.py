"""Tests for frame encoding, incremental decoding and the frame size limit."""

import random

import pytest

from durable_streams_cluster.transport.connection import HELLO, PAYLOAD, PING, Frames, frame, heard, payloads, said


@pytest.mark.parametrize("number", range(20))
def test_frames_are_found_however_the_bytes_come(number: int) -> None:
    rng = random.Random(number)
    sent = [(rng.choice((PAYLOAD, PING, 250)), rng.randbytes(rng.choice((0, 1, 3, 4, 5, 900)))) for _ in range(60)]
    stream = b"".join(frame(kind, body) for kind, body in sent)
    frames, found = Frames(900), []
    while stream:
        cut = rng.choice((1, 2, 4, 5, 50, 2000))
        found += frames.feed(stream[:cut])
        stream = stream[cut:]
    assert found == sent


def test_payloads_are_frames() -> None:
    bodies = [b"", b"a", bytes(70_000)]
    assert Frames(70_000).feed(b"".join(payloads(bodies))) == [(PAYLOAD, body) for body in bodies]


@pytest.mark.parametrize("data", [bytes(4), (902).to_bytes(4, "big"), b"GET / HTTP/1.1", b"\x16\x03\x01\x02"])
def test_what_is_no_frame_is_told_by_its_length(data: bytes) -> None:
    frames = Frames(900)
    assert frames.feed(frame(HELLO, bytes(900))) != []
    with pytest.raises(ValueError, match=r"^invalid frame length \d+$"):
        frames.feed(data)


def test_a_greeting_is_heard_as_it_was_said() -> None:
    pairs = [("ds-node", "n1"), ("ds-life", "1 2 3 4")]
    assert heard(said(pairs)) == pairs
    assert heard(b"\xff\xfe\n\nno-value\na b") == [("a", "b")]
