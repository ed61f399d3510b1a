"""Consistency checker for histories.

Every acknowledged write must be visible to all readers, exactly once and in order, and no rejected write may be
visible. Offsets determine the order, so the check takes roughly linear time. Each rule holds no matter when operations
with an unknown outcome took effect, so there are no false positives. The two rules about TTL expiry depend on the
nodes' clocks, within the tolerances in ``ExpiryTolerance``.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from tests.support.history.content import Content, Key, describe
from tests.support.history.live import check_live
from tests.support.history.producers import check_producers
from tests.support.history.records import START, Op, offset


class ExpiryTolerance(NamedTuple):
    """Tolerances for the expiry of streams with a sliding TTL."""

    early_fraction: float = 0.02
    """Fraction of its TTL by which a stream may expire early, because of fast clocks."""
    late_s: float | None = None
    """Seconds by which a stream may expire late, in addition to 10% of its TTL. None disables the check."""


def check(ops: Sequence[Op], tolerance: ExpiryTolerance | None = None) -> list[str]:
    """Return a description of every violation in the history."""
    ops = sorted(ops, key=lambda op: op.sent)
    content = Content(ops)
    violations = list(content.violations)
    paths: dict[str, list[Op]] = {}
    for op in ops:
        paths.setdefault(op.path, []).append(op)
    violations += _check_order(content, ops)
    violations += _check_no_future_reads(content, ops)
    for group in paths.values():
        path = PathHistory(group, tolerance or ExpiryTolerance())
        for rule in (
            _check_existence,
            _check_freshness,
            _check_no_resurrection,
            _check_closed,
            _check_closed_rejections,
            _check_expiry,
        ):
            violations += rule(path)
        violations += check_producers(group, path.may_be_gone)
    violations += _check_fork_sources(ops, paths, tolerance or ExpiryTolerance())
    violations += _check_soft_deletes(ops, paths)
    violations += check_live(content, paths)
    return violations


class PathHistory:
    """The operations on one path, ordered by send time."""

    def __init__(self, ops: Sequence[Op], tolerance: ExpiryTolerance) -> None:
        self.ops = ops
        self.tolerance = tolerance
        self.acked = [op for op in ops if op.outcome == "acked" and op.kind != "live"]
        self.deletes = [op for op in ops if op.kind == "delete" and op.outcome != "rejected"]
        self.creates = [op for op in ops if op.kind == "create" and op.outcome != "rejected"]
        self.closes = [op for op in ops if op.closes and op.outcome != "rejected"]
        ttls = [op.ttl_s for op in self.creates if op.ttl_s is not None]
        self.min_ttl_s = min(ttls, default=None)
        self._renewals = [op for op in self.acked if _renews_ttl(op)]
        self._latest_renewal = _RunningMax(self._renewals, _send_time)

    def may_be_gone(self, since: Op, until: Op) -> bool:
        """Return whether the stream seen by ``since`` may have been deleted or expired before ``until`` completed."""
        if any(_may_lie_between(since, op, until) for op in self.deletes):
            return True
        if self.min_ttl_s is None:
            return False
        if not self._renewals or since.sent < self._renewals[0].sent:
            return True  # The stream's earlier TTL renewals are unknown.
        # Look for a gap longer than the TTL between consecutive renewals, or since the last one.
        ttl_s = self.min_ttl_s * (1 - self.tolerance.early_fraction)
        renewal = self._latest_renewal.before(until.sent)
        if renewal is None or _response_time(until) - renewal.sent >= ttl_s:
            return True
        return any(
            _response_time(after) - before.sent >= ttl_s
            and before.sent < _response_time(until)
            and _response_time(after) > since.sent
            for before, after in pairwise(self._renewals)
        )

    def may_be_created(self, since: Op | None, until: Op) -> bool:
        """Return whether a stream may have been created after ``since`` and before ``until`` completed."""
        return any(
            op.sent < _response_time(until) and (since is None or _latest_effect_time(op) > since.sent)
            for op in self.creates
        )


def _renews_ttl(op: Op) -> bool:
    return op.kind == "read" or (op.kind == "create" and not op.existed) or (op.writes and not op.duplicate)


def _response_time(op: Op) -> float:
    return float("inf") if op.completed_at is None else op.completed_at


def _latest_effect_time(op: Op) -> float:
    """Return the latest time at which ``op`` can take effect. A first attempt may arrive after its retry."""
    settled = op.outcome != "unknown" and (op.attempts == 1 or op.producer is not None)
    return op.completed_at if settled and op.completed_at is not None else float("inf")


def _may_lie_between(since: Op, op: Op, until: Op) -> bool:
    return op is not until and op.sent < _response_time(until) and _latest_effect_time(op) > since.sent


class _RunningMax:
    """An index that finds the operation with the greatest key among those completed before a given time."""

    def __init__(self, ops: Sequence[Op], key: Callable[[Op], float | tuple[int, int]]) -> None:
        completed = sorted((op for op in ops if op.completed_at is not None), key=_response_time)
        self._times = [_response_time(op) for op in completed]
        self._greatest: list[Op] = []
        for op in completed:
            last = self._greatest[-1] if self._greatest else None
            self._greatest.append(op if last is None or key(op) > key(last) else last)

    def before(self, time: float) -> Op | None:
        index = bisect_left(self._times, time)
        return self._greatest[index - 1] if index else None


def _send_time(op: Op) -> float:
    return op.sent


def _next_offset(op: Op) -> tuple[int, int]:
    return offset(op.next)


def _check_order(content: Content, ops: Sequence[Op]) -> Iterator[str]:
    """Check that appends are stored in real-time order, at their acknowledged offsets, and not after a close."""
    by_path: dict[str, list[tuple[int, int, Op]]] = {}
    closes: dict[Key, tuple[int, Op]] = {}
    for op in ops:
        if op.closes and op.outcome == "acked" and op.kind == "append" and op.next != START:
            generation, end = offset(op.next)
            closes[content.key_of(op.path, generation)] = end, op
    for op, key, end in content.appends:
        close = closes.get(key)
        if close is not None and end > close[0]:
            yield f"{describe(op)} ends at {end}, after {describe(close[1])} closed the stream at {close[0]}"
        by_path.setdefault(key[0], []).append((key[1], end, op))
        if op.outcome != "acked" or not op.next:
            continue
        generation, acked_end = offset(op.next)
        # An earlier attempt reached the previous stream at this path. The acknowledged offset is in the recreated one.
        was_recreated = op.attempts > 1 and content.key_of(op.path, generation) != key
        if acked_end != end and not was_recreated:
            yield f"{describe(op)} was acknowledged at {op.next} but ends at {end}"
    for group in by_path.values():
        latest: Op | None = None
        for _, _, op in sorted(group, key=lambda item: item[:2]):
            if latest is not None and op.outcome == "acked" and _response_time(op) < latest.sent:
                yield f"{describe(latest)} was sent after {describe(op)} was acknowledged, but is stored before it"
            if latest is None or op.sent > latest.sent:
                latest = op


def _check_no_future_reads(content: Content, ops: Sequence[Op]) -> Iterator[str]:
    """Check that no read returns data that was sent after the read completed."""
    reads_by_stream: dict[Key, list[tuple[int, float, Op]]] = {}
    for op in ops:
        if op.kind in ("read", "live") and op.outcome == "acked" and op.body and op.completed_at is not None:
            generation, end = offset(op.next)
            reads_by_stream.setdefault(content.key_of(op.path, generation), []).append((end, op.completed_at, op))
    for group in reads_by_stream.values():
        group.sort(key=lambda item: item[0])
    first: dict[Key, tuple[float, Op]] = {}
    for op, key, end in sorted(content.appends, key=lambda placed: -placed.end):
        reads = reads_by_stream.get(key, [])
        while reads and reads[-1][0] >= end:
            _, completed_at, read = reads.pop()
            if key not in first or completed_at < first[key][0]:
                first[key] = completed_at, read
        if key in first and first[key][0] < op.sent:
            yield f"{describe(first[key][1])} returned the data of {describe(op)} before it was sent"


def _check_existence(path: PathHistory) -> Iterator[str]:
    """Check that every response is consistent with the stream's creations, deletions and expiry."""
    alive = _RunningMax([op for op in path.acked if op.kind != "delete"], _send_time)
    rejected = [op for op in path.ops if op.outcome == "rejected" and op.reason == "gone" and op.kind != "live"]
    gone = _RunningMax([op for op in path.ops if op.kind == "delete" and op.outcome == "acked"] + rejected, _send_time)
    for op in rejected:
        since = alive.before(op.sent)
        if since is not None and not path.may_be_gone(since, op):
            yield f"{describe(op)} found no stream, but {describe(since)} found it and it was not deleted"
    for op in path.acked:
        if op.kind == "create" and not op.existed and op.attempts == 1:
            since = alive.before(op.sent)
            if since is not None and not path.may_be_gone(since, op):
                yield f"{describe(op)} created the stream, but {describe(since)} found it and it was not deleted"
            continue
        before = gone.before(op.sent)
        if op.kind != "create" and not path.may_be_created(before, op):
            since = describe(before) if before else "the start"
            yield f"{describe(op)} found a stream that was not created since {since}"


