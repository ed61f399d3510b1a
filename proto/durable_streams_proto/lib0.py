"""Length-prefixed framing of Yjs updates in the lib0 encoding (YJS-PROTOCOL 7). Performs no I/O."""

from collections.abc import Iterator

MAX_VARINT_BYTES = 8
"""The maximum size of a varint. Eight bytes are more than any valid length needs."""


def encode_varint(value: int) -> bytes:
    """Encode an unsigned varint: seven bits per byte, least significant first."""
    encoded = bytearray()
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


def decode_varint(data: bytes, position: int) -> tuple[int, int]:
    """Decode the varint at ``position``. Return its value and end position, or raise ValueError."""
    value = shift = 0
    for end, byte in enumerate(data[position : position + MAX_VARINT_BYTES], position + 1):
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, end
        shift += 7
    raise ValueError(f"invalid varint at byte {position}")


def frame(update: bytes) -> bytes:
    """Prefix an update with its length."""
    return encode_varint(len(update)) + update


def split(body: bytes) -> list[bytes]:
    """Split a body into updates. Raise ValueError if an update is truncated or empty."""
    return list(iter_updates(body))


def iter_updates(body: bytes) -> Iterator[bytes]:
    """Yield the updates of a body. Raise ValueError on reaching one that is truncated or empty."""
    position = 0
    while position < len(body):
        size, start = decode_varint(body, position)
        position = start + size
        if not size or position > len(body):
            raise ValueError(f"invalid update length {size} at byte {start} of a {len(body)}-byte body")
        yield body[start:position]
