"""Merging of consecutive Yjs updates into one equivalent, smaller update, without I/O.

Applying the result yields the same document as applying the inputs in order. The result contains the items of the
inputs, sorted by client and clock, with these reductions:

* If a clock range occurs twice, the first occurrence wins, as it does in a client.
* Deleted items lose their content. They remain as tombstones, because other items refer to their IDs.
* Consecutive items of one client are joined if each was inserted directly after the previous one and all have the same
  right origin. An item that was inserted between two of them refers to their IDs, and clients split the joined item
  there.

Items whose dependencies are missing are kept, because the dependencies may arrive later.

An update is never split, and a deletion never changes an earlier result. Editors react to each update that they apply,
and repair what they consider invalid. For example, Tiptap deletes a table cell whose content is still missing, and
sends that deletion to everyone. After each merged update, a reader must therefore have the state that it would have
after one of the original updates.
"""

import contextlib
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import accumulate

from durable_streams_cluster.features.yjs.update_codec import (
    DELETED,
    GC,
    LIST_KINDS,
    SKIP,
    TEXT,
    TYPE,
    DeletedRange,
    Item,
    decode_update,
    encode_item,
)
from durable_streams_proto.lib0 import MAX_VARINT_BYTES, encode_varint

ENTRY_MEMORY_BYTES = 400
ELEMENT_MEMORY_BYTES = 50
CLIENT_MEMORY_BYTES = 1100
"""Memory that a merge needs for each item or deleted range, list element and client. Each can be a few bytes long."""
REPLACEMENT_CHAR = "\N{REPLACEMENT CHARACTER}"
"""Replacement for each half of a surrogate pair that was split."""
JOINABLE_KINDS = (GC, DELETED, TEXT, *LIST_KINDS)
"""Item kinds that can be joined."""


class MergeTooLargeError(Exception):
    """Updates that would take too much memory to merge at once."""


def merge_into_segments(updates: Sequence[bytes], max_bytes: int, max_memory_bytes: int = sys.maxsize) -> list[bytes]:
    """Divide updates into consecutive segments, and return one merged update for each segment.

    There is only one segment unless its update would exceed ``max_bytes``, including a length prefix, or the merge
    would take more than ``max_memory_bytes``. An update that exceeds a limit by itself is returned unchanged.

    Raises:
        ValueError: An update is malformed.
    """
    with contextlib.suppress(MergeTooLargeError):
        merged = merge(updates, max_memory_bytes)
        if MAX_VARINT_BYTES + len(merged) <= max_bytes:
            return [merged]
        del merged  # Free it before the halves are merged.
    if len(updates) == 1:
        return list(updates)
    middle = _find_middle(updates)
    first_half = merge_into_segments(updates[:middle], max_bytes, max_memory_bytes)
    second_half = merge_into_segments(updates[middle:], max_bytes, max_memory_bytes)
    return first_half + second_half


