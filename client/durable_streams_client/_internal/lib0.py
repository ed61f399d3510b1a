"""Length-prefixed framing of Yjs updates in the lib0 encoding (YJS-PROTOCOL 7). Performs no I/O."""

MOST_BYTES = 8
"""The maximum size of a varint. Eight bytes are more than any valid length needs."""


def number(value: int) -> bytes:
    """Encode an unsigned varint: seven bits per byte, least significant first."""
    written = bytearray()
    while value > 0x7F:
        written.append(value & 0x7F | 0x80)
        value >>= 7
    written.append(value)
    return bytes(written)


def read_number(data: bytes, at: int) -> tuple[int, int]:
    """Decode the varint at position ``at``. Return its value and end position, or raise ValueError."""
    value = shift = 0
    for end, byte in enumerate(data[at : at + MOST_BYTES], at + 1):
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, end
        shift += 7
    raise ValueError(f"invalid varint at byte {at}")


def frame(update: bytes) -> bytes:
    """Prefix an update with its length."""
    return number(len(update)) + update


def split(body: bytes) -> list[bytes]:
    """Split a body into updates. Raise ValueError if an update is truncated or empty."""
    found, at = list[bytes](), 0
    while at < len(body):
        size, begins = read_number(body, at)
        at = begins + size
        if not size or at > len(body):
            raise ValueError(f"invalid update length {size} at byte {begins} of a {len(body)}-byte body")
        found.append(body[begins:at])
    return found
