"""Checks that live readers receive all data exactly once and in order, across reconnections."""

from collections.abc import Iterator, Mapping, Sequence

from tests.support.history.content import Content, describe
from tests.support.history.records import Op, offset


def check_live(content: Content, paths: Mapping[str, Sequence[Op]]) -> Iterator[str]:
    """Check the offsets of reads and live deliveries. ``Content`` has already compared their bytes."""
    final_reads = {path: _final_read(ops) for path, ops in paths.items()}
    readers: dict[tuple[str, str], list[Op]] = {}
    for path, ops in paths.items():
        for op in ops:
            if op.kind == "live":
                readers.setdefault((path, op.client), []).append(op)
            if op.kind in ("read", "live") and op.outcome == "acked" and op.start:
                size = len(op.body.encode())
                if offset(op.next)[1] - offset(op.start)[1] != size:
                    yield f"{describe(op)} returned {size} bytes from {op.start}, which contradicts its offsets"
    for (path, _), deliveries in readers.items():
        yield from _check_contiguous(deliveries)
        last = deliveries[-1]
        final_read = final_reads[path]
        complete = last.last and last.outcome == "acked" and not last.closed
        if complete and final_read is not None and offset(last.next) < offset(final_read.next):
            yield f"{describe(last)} is the final delivery but ends before {describe(final_read)}"


def _final_read(ops: Sequence[Op]) -> Op | None:
    """Return the last up-to-date read, or None if the stream no longer exists at the end of the history."""
    last = [
        op for op in ops if op.kind == "read" and op.outcome != "unknown" and (op.up_to_date or op.reason == "gone")
    ]
    return last[-1] if last and last[-1].outcome == "acked" and last[-1].next else None


def _check_contiguous(deliveries: Sequence[Op]) -> Iterator[str]:
    previous: Op | None = None
    for op in deliveries:
        if op.outcome != "acked":
            continue
        if previous is not None and op.start != previous.next:
            yield f"{describe(op)} starts at {op.start}, but the previous delivery ended at {previous.next}"
        if previous is not None and previous.closed and (op.body or not op.closed):
            yield f"{describe(op)} was delivered after the end of a closed stream"
        previous = op
