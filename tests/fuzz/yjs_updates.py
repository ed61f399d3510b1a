"""Fuzz target for Yjs updates from untrusted clients."""

from collections import defaultdict
from collections.abc import Iterable

from durable_streams_cluster.features.yjs.merge import _united, merge
from durable_streams_cluster.features.yjs.update_codec import Piece, check, read

Places = dict[tuple[int, bool], list[tuple[int, int]]]


def places(updates: Iterable[bytes]) -> Places:
    """Return the clock ranges that the updates cover, per client, with insertions and deletions kept separate."""
    found: defaultdict[tuple[int, bool], list[tuple[int, int]]] = defaultdict(list)
    for update in updates:
        for each in read(update):
            found[each.client, isinstance(each, Piece)].append((each.clock, each.clock + each.size))
    return {whose: _united(ranges) for whose, ranges in found.items()}


def check_updates(data: bytes) -> None:
    """Check that merging a valid update loses nothing and yields valid updates, whatever the size limit."""
    try:
        check(data)
    except ValueError:
        return
    whole = merge([data], 1 << 20)
    for merged in (whole, merge([data], 8), merge([data, data], 1 << 20)):
        assert places(merged) == places([data])
        for each in merged:
            check(each)
        assert merge(merged, 1 << 20) == whole
