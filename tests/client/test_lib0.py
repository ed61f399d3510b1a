"""Length-prefixed framing of Yjs updates."""

import pytest

from durable_streams_proto import lib0 as frames


@pytest.mark.parametrize("size", [1, 127, 128, 16_383, 16_384, 3_000_000])
def test_frames_round_trip(size: int) -> None:
    updates = [b"a" * size, b"c", b"b" * size]
    assert frames.split(b"".join(map(frames.frame, updates))) == updates


@pytest.mark.parametrize(
    ("value", "encoded"),
    [(0, b"\0"), (127, b"\x7f"), (128, b"\x80\x01"), (300, b"\xac\x02"), (1 << 21, b"\x80\x80\x80\x01")],
)
def test_varints_match_lib0(value: int, encoded: bytes) -> None:
    assert frames.encode_varint(value) == encoded
    assert frames.decode_varint(b"-" + encoded + b"-", 1) == (value, 1 + len(encoded))


@pytest.mark.parametrize("body", [b"\0", b"\1", b"\3ab", b"\0\x80", b"\x80" * 9, b"\x80" * 7 + b"\1"])
def test_rejects_truncated_or_empty_frames(body: bytes) -> None:
    with pytest.raises(ValueError, match=r"invalid .* at byte"):
        frames.split(body)
