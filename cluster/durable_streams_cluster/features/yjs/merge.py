"""Merging of many Yjs updates into a few equivalent, smaller ones, without I/O.

Applying the result yields the same document as applying the inputs in order. The result contains the items of the
inputs, sorted by client and clock, with these reductions:

* If a clock range occurs twice, the first occurrence wins, as it does in a client.
* Deleted items lose their content. They remain as tombstones, because other items refer to their IDs.
* Consecutive items of one client are joined if each was inserted directly after the previous one and all have the same
  right origin. An item that was inserted between two of them refers to their IDs, and clients split the joined item
  there.

Items whose dependencies are missing are kept, because the dependencies may arrive later.
"""

import sys
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator
from functools import lru_cache

from durable_streams_client._internal.lib0 import number
from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.features.yjs.update_codec import (
    ABSENT,
    DELETED,
    FORMAT,
    GONE,
    LISTS,
    TEXT,
    TYPE,
    Piece,
    Range,
    parent_of,
    read,
    write,
)

LONGEST = 64 * KIB
"""Length beyond which items are not joined, so that the result can be split into several updates."""
PLACE_BYTES = 16
"""Estimated encoded size of an item without its content."""
CUT = "\N{REPLACEMENT CHARACTER}"
"""Replacement for each half of a surrogate pair that was split."""
GROWING = (GONE, DELETED, TEXT, *LISTS)
"""Item kinds that can be joined."""


def merge(updates: Iterable[bytes], most: int) -> list[bytes]:
    """Merge updates into one, or into several if the result exceeds about ``max_bytes``.

    The result is always a single update if the document contains formatted text.

    Raises:
        ValueError: An update is malformed.
    """
    written: dict[int, list[Piece]] = {}
    deleted: dict[int, list[tuple[int, int]]] = {}
    for update in updates:
        for each in read(update):
            if isinstance(each, Range):
                deleted.setdefault(each.client, []).append((each.clock, each.clock + each.size))
            else:
                _add(written.setdefault(each.client, []), each)
    gone = {client: _united(ranges) for client, ranges in deleted.items()}
    kept = {client: list(_one_piece(_without(pieces, gone.get(client, [])))) for client, pieces in written.items()}
    # Browser clients clean up formatting after each update that they apply. If the text between two formatting marks
    # were in a later update, they would delete the marks and send that deletion to the other clients.
    if any(piece.kind == FORMAT for pieces in kept.values() for piece in pieces):
        most = sys.maxsize
    parts, size = [dict[int, list[Piece]]()], 0
    for piece in _in_order(kept):
        if size > most:
            parts.append({})
            size = 0
        parts[-1].setdefault(piece.client, []).append(piece)
        size += PLACE_BYTES + (len(piece.content) if isinstance(piece.content, str) else sum(map(len, piece.content)))
    return [*(_update(part, {}) for part in parts[:-1]), _update(parts[-1], gone)]


def _update(written: dict[int, list[Piece]], gone: dict[int, list[tuple[int, int]]]) -> bytes:
    parts = [number(len(written))]
    # Clients apply an update faster if client IDs are in descending order.
    for client in sorted(written, reverse=True):
        pieces = list(_without_gaps(written[client]))
        parts += number(len(pieces)), number(client), number(pieces[0].clock), *map(write, pieces)
    parts.append(number(len(gone)))
    for client, ranges in gone.items():
        parts += number(client), number(len(ranges))
        parts += (number(begin) + number(end - begin) for begin, end in ranges)
    return b"".join(parts)


def _without_gaps(pieces: list[Piece]) -> Iterator[Piece]:
    end = pieces[0].clock
    for piece in pieces:
        if end < piece.clock:
            yield Piece(piece.client, end, piece.clock - end, ABSENT)
        yield piece
        end = piece.end


def _in_order(written: dict[int, list[Piece]]) -> Iterator[Piece]:
    """Yield all items, each after its dependencies.

    Otherwise, clients would have to buffer an item and retry it after every update.
    """
    waiting = {client: deque(pieces) for client, pieces in written.items()}
    for first, pieces in written.items():
        stack, wanted = [(first, pieces[-1].clock)], {first}
        """Pairs of a client and the clock up to which its items are needed. The top entry is processed first."""
        while stack:
            client, upto = stack[-1]
            left = waiting[client]
            if not left or left[0].clock > upto:
                stack.pop()
                wanted.discard(client)
                continue
            for needed, clock in filter(None, (left[0].origin, left[0].right, parent_of(left[0]))):
                if needed not in wanted and (others := waiting.get(needed)) and others[0].clock <= clock:
                    stack.append((needed, clock))
                    wanted.add(needed)
                    break
            else:
                yield left.popleft()


