"""Consistency checker for histories.

Every acknowledged write must be visible to all readers, exactly once and in order, and no rejected write may be
visible. Offsets determine the order, so the check takes roughly linear time. Each rule holds no matter when operations
with an unknown outcome took effect, so there are no false positives. The two rules about TTL expiry depend on the
nodes' clocks, within the tolerances in ``Bounds``.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from tests.support.history.content import Content, Key, name
from tests.support.history.live import check_live
from tests.support.history.producers import check_producers
from tests.support.history.records import START, Op, offset


class Bounds(NamedTuple):
    """Tolerances for the expiry of streams with a sliding TTL."""

    early: float = 0.02
    """Fraction of its TTL by which a stream may expire early, because of fast clocks."""
    late_s: float | None = None
    """Seconds by which a stream may expire late, in addition to 10% of its TTL. None disables the check."""


def check(ops: Sequence[Op], bounds: Bounds | None = None) -> list[str]:
    """Return a description of every violation in the history."""
    ops = sorted(ops, key=lambda op: op.sent)
    content = Content(ops)
    wrong = list(content.wrong)
    paths: dict[str, list[Op]] = {}
    for op in ops:
        paths.setdefault(op.path, []).append(op)
    wrong += _order(content, ops)
    wrong += _future(content, ops)
    for those in paths.values():
        path = Path(those, bounds or Bounds())
        for rule in (_existence, _freshness, _comes_back, _closed, _reasons, _late):
            wrong += rule(path)
        wrong += check_producers(those, path.may_be_gone)
    wrong += _sources(ops, paths, bounds or Bounds())
    wrong += _soft_deletes(ops, paths)
    wrong += check_live(content, paths)
    return wrong


class Path:
    """The operations on one path, ordered by send time."""

    def __init__(self, ops: Sequence[Op], bounds: Bounds) -> None:
        self.ops = ops
        self.bounds = bounds
        self.acked = [op for op in ops if op.outcome == "acked" and op.kind != "live"]
        self.deletes = [op for op in ops if op.kind == "delete" and op.outcome != "refused"]
        self.creates = [op for op in ops if op.kind == "create" and op.outcome != "refused"]
        self.closes = [op for op in ops if op.closes and op.outcome != "refused"]
        windows = [op.ttl_s for op in self.creates if op.ttl_s is not None]
        self.shortest = min(windows, default=None)
        self._windows = [op for op in self.acked if _begins_a_window(op)]
        self._touches = _Newest(self._windows, _sent)

    def may_be_gone(self, since: Op, until: Op) -> bool:
        """Return whether the stream seen by ``since`` may have been deleted or expired before ``until`` completed."""
        if any(_may_lie_between(since, op, until) for op in self.deletes):
            return True
        if self.shortest is None:
            return False
        if not self._windows or since.sent < self._windows[0].sent:
            return True  # The stream's earlier TTL renewals are unknown.
        # Look for a gap longer than the TTL between consecutive renewals, or since the last one.
        window = self.shortest * (1 - self.bounds.early)
        touch = self._touches.before(until.sent)
        if touch is None or _end(until) - touch.sent >= window:
            return True
        return any(
            _end(after) - before.sent >= window and before.sent < _end(until) and _end(after) > since.sent
            for before, after in pairwise(self._windows)
        )

    def may_be_made(self, since: Op | None, until: Op) -> bool:
        """Return whether a stream may have been created after ``since`` and before ``until`` completed."""
        return any(op.sent < _end(until) and (since is None or _ends(op) > since.sent) for op in self.creates)


def _begins_a_window(op: Op) -> bool:
    return op.kind == "read" or (op.kind == "create" and not op.existed) or (op.writes and not op.duplicate)


def _end(op: Op) -> float:
    return float("inf") if op.answered is None else op.answered


def _ends(op: Op) -> float:
    """Return the latest time at which ``op`` can take effect. A first attempt may arrive after its retry."""
    settled = op.outcome != "unknown" and (op.attempts == 1 or op.producer is not None)
    return op.answered if settled and op.answered is not None else float("inf")


def _may_lie_between(since: Op, op: Op, until: Op) -> bool:
    return op is not until and op.sent < _end(until) and _ends(op) > since.sent


class _Newest:
    """An index that finds the operation with the greatest key among those completed before a given time."""

    def __init__(self, ops: Sequence[Op], key: Callable[[Op], float | tuple[int, int]]) -> None:
        answered = sorted((op for op in ops if op.answered is not None), key=_end)
        self._times = [_end(op) for op in answered]
        self._greatest: list[Op] = []
        for op in answered:
            last = self._greatest[-1] if self._greatest else None
            self._greatest.append(op if last is None or key(op) > key(last) else last)

    def before(self, time: float) -> Op | None:
        at = bisect_left(self._times, time)
        return self._greatest[at - 1] if at else None


def _sent(op: Op) -> float:
    return op.sent


def _reached(op: Op) -> tuple[int, int]:
    return offset(op.next)


def _order(content: Content, ops: Sequence[Op]) -> Iterator[str]:
    """Check that appends are stored in real-time order, at their acknowledged offsets, and not after a close."""
    by_path: dict[str, list[tuple[int, int, Op]]] = {}
    closes: dict[Key, tuple[int, Op]] = {}
    for op in ops:
        if op.closes and op.outcome == "acked" and op.kind == "append" and op.next != START:
            generation, end = offset(op.next)
            closes[content.key_of(op.path, generation)] = end, op
    for op, key, end in content.placed:
        ended = closes.get(key)
        if ended is not None and end > ended[0]:
            yield f"{name(op)} ends at {end}, after {name(ended[1])} closed the stream at {ended[0]}"
        by_path.setdefault(key[0], []).append((key[1], end, op))
        if op.outcome != "acked" or not op.next:
            continue
        generation, told = offset(op.next)
        # An earlier attempt reached the previous stream at this path. The acknowledged offset is in the recreated one.
        elsewhere = op.attempts > 1 and content.key_of(op.path, generation) != key
        if told != end and not elsewhere:
            yield f"{name(op)} was acknowledged at {op.next} but ends at {end}"
    for those in by_path.values():
        latest: Op | None = None
        for _, _, op in sorted(those, key=lambda item: item[:2]):
            if latest is not None and op.outcome == "acked" and _end(op) < latest.sent:
                yield f"{name(latest)} was sent after {name(op)} was acknowledged, but is stored before it"
            if latest is None or op.sent > latest.sent:
                latest = op


def _future(content: Content, ops: Sequence[Op]) -> Iterator[str]:
    """Check that no read returns data that was sent after the read completed."""
    shown: dict[Key, list[tuple[int, float, Op]]] = {}
    for op in ops:
        if op.kind in ("read", "live") and op.outcome == "acked" and op.body and op.answered is not None:
            generation, end = offset(op.next)
            shown.setdefault(content.key_of(op.path, generation), []).append((end, op.answered, op))
    for those in shown.values():
        those.sort(key=lambda item: item[0])
    first: dict[Key, tuple[float, Op]] = {}
    for op, key, end in sorted(content.placed, key=lambda placed: -placed.end):
        reads = shown.get(key, [])
        while reads and reads[-1][0] >= end:
            _, answered, read = reads.pop()
            if key not in first or answered < first[key][0]:
                first[key] = answered, read
        if key in first and first[key][0] < op.sent:
            yield f"{name(first[key][1])} returned the data of {name(op)} before it was sent"


def _existence(path: Path) -> Iterator[str]:
    """Check that every response is consistent with the stream's creations, deletions and expiry."""
    alive = _Newest([op for op in path.acked if op.kind != "delete"], _sent)
    refused = [op for op in path.ops if op.outcome == "refused" and op.why == "gone" and op.kind != "live"]
    gone = _Newest([op for op in path.ops if op.kind == "delete" and op.outcome == "acked"] + refused, _sent)
    for op in refused:
        since = alive.before(op.sent)
        if since is not None and not path.may_be_gone(since, op):
            yield f"{name(op)} found no stream, but {name(since)} found it and it was not deleted"
    for op in path.acked:
        if op.kind == "create" and not op.existed and op.attempts == 1:
            since = alive.before(op.sent)
            if since is not None and not path.may_be_gone(since, op):
                yield f"{name(op)} created the stream, but {name(since)} found it and it was not deleted"
            continue
        before = gone.before(op.sent)
        if op.kind != "create" and not path.may_be_made(before, op):
            yield f"{name(op)} found a stream that was not created since {name(before) if before else 'the start'}"