def _check_freshness(path: PathHistory) -> Iterator[str]:
    """Check that an up-to-date read includes everything that any client observed before the read was sent."""
    observed = [op for op in path.ops if op.outcome == "acked" and op.next and op.kind != "create"]
    observed += [op for op in path.acked if op.kind == "create" and op.next and (op.body or op.source)]
    reached = _RunningMax(observed, _next_offset)
    for op in path.acked:
        if op.kind != "read" or not op.up_to_date:
            continue
        before = reached.before(op.sent)
        if before is not None and offset(op.next) < offset(before.next) and not path.may_be_gone(before, op):
            yield f"{describe(op)} is stale: it is marked up to date but misses the earlier {describe(before)}"


def _check_no_resurrection(path: PathHistory) -> Iterator[str]:
    """Check that a deleted stream never reappears. A recreated stream must have a new generation."""
    # A delayed request can create a deleted fork again, which then has the same inherited generations.
    delayed_forks = [op for op in path.creates if op.source and _latest_effect_time(op) == float("inf")]
    inherited = max((offset(op.at)[0] for op in delayed_forks), default=0)
    spans: dict[int, tuple[Op, Op]] = {}
    for op in path.acked:
        generation = offset(op.next)[0] if op.next and op.kind != "delete" else 0
        if generation > inherited:
            first, last = spans.get(generation, (op, op))
            spans[generation] = (
                first if _response_time(first) <= _response_time(op) else op,
                last if last.sent >= op.sent else op,
            )
    for first, last in spans.values():
        for delete in path.deletes:
            if delete.outcome == "acked" and _response_time(first) < delete.sent and _response_time(delete) < last.sent:
                yield (
                    f"{describe(last)} saw the same stream as {describe(first)}, "
                    f"which was deleted by {describe(delete)}"
                )


