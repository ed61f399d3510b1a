"""Reconstruction of stream contents from all acknowledged writes and reads in a history.

A path holds several successive streams if it is deleted and recreated, and their offsets have different generations.
``Key`` identifies one of them. A fork's path is never reused, so it needs no generation. The data before its fork point
belongs to its source.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tests.support.history.records import Op, offset

Key = tuple[str, int]
FORK_GENERATION = -1
"""Placeholder for the generation in a fork's key."""


class Fragment(NamedTuple):
    """Bytes at a known position, and the operation that observed them."""

    start: int
    data: bytes
    op: Op


class StoredAppend(NamedTuple):
    """An append and the position at which it ends in a stream."""

    op: Op
    key: Key
    end: int


class Content:
    """The known contents of all streams, and the violations found while reconstructing them."""

    def __init__(self, ops: Sequence[Op]) -> None:
        self.violations: list[str] = []
        self.appends: list[StoredAppend] = []
        self._forks = {op.path: op for op in ops if op.kind == "create" and op.source and op.outcome != "rejected"}
        self._by_line: dict[bytes, Op] = {}
        for op in ops:
            if op.writes:
                first = _first_line(op.body.encode(), 0)
                assert first not in self._by_line, f"two bodies begin with {first!r}"
                self._by_line[first] = op
        fragments: dict[Key, list[Fragment]] = {}
        for op in ops:
            if op.outcome == "acked" and op.body and op.next:
                for key, fragment in self._fragments(op):
                    fragments.setdefault(key, []).append(fragment)
        seen: dict[int, StoredAppend] = {}
        for key, group in fragments.items():
            for start, data in self._merge(key, group):
                self._match_appends(key, start, data, seen)

    def key_of(self, path: str, generation: int) -> Key:
        """Return the key of the stream that owns this generation's positions, excluding inherited data."""
        return (path, FORK_GENERATION if path in self._forks else generation)

    def _fragments(self, op: Op) -> Iterator[tuple[Key, Fragment]]:
        generation, end = offset(op.next)
        path = op.path
        data = op.body.encode()
        while data:
            fork = self._forks.get(path)
            point = offset(fork.at)[1] if fork is not None else 0
            own = data[max(0, len(data) - (end - point)) :] if end > point else b""
            if own:
                yield self.key_of(path, generation), Fragment(end - len(own), own, op)
                data = data[: len(data) - len(own)]
                end = end - len(own)
            if not data:
                return
            if fork is None:
                self.violations.append(f"{describe(op)} has bytes before the start of {path}")
                return
            path = fork.source
            generation = offset(fork.at)[0]

    def _merge(self, key: Key, fragments: list[Fragment]) -> Iterator[tuple[int, bytes]]:
        """Yield the contiguous runs of bytes, and check that overlapping pieces agree."""
        fragments.sort(key=lambda fragment: (fragment.start, -len(fragment.data)))
        start = fragments[0].start
        run = bytearray()
        witness = fragments[0].op
        for fragment in fragments:
            if fragment.start > start + len(run):
                yield start, bytes(run)
                start = fragment.start
                run = bytearray()
            index = fragment.start - start
            if run[index : index + len(fragment.data)] != fragment.data[: len(run) - index]:
                self.violations.append(
                    f"{key[0]}: {describe(fragment.op)} and {describe(witness)} "
                    f"disagree on the bytes from {fragment.start}"
                )
            elif index + len(fragment.data) > len(run):
                run[index:] = fragment.data
                witness = fragment.op
        yield start, bytes(run)

    def _match_appends(self, key: Key, start: int, data: bytes, seen: dict[int, StoredAppend]) -> None:
        """Split a run into appends, and check that each was sent by a client, is complete, and occurs once."""
        index = 0
        while index < len(data):
            op = self._by_line.get(_first_line(data, index))
            if op is None or not data.startswith(op.body.encode(), index):
                excerpt = _first_line(data, index)[:60]
                self.violations.append(f"{key[0]}: {excerpt!r} at position {start + index} matches no append")
                return
            index += len(op.body.encode())
            stored = StoredAppend(op, key, start + index)
            before = seen.get(id(op))
            if before is not None and before.key != key and op.path == key[0] == before.key[0] and op.attempts > 1:
                continue  # A retry reached a recreated stream, which has no producer state to deduplicate it.
            if before is not None:
                self.violations.append(
                    f"{describe(op)} is stored twice: {before.key} {before.end} and {key} {stored.end}"
                )
            elif op.path != key[0]:
                self.violations.append(f"{describe(op)} is stored in the wrong stream, {key[0]}")
            elif op.outcome == "rejected":
                self.violations.append(f"{describe(op)} is stored but was rejected ({op.reason})")
            else:
                seen[id(op)] = stored
                self.appends.append(stored)


def _first_line(data: bytes, index: int) -> bytes:
    end = data.find(b"\n", index)
    return data[index : end if end >= 0 else len(data)]


def describe(op: Op) -> str:
    """Describe an operation for a violation message."""
    detail = f" {op.body.partition('|')[0]}" if op.writes else f" to {op.next}" if op.next else ""
    closes = ", closing," if op.closes else ""
    return f"{op.kind}{detail}{closes} of {op.path} by {op.client or '?'} at {op.node or '?'} ({op.sent:.3f} s)"