def _freshness(path: Path) -> Iterator[str]:
    """Check that an up-to-date read includes everything that any client observed before the read was sent."""
    told = [op for op in path.ops if op.outcome == "acked" and op.next and op.kind != "create"]
    told += [op for op in path.acked if op.kind == "create" and op.next and (op.body or op.source)]
    reached = _Newest(told, _reached)
    for op in path.acked:
        if op.kind != "read" or not op.up_to_date:
            continue
        before = reached.before(op.sent)
        if before is not None and offset(op.next) < offset(before.next) and not path.may_be_gone(before, op):
            yield f"{name(op)} is stale: it is marked up to date but misses the earlier {name(before)}"


def _comes_back(path: Path) -> Iterator[str]:
    """Check that a deleted stream never reappears. A recreated stream must have a new generation."""
    spans: dict[int, tuple[Op, Op]] = {}
    for op in path.acked:
        generation = offset(op.next)[0] if op.next and op.kind != "delete" else 0
        if generation:
            first, last = spans.get(generation, (op, op))
            spans[generation] = (first if _end(first) <= _end(op) else op, last if last.sent >= op.sent else op)
    for first, last in spans.values():
        for delete in path.deletes:
            if delete.outcome == "acked" and _end(first) < delete.sent and _end(delete) < last.sent:
                yield f"{name(last)} saw the same stream as {name(first)}, which was deleted by {name(delete)}"


