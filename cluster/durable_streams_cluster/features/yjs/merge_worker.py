"""Entry point of the subprocess that merges and validates Yjs updates for ``merge_process``.

Requests and responses consist of a kind byte, a four-byte big-endian length and a payload. The payload of a request is
a sequence of length-prefixed updates. In a merge request, they follow the size limit of a merged update, which is a
length-prefixed decimal number. A response has the kind ``+`` with the result, or ``-`` with an error message.

The process handles one request at a time and exits at the end of its input. Its argument is the memory for decoded
updates, in bytes.
"""

import os
import sys
from typing import BinaryIO

from durable_streams_cluster.features.yjs.merge import merge_into_segments
from durable_streams_cluster.features.yjs.update_codec import validate_updates
from durable_streams_proto import lib0

NICE = 10
MERGE = b"m"
VALIDATE = b"c"
OK = b"+"
FAILED = b"-"


def encode_message(kind: bytes, payload: bytes) -> bytes:
    """Encode a request or a response."""
    return kind + len(payload).to_bytes(4, "big") + payload


def handle_request(kind: bytes, payload: bytes, merge_bytes: int = sys.maxsize) -> bytes:
    """Execute a request and return the payload of its response. ``merge_bytes`` limits a merge's memory.

    Raises:
        ValueError: An update is invalid.
    """
    if kind == MERGE:
        max_bytes, *updates = lib0.split(payload)
        return b"".join(map(lib0.frame, merge_into_segments(updates, int(max_bytes), merge_bytes)))
    validate_updates(lib0.iter_updates(payload))
    return b""


def main(stdin: BinaryIO, stdout: BinaryIO, merge_bytes: int) -> None:
    """Serve requests until the end of the input."""
    while header := stdin.read(5):
        try:
            payload = stdin.read(int.from_bytes(header[1:], "big"))
            response = encode_message(OK, handle_request(header[:1], payload, merge_bytes))
        except Exception as error:  # A bad update must not affect later requests.
            response = encode_message(FAILED, f"{type(error).__name__}: {error}".encode())
        stdout.write(response)
        stdout.flush()


if __name__ == "__main__":
    os.nice(NICE)
    main(sys.stdin.buffer, sys.stdout.buffer, int(sys.argv[1]))  # noqa: TID251 - This is an entry point.
