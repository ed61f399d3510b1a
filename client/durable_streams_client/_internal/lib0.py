"""Updates of Yjs as they are sent and stored: each behind its length, as lib0 writes it (YJS-PROTOCOL 7). Pure."""

MOST_BYTES = 8
"""Of a number: more than any length here has."""


def number(value: int) -> bytes:
    """An unsigned integer: seven bits a byte, the lowest first."""
    written = bytearray()
    while value > 0x7F:
        written.append(value & 0x7F | 0x80)
        value >>= 7
    written.append(value)
    return bytes(written)


def read_number(data: bytes, at: int) -> tuple[int, int]:
    """The integer that begins at ``at``, and where it ends. Raises ValueError."""
    value = shift = 0
    for end, byte in enumerate(data[at : at + MOST_BYTES], at + 1):
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, end
        shift += 7
    raise ValueError(f"no number begins at byte {at}")


def frame(update: bytes) -> bytes:
    """One update behind its length."""
    return number(len(update)) + update


def split(body: bytes) -> list[bytes]:
    """The updates that a body consists of. Raises ValueError: it does not end with one, or one is empty."""
    found, at = list[bytes](), 0
    while at < len(body):
        size, begins = read_number(body, at)
        at = begins + size
        if not size or at > len(body):
            raise ValueError(f"an update of {size} bytes begins at byte {begins}, of {len(body)}")
        found.append(body[begins:at])
    return found