def _add(pieces: list[Piece], new: Piece) -> None:
    """Insert the parts of ``new`` that are not yet present into the sorted items of its client."""
    if not pieces or new.clock >= pieces[-1].end:
        pieces.append(new)
        return
    at = bisect_right(pieces, new.clock, key=lambda piece: piece.clock)
    begin = max(new.clock, pieces[at - 1].end if at else 0)
    while begin < new.end:
        end = min(new.end, pieces[at].clock) if at < len(pieces) else new.end
        if begin < end:
            pieces.insert(at, _part(new, begin, end))
            at += 1
        begin = pieces[at].end if at < len(pieces) else new.end
        at += 1


def _part(piece: Piece, begin: int, end: int) -> Piece:
    """Return the part of an item from clock ``start`` up to, but excluding, clock ``end``."""
    if (begin, end) == (piece.clock, piece.end):
        return piece
    first, behind = begin - piece.clock, end - piece.clock
    content = piece.content
    content = _text(content, first, behind) if isinstance(content, str) else content[first:behind]
    part = piece._replace(clock=begin, size=end - begin, content=content)
    return part if not first or piece.kind == GONE else part._replace(origin=(piece.client, begin - 1), within=b"")


def _text(text: str, first: int, behind: int) -> str:
    if text.isascii():
        return text[first:behind]
    found = _units(text)[2 * first : 2 * behind].decode("utf-16-le", "surrogatepass")
    return "".join(CUT if "\ud800" <= each <= "\udfff" else each for each in found)


@lru_cache(maxsize=1)
def _units(text: str) -> bytes:
    """Encode text as UTF-16. The cache avoids encoding a text again for each of its many splits."""
    return text.encode("utf-16-le")


def _united(ranges: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """Return the union of the ranges as a sorted list of disjoint ranges."""
    found: list[tuple[int, int]] = []
    for begin, end in sorted(ranges):
        if found and begin <= found[-1][1]:
            found[-1] = found[-1][0], max(end, found[-1][1])
        else:
            found.append((begin, end))
    return found


def _without(pieces: list[Piece], gone: list[tuple[int, int]]) -> Iterator[Piece]:
    """Yield the items with deleted ranges replaced by tombstones. Types are kept, because their children need them."""
    at = 0
    for piece in pieces:
        while at < len(gone) and gone[at][1] <= piece.clock:
            at += 1
        begin, here = piece.clock, at
        while piece.kind not in (GONE, DELETED, TYPE) and here < len(gone) and gone[here][0] < piece.end:
            first, behind = max(gone[here][0], begin), min(gone[here][1], piece.end)
            if begin < first:
                yield _part(piece, begin, first)
            yield _part(piece, first, behind)._replace(kind=DELETED, content=())
            begin, here = behind, here + 1
        if begin < piece.end:
            yield _part(piece, begin, piece.end)


def _one_piece(pieces: Iterable[Piece]) -> Iterator[Piece]:
    """Join runs of consecutive items into single items."""
    run: list[Piece] = []
    for piece in pieces:
        if run and not (_goes_on(run[-1], piece) and piece.end - run[0].clock < LONGEST):
            yield _joined(run)
            run = []
        run.append(piece)
    if run:
        yield _joined(run)


def _goes_on(left: Piece, piece: Piece) -> bool:
    if (left.end, left.kind) != (piece.clock, piece.kind) or piece.kind not in GROWING:
        return False
    if piece.kind == GONE:
        return True
    # Values of a map key are never joined: only the last one is live, and the earlier ones are deleted.
    follows = piece.origin == (piece.client, piece.clock - 1) and piece.right == left.right
    return follows and (piece.kind not in LISTS or not (piece.keyed or left.keyed))


def _joined(run: list[Piece]) -> Piece:
    first = run[0]
    if len(run) == 1:
        return first
    text = "".join(each.content for each in run if isinstance(each.content, str))
    values = tuple(value for each in run if isinstance(each.content, tuple) for value in each.content)
    return first._replace(size=run[-1].end - first.clock, content=text or values)
