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

from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.features.yjs.update_codec import (
    DELETED,
    FORMAT,
    GC,
    LIST_KINDS,
    SKIP,
    TEXT,
    TYPE,
    DeletedRange,
    Item,
    decode_update,
    encode_item,
    parent_id,
)
from durable_streams_proto.lib0 import encode_varint

MAX_JOINED_LENGTH = 64 * KIB
"""Length beyond which items are not joined, so that the result can be split into several updates."""
ITEM_OVERHEAD_BYTES = 16
"""Estimated encoded size of an item without its content."""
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


def merge(updates: Iterable[bytes], max_bytes: int, max_memory_bytes: int = sys.maxsize) -> list[bytes]:
    """Merge updates into one, or into several if the result exceeds about ``max_bytes``.

    The result is always a single update if the document contains formatted text.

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
    # Browser clients clean up formatting after each update that they apply. If the text between two formatting marks
    # were in a later update, they would delete the marks and send that deletion to the other clients.
    if any(item.kind == FORMAT for items in kept.values() for item in items):
        max_bytes = sys.maxsize
    parts = [dict[int, list[Item]]()]
    size = 0
    for item in _in_dependency_order(kept):
        if size > max_bytes:
            parts.append({})
            size = 0
        parts[-1].setdefault(item.client, []).append(item)
        size += ITEM_OVERHEAD_BYTES + (
            len(item.content) if isinstance(item.content, str) else sum(map(len, item.content))
        )
    return [*(_encode_update(part, {}) for part in parts[:-1]), _encode_update(parts[-1], delete_set)]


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


def _in_dependency_order(items_by_client: dict[int, list[Item]]) -> Iterator[Item]:
    """Yield all items, each after its dependencies.

    Otherwise, clients would have to buffer an item and retry it after every update.
    """
    queues = {client: deque(items) for client, items in items_by_client.items()}
    for root_client, items in items_by_client.items():
        stack = [(root_client, items[-1].clock)]
        on_stack = {root_client}
        """Pairs of a client and the clock up to which its items are needed. The top entry is processed first."""
        while stack:
            client, upto = stack[-1]
            queue = queues[client]
            if not queue or queue[0].clock > upto:
                stack.pop()
                on_stack.discard(client)
                continue
            for dependency_client, clock in filter(None, (queue[0].origin, queue[0].right_origin, parent_id(queue[0]))):
                if (
                    dependency_client not in on_stack
                    and (dependency_queue := queues.get(dependency_client))
                    and dependency_queue[0].clock <= clock
                ):
                    stack.append((dependency_client, clock))
                    on_stack.add(dependency_client)
                    break
            else:
                yield queue.popleft()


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
        if run and not (_can_join(run[-1], item) and item.end - run[0].clock < MAX_JOINED_LENGTH):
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
