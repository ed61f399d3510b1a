"""Checks that live readers receive all data exactly once and in order, across reconnections."""

from collections.abc import Iterator, Mapping, Sequence

from tests.support.history.content import Content, name
from tests.support.history.records import Op, offset


def check_live(content: Content, paths: Mapping[str, Sequence[Op]]) -> Iterator[str]:
    """Check the offsets of reads and live deliveries. ``Content`` has already compared their bytes."""
    ends = {path: _newest_read(those) for path, those in paths.items()}
    readers: dict[tuple[str, str], list[Op]] = {}
    for path, those in paths.items():
        for op in those:
            if op.kind == "live":
                readers.setdefault((path, op.client), []).append(op)
            if op.kind in ("read", "live") and op.outcome == "acked" and op.start:
                size = len(op.body.encode())
                if offset(op.next)[1] - offset(op.start)[1] != size:
                    yield f"{name(op)} returned {size} bytes from {op.start}, which contradicts its offsets"
    for (path, _), deliveries in readers.items():
        yield from _chain(deliveries)
        last, end = deliveries[-1], ends[path]
        complete = last.last and last.outcome == "acked" and not last.closed
        if complete and end is not None and offset(last.next) < offset(end.next):
            yield f"{name(last)} is the final delivery but ends before {name(end)}"


def _newest_read(ops: Sequence[Op]) -> Op | None:
    """Return the last up-to-date read, or None if the stream no longer exists at the end of the history."""
    last = [op for op in ops if op.kind == "read" and op.outcome != "unknown" and (op.up_to_date or op.why == "gone")]
    return last[-1] if last and last[-1].outcome == "acked" and last[-1].next else None


def _chain(deliveries: Sequence[Op]) -> Iterator[str]:
    before: Op | None = None
    for op in deliveries:
        if op.outcome != "acked":
            continue
        if before is not None and op.start != before.next:
            yield f"{name(op)} starts at {op.start}, but the previous delivery ended at {before.next}"
        if before is not None and before.closed and (op.body or not op.closed):
            yield f"{name(op)} was delivered after the end of a closed stream"
        before = op
