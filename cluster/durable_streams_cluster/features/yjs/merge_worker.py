"""Entry point of the subprocess that merges and validates Yjs updates for ``merge_process``.

It reads a request at a time: what to do, a length of four bytes, and frames. It answers in the same way: ``+`` and the
result, or ``-`` and why there is none. It ends with its input.
"""

import os
import sys
from typing import BinaryIO

from durable_streams_client._internal import lib0
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.features.yjs import merge
from durable_streams_cluster.features.yjs.update_codec import check

NICE = 10
PART_BYTES = 256 * KIB
"""Of an update that others are merged to: what is stored at a time holds up whoever writes elsewhere."""
MERGE, CHECK, DONE, FAILED = b"m", b"c", b"+", b"-"


def message(kind: bytes, content: bytes) -> bytes:
    """As both sides write one."""
    return kind + len(content).to_bytes(4, "big") + content


def done(kind: bytes, content: bytes) -> bytes:
    """What comes of a request. Raises ValueError."""
    updates = lib0.split(content)
    if kind == MERGE:
        return b"".join(map(lib0.frame, merge.merge(updates, PART_BYTES)))
    for each in updates:
        check(each)
    return b""


def main(asked: BinaryIO, told: BinaryIO) -> None:
    """Answer until nothing more is asked."""
    while head := asked.read(5):
        try:
            answer = message(DONE, done(head[:1], asked.read(int.from_bytes(head[1:], "big"))))
        except Exception as error:  # Whatever is in them, the next request is another one.
            answer = message(FAILED, f"{type(error).__name__}: {error}".encode())
        told.write(answer)
        told.flush()


if __name__ == "__main__":
    os.nice(NICE)
    main(sys.stdin.buffer, sys.stdout.buffer)
