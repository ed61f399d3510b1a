"""Validation of the records that ``append`` and ``import`` read, without I/O."""

from durable_streams_client._internal.encoding import SerializedJson, check_json
from durable_streams_common.text_files import decode_text

MAX_RECORD_BYTES = 64 * 1024 * 1024
"""The largest value of a node's ``max-append-bytes``."""
_MAX_INPUT_BYTES = MAX_RECORD_BYTES + 1024
"""The input of a record can also have bytes that are not stored, such as a byte order mark and CRLF."""


def check_input_size(size_bytes: int, name: str, advice: str) -> None:
    """Raise ValueError if no node accepts the input of a record, so that the rest of it need not be read."""
    if size_bytes > _MAX_INPUT_BYTES:
        raise ValueError(
            f"cannot append {name}: it is larger than {MAX_RECORD_BYTES >> 20} MiB, "
            f"the largest value of max-append-bytes. {advice}"
        )


def parse_json_line(line: bytes, number: int, source: str) -> bytes:
    """Return the value on a line of JSON Lines, or no bytes if the line is blank. ``source`` names the input."""
    value = decode_text(line, f"line {number} of {source}").encode().strip()
    if not value:
        return b""
    try:
        check_json(value, f"line {number}", any_depth=True)
    except ValueError as error:
        raise ValueError(f"{error}. Put one complete JSON value on each line, and end it with LF or CRLF") from None
    return SerializedJson(value)