def _find_middle(updates: Sequence[bytes]) -> int:
    """Return the index that divides two or more updates into nonempty halves of a similar size in bytes."""
    ends = list(accumulate(map(len, updates)))
    return max(1, bisect_left(ends, ends[-1] // 2))


def merge(updates: Iterable[bytes], max_memory_bytes: int = sys.maxsize) -> bytes:
    """Merge updates into one.

    Raises:
        MergeTooLargeError: The decoded updates would take more than ``max_memory_bytes``.
        ValueError: An update is malformed.
    """
    memory_bytes = 0
    items_by_client: dict[int, list[Item]] = {}
    deleted: dict[int, list[tuple[int, int]]] = {}
    for update in updates:
        for entry in decode_update(update):
            if isinstance(entry, DeletedRange):
                deleted.setdefault(entry.client, []).append((entry.clock, entry.clock + entry.length))
            else:
                _insert_item(items_by_client.setdefault(entry.client, []), entry)
                if not isinstance(entry.content, str):
                    memory_bytes += ELEMENT_MEMORY_BYTES * len(entry.content)
            memory_bytes += ENTRY_MEMORY_BYTES
            if memory_bytes + CLIENT_MEMORY_BYTES * (len(items_by_client) + len(deleted)) > max_memory_bytes:
                raise MergeTooLargeError
    delete_set = {client: _merge_ranges(ranges) for client, ranges in deleted.items()}
    kept = {
        client: list(_join_runs(_apply_deletions(items, delete_set.get(client, []))))
        for client, items in items_by_client.items()
    }
    return _encode_update(kept, delete_set)


def _encode_update(items_by_client: dict[int, list[Item]], delete_set: dict[int, list[tuple[int, int]]]) -> bytes:
    parts = [encode_varint(len(items_by_client))]
    # Clients apply an update faster if client IDs are in descending order.
    for client in sorted(items_by_client, reverse=True):
        items = list(_fill_gaps(items_by_client[client]))
        parts += (
            encode_varint(len(items)),
            encode_varint(client),
            encode_varint(items[0].clock),
            *map(encode_item, items),
        )
    parts.append(encode_varint(len(delete_set)))
    for client, ranges in delete_set.items():
        parts += encode_varint(client), encode_varint(len(ranges))
        parts += (encode_varint(start) + encode_varint(end - start) for start, end in ranges)
    return b"".join(parts)


def _fill_gaps(items: list[Item]) -> Iterator[Item]:
    end = items[0].clock
    for item in items:
        if end < item.clock:
            yield Item(item.client, end, item.clock - end, SKIP)
        yield item
        end = item.end


def _insert_item(items: list[Item], new: Item) -> None:
    """Insert the parts of ``new`` that are not yet present into the sorted items of its client."""
    if not items or new.clock >= items[-1].end:
        items.append(new)
        return
    index = bisect_right(items, new.clock, key=lambda item: item.clock)
    start = max(new.clock, items[index - 1].end if index else 0)
    while start < new.end:
        end = min(new.end, items[index].clock) if index < len(items) else new.end
        if start < end:
            items.insert(index, _slice_item(new, start, end))
            index += 1
        start = items[index].end if index < len(items) else new.end
        index += 1


def _slice_item(item: Item, start: int, end: int) -> Item:
    """Return the part of an item from clock ``start`` up to, but excluding, clock ``end``."""
    if (start, end) == (item.clock, item.end):
        return item
    start_index = start - item.clock
    end_index = end - item.clock
    content = item.content
    content = (
        _slice_text(content, start_index, end_index) if isinstance(content, str) else content[start_index:end_index]
    )
    part = item._replace(clock=start, length=end - start, content=content)
    return (
        part if not start_index or item.kind == GC else part._replace(origin=(item.client, start - 1), parent_info=b"")
    )


def _slice_text(text: str, start: int, end: int) -> str:
    if text.isascii():
        return text[start:end]
    sliced = _encode_utf16(text)[2 * start : 2 * end].decode("utf-16-le", "surrogatepass")
    return "".join(REPLACEMENT_CHAR if "\ud800" <= char <= "\udfff" else char for char in sliced)


@lru_cache(maxsize=1)
def _encode_utf16(text: str) -> bytes:
    """Encode text as UTF-16. The cache avoids encoding a text again for each of its many splits."""
    return text.encode("utf-16-le")


def _merge_ranges(ranges: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """Return the union of the ranges as a sorted list of disjoint ranges."""
    merged: list[tuple[int, int]] = []
    for start, end in sorted(ranges):
        if merged and start <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(end, merged[-1][1])
        else:
            merged.append((start, end))
    return merged


def _apply_deletions(items: list[Item], deleted_ranges: list[tuple[int, int]]) -> Iterator[Item]:
    """Yield the items with deleted ranges replaced by tombstones. Types are kept, because their children need them."""
    index = 0
    for item in items:
        while index < len(deleted_ranges) and deleted_ranges[index][1] <= item.clock:
            index += 1
        start = item.clock
        cursor = index
        while (
            item.kind not in (GC, DELETED, TYPE)
            and cursor < len(deleted_ranges)
            and deleted_ranges[cursor][0] < item.end
        ):
            overlap_start = max(deleted_ranges[cursor][0], start)
            overlap_end = min(deleted_ranges[cursor][1], item.end)
            if start < overlap_start:
                yield _slice_item(item, start, overlap_start)
            yield _slice_item(item, overlap_start, overlap_end)._replace(kind=DELETED, content=())
            start = overlap_end
            cursor = cursor + 1
        if start < item.end:
            yield _slice_item(item, start, item.end)


def _join_runs(items: Iterable[Item]) -> Iterator[Item]:
    """Join runs of consecutive items into single items."""
    run: list[Item] = []
    for item in items:
        if run and not _can_join(run[-1], item):
            yield _join(run)
            run = []
        run.append(item)
    if run:
        yield _join(run)


def _can_join(previous: Item, item: Item) -> bool:
    if (previous.end, previous.kind) != (item.clock, item.kind) or item.kind not in JOINABLE_KINDS:
        return False
    if item.kind == GC:
        return True
    # Values of a map key are never joined: only the last one is live, and the earlier ones are deleted.
    is_adjacent = item.origin == (item.client, item.clock - 1) and item.right_origin == previous.right_origin
    return is_adjacent and (item.kind not in LIST_KINDS or not (item.has_key or previous.has_key))


def _join(run: list[Item]) -> Item:
    first = run[0]
    if len(run) == 1:
        return first
    text = "".join(item.content for item in run if isinstance(item.content, str))
    values = tuple(value for item in run if isinstance(item.content, tuple) for value in item.content)
    return first._replace(length=run[-1].end - first.clock, content=text or values)