def _check_closed(path: PathHistory) -> Iterator[str]:
    """Check that a closed stream stays closed and keeps its tail offset."""
    for close in path.closes:
        if close.outcome != "acked":
            continue
        for op in path.acked:
            if op.sent < _response_time(close) or path.may_be_gone(close, op):
                continue
            if op.kind == "read" and op.up_to_date and not op.closed:
                yield f"{describe(op)} reported an open stream after {describe(close)} was acknowledged"
            if op.kind == "read" and op.up_to_date and op.next != close.next:
                yield f"{describe(op)} reported a different tail offset than {describe(close)}"
            if op.kind == "append" and (op.body or op.next != close.next) and not op.duplicate and op.attempts == 1:
                yield f"{describe(op)} was acknowledged after {describe(close)}"
    for op in path.acked:
        if op.kind == "read" and op.closed and not any(close.sent < _response_time(op) for close in path.closes):
            yield f"{describe(op)} reported a closed stream, but no close was requested"


def _check_closed_rejections(path: PathHistory) -> Iterator[str]:
    """Check that no operation is rejected as "closed" before a close was requested."""
    for op in path.ops:
        if (
            op.outcome == "rejected"
            and op.reason == "closed"
            and not any(c.sent < _response_time(op) for c in path.closes)
        ):
            yield f"{describe(op)} was rejected as closed, but no close was requested"


def _check_expiry(path: PathHistory) -> Iterator[str]:
    """Check that a stream expires if its TTL is not renewed."""
    late_s = path.tolerance.late_s
    ttls = [op.ttl_s for op in path.creates]
    if late_s is None or not ttls or None in ttls:
        return
    max_idle_s = max(ttl_s for ttl_s in ttls if ttl_s is not None) * 1.1 + late_s
    renewal: float | None = None
    for op in path.ops:
        if op.outcome == "rejected":
            continue
        alive = op.outcome == "acked" and op.kind != "live" and not (op.kind == "create" and not op.existed)
        if alive and renewal is not None and op.sent - renewal > max_idle_s:
            yield f"{describe(op)} found a stream that should have expired: idle for {op.sent - renewal:.1f} s"
        renewal = max(renewal or 0.0, _latest_effect_time(op))


def _check_fork_sources(
    ops: Sequence[Op], paths: Mapping[str, Sequence[Op]], tolerance: ExpiryTolerance
) -> Iterator[str]:
    """Check that no fork is rejected for a missing source while the source exists."""
    for op in ops:
        if op.outcome == "rejected" and op.reason == "source" and op.source in paths:
            path = PathHistory(paths[op.source], tolerance)
            since = _RunningMax([other for other in path.acked if other.kind != "delete"], _send_time).before(op.sent)
            if since is not None and not path.may_be_gone(since, op):
                yield f"{describe(op)} found no source, but {describe(since)} found it and it was not deleted"


def _check_soft_deletes(ops: Sequence[Op], paths: Mapping[str, Sequence[Op]]) -> Iterator[str]:
    """Check that a deleted stream returns 410 while it has forks, and 404 if it never had one."""
    forks: dict[str, list[Op]] = {}
    for op in ops:
        if op.source and op.outcome != "rejected":
            forks.setdefault(op.source, []).append(op)
    for op in ops:
        if op.kind != "read" or op.reason != "gone":
            continue
        if op.status == 410 and op.path not in forks:
            yield f"{describe(op)} got 410, though the stream never had a fork"
        for fork in forks.get(op.path, ()) if op.status == 404 else ():
            deleted = any(other.kind == "delete" and other.outcome != "rejected" for other in paths[fork.path])
            if fork.outcome == "acked" and _response_time(fork) < op.sent and not deleted:
                yield f"{describe(op)} got 404 instead of 410, though its fork {fork.path} exists"