def _closed(path: Path) -> Iterator[str]:
    """Check that a closed stream stays closed and keeps its tail offset."""
    for close in path.closes:
        if close.outcome != "acked":
            continue
        for op in path.acked:
            if op.sent < _end(close) or path.may_be_gone(close, op):
                continue
            if op.kind == "read" and op.up_to_date and not op.closed:
                yield f"{name(op)} reported an open stream after {name(close)} was acknowledged"
            if op.kind == "read" and op.up_to_date and op.next != close.next:
                yield f"{name(op)} reported a different tail offset than {name(close)}"
            if op.kind == "append" and (op.body or op.next != close.next) and not op.duplicate and op.attempts == 1:
                yield f"{name(op)} was acknowledged after {name(close)}"
    for op in path.acked:
        if op.kind == "read" and op.closed and not any(close.sent < _end(op) for close in path.closes):
            yield f"{name(op)} reported a closed stream, but no close was requested"


def _reasons(path: Path) -> Iterator[str]:
    """Check that no operation is rejected as "closed" before a close was requested."""
    for op in path.ops:
        if op.outcome == "refused" and op.why == "closed" and not any(c.sent < _end(op) for c in path.closes):
            yield f"{name(op)} was rejected as closed, but no close was requested"


def _late(path: Path) -> Iterator[str]:
    """Check that a stream expires if its TTL is not renewed."""
    late_s = path.bounds.late_s
    windows = [op.ttl_s for op in path.creates]
    if late_s is None or not windows or None in windows:
        return
    bound = max(each for each in windows if each is not None) * 1.1 + late_s
    touch: float | None = None
    for op in path.ops:
        if op.outcome == "refused":
            continue
        alive = op.outcome == "acked" and op.kind != "live" and not (op.kind == "create" and not op.existed)
        if alive and touch is not None and op.sent - touch > bound:
            yield f"{name(op)} found a stream that should have expired: idle for {op.sent - touch:.1f} s"
        touch = max(touch or 0.0, _ends(op))


def _sources(ops: Sequence[Op], paths: Mapping[str, Sequence[Op]], bounds: Bounds) -> Iterator[str]:
    """Check that no fork is rejected for a missing source while the source exists."""
    for op in ops:
        if op.outcome == "refused" and op.why == "source" and op.source in paths:
            path = Path(paths[op.source], bounds)
            since = _Newest([each for each in path.acked if each.kind != "delete"], _sent).before(op.sent)
            if since is not None and not path.may_be_gone(since, op):
                yield f"{name(op)} found no source, but {name(since)} found it and it was not deleted"


def _soft_deletes(ops: Sequence[Op], paths: Mapping[str, Sequence[Op]]) -> Iterator[str]:
    """Check that a deleted stream returns 410 while it has forks, and 404 if it never had one."""
    forks: dict[str, list[Op]] = {}
    for op in ops:
        if op.source and op.outcome != "refused":
            forks.setdefault(op.source, []).append(op)
    for op in ops:
        if op.kind != "read" or op.why != "gone":
            continue
        if op.status == 410 and op.path not in forks:
            yield f"{name(op)} got 410, though the stream never had a fork"
        for fork in forks.get(op.path, ()) if op.status == 404 else ():
            deleted = any(each.kind == "delete" and each.outcome != "refused" for each in paths[fork.path])
            if fork.outcome == "acked" and _end(fork) < op.sent and not deleted:
                yield f"{name(op)} got 404 instead of 410, though its fork {fork.path} exists"
