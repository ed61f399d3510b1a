"""Fuzz target for Yjs updates from untrusted clients."""

from collections import defaultdict
from collections.abc import Iterable

from durable_streams_cluster.features.yjs.merge import _merge_ranges, merge
from durable_streams_cluster.features.yjs.update_codec import Item, decode_update, validate_updates

ClockRanges = dict[tuple[int, bool], list[tuple[int, int]]]


def clock_ranges(updates: Iterable[bytes]) -> ClockRanges:
    """Return the clock ranges that the updates cover, per client, with insertions and deletions kept separate."""
    ranges_by_key: defaultdict[tuple[int, bool], list[tuple[int, int]]] = defaultdict(list)
    for update in updates:
        for element in decode_update(update):
            ranges_by_key[element.client, isinstance(element, Item)].append(
                (element.clock, element.clock + element.length)
            )
    return {key: _merge_ranges(ranges) for key, ranges in ranges_by_key.items()}


def check_updates(data: bytes) -> None:
    """Check that merging a valid update loses nothing and yields a valid update."""
    try:
        validate_updates([data])
    except ValueError:
        return
    merged = merge([data])
    assert clock_ranges([merged]) == clock_ranges([data])
    validate_updates([merged])
    assert merge([data, data]) == merge([merged]) == merged
