"""Resolution of unknown outcomes after a crash.

The checker assumes that an operation with an unknown outcome may take effect at any later time. After a restart that
no longer holds: what the first read shows is final. Settling those operations lets the checker reject, for example, a
record that is absent after one restart and present after the next.
"""

from collections.abc import Iterable, Mapping

from tests.support.history.records import Op


def settle(ops: Iterable[Op], reads: Mapping[str, Op]) -> None:
    """Mark operations with an unknown outcome as acknowledged or rejected, in place.

    Args:
        ops: The history.
        reads: By path, a read of the whole stream that began when no operation was in flight any more.
    """
    for op in ops:
        read = reads.get(op.path)
        if read is None or op.outcome != "unknown":
            continue
        exists = read.outcome == "acked"
        if op.kind == "append" and not exists:
            continue  # It may have been stored before the stream was deleted, and a fork may have inherited it.
        if op.kind == "delete":
            applied = not exists
        elif op.body:
            applied = op.body in read.body
        else:
            applied = read.closed if op.kind == "append" else exists
        op.completed_at = read.sent - 1e-7  # Before the read, and after every earlier event (``Recorder.now``).
        if applied:
            op.outcome = "acked"
            op.next = read.next if op.closes else op.at
        else:
            op.outcome = "rejected"
            op.reason = "other"
