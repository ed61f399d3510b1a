"""Reconstruction of stream contents from all acknowledged writes and reads in a history.

A path holds several successive streams if it is deleted and recreated, and their offsets have different generations.
``Key`` identifies one of them. A fork's path is never reused, so it needs no generation. The data before its fork point
belongs to its source.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tests.support.history.records import Op, offset

Key = tuple[str, int]
OWN = -1
"""Placeholder for the generation in a fork's key."""


class Piece(NamedTuple):
    """Bytes at a known position, and the operation that observed them."""

    start: int
    data: bytes
    op: Op


class Placed(NamedTuple):
    """An append and the position at which it ends in a stream."""

    op: Op
    key: Key
    end: int


class Content:
    """The known contents of all streams, and the violations found while reconstructing them."""

    def __init__(self, ops: Sequence[Op]) -> None:
        self.wrong: list[str] = []
        self.placed: list[Placed] = []
        self._forks = {op.path: op for op in ops if op.kind == "create" and op.source and op.outcome != "refused"}
        self._by_line: dict[bytes, Op] = {}
        for op in ops:
            if op.writes:
                first = _first_line(op.body.encode(), 0)
                assert first not in self._by_line, f"two bodies begin with {first!r}"
                self._by_line[first] = op
        pieces: dict[Key, list[Piece]] = {}
        for op in ops:
            if op.outcome == "acked" and op.body and op.next:
                for key, piece in self._pieces(op):
                    pieces.setdefault(key, []).append(piece)
        seen: dict[int, Placed] = {}
        for key, those in pieces.items():
            for start, data in self._joined(key, those):
                self._walk(key, start, data, seen)

    def key_of(self, path: str, generation: int) -> Key:
        """Return the key of the stream that owns this generation's positions, excluding inherited data."""
        return (path, OWN if path in self._forks else generation)

    def _pieces(self, op: Op) -> Iterator[tuple[Key, Piece]]:
        generation, end = offset(op.next)
        path, data = op.path, op.body.encode()
        while data:
            fork = self._forks.get(path)
            point = offset(fork.at)[1] if fork is not None else 0
            own = data[max(0, len(data) - (end - point)) :] if end > point else b""
            if own:
                yield self.key_of(path, generation), Piece(end - len(own), own, op)
                data, end = data[: len(data) - len(own)], end - len(own)
            if not data:
                return
            if fork is None:
                self.wrong.append(f"{name(op)} has bytes before the start of {path}")
                return
            path, generation = fork.source, offset(fork.at)[0]

    def _joined(self, key: Key, pieces: list[Piece]) -> Iterator[tuple[int, bytes]]:
        """Yield the contiguous runs of bytes, and check that overlapping pieces agree."""
        pieces.sort(key=lambda piece: (piece.start, -len(piece.data)))
        start, run, says = pieces[0].start, bytearray(), pieces[0].op
        for piece in pieces:
            if piece.start > start + len(run):
                yield start, bytes(run)
                start, run = piece.start, bytearray()
            at = piece.start - start
            if run[at : at + len(piece.data)] != piece.data[: len(run) - at]:
                self.wrong.append(
                    f"{key[0]}: {name(piece.op)} and {name(says)} disagree on the bytes from {piece.start}"
                )
            elif at + len(piece.data) > len(run):
                run[at:], says = piece.data, piece.op
        yield start, bytes(run)

    def _walk(self, key: Key, start: int, data: bytes, seen: dict[int, Placed]) -> None:
        """Split a run into appends, and check that each was sent by a client, is complete, and occurs once."""
        at = 0
        while at < len(data):
            op = self._by_line.get(_first_line(data, at))
            if op is None or not data.startswith(op.body.encode(), at):
                what = _first_line(data, at)[:60]
                self.wrong.append(f"{key[0]}: {what!r} at position {start + at} matches no append")
                return
            at += len(op.body.encode())
            placed = Placed(op, key, start + at)
            before = seen.get(id(op))
            if before is not None and before.key != key and op.path == key[0] == before.key[0] and op.attempts > 1:
                continue  # A retry reached a recreated stream, which has no producer state to deduplicate it.
            if before is not None:
                self.wrong.append(f"{name(op)} is stored twice: {before.key} {before.end} and {key} {placed.end}")
            elif op.path != key[0]:
                self.wrong.append(f"{name(op)} is stored in the wrong stream, {key[0]}")
            elif op.outcome == "refused":
                self.wrong.append(f"{name(op)} is stored but was rejected ({op.why})")
            else:
                seen[id(op)] = placed
                self.placed.append(placed)


def _first_line(data: bytes, at: int) -> bytes:
    end = data.find(b"\n", at)
    return data[at : end if end >= 0 else len(data)]


def name(op: Op) -> str:
    """Describe an operation for a violation message."""
    what = f" {op.body.partition('|')[0]}" if op.writes else f" to {op.next}" if op.next else ""
    closes = ", closing," if op.closes else ""
    return f"{op.kind}{what}{closes} of {op.path} by {op.client or '?'} at {op.node or '?'} ({op.sent:.3f} s)"
