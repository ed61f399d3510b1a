"""Entry point of the subprocess that merges and validates Yjs updates for ``merge_process``.

Requests and responses consist of a kind byte, a four-byte big-endian length and a payload. The payload of a request is
a sequence of length-prefixed updates. A response has the kind ``+`` with the result, or ``-`` with an error message.
The process handles one request at a time and exits at the end of its input. Its argument is the memory for decoded
updates, in bytes.
"""

import contextlib
import os
import sys
from typing import BinaryIO

from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.features.yjs import merge
from durable_streams_cluster.features.yjs.update_codec import validate_updates
from durable_streams_proto import lib0

NICE = 10
TARGET_UPDATE_BYTES = 256 * KIB
"""Target size of one merged update. Storing a larger one at once would delay writes to other streams."""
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
    updates = lib0.iter_updates(payload)
    if kind == MERGE:
        return b"".join(map(lib0.frame, _merge_in_parts(list(updates), merge_bytes)))
    validate_updates(updates)
    return b""


def _merge_in_parts(updates: list[bytes], merge_bytes: int) -> list[bytes]:
    """Merge the updates. If the memory does not suffice, merge each half, or keep a single update as it is."""
    with contextlib.suppress(merge.MergeTooLargeError):
        return merge.merge(updates, TARGET_UPDATE_BYTES, merge_bytes)
    if len(updates) == 1:
        return updates
    middle = len(updates) // 2
    return _merge_in_parts(updates[:middle], merge_bytes) + _merge_in_parts(updates[middle:], merge_bytes)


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
