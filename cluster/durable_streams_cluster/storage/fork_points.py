"""A cache of the highest keys in each stream's index of fork points.

Deleting a fork needs the highest remaining fork point of its source. A backward scan steps over the tombstones of all
forks that were deleted before, so a scan for each deletion would take quadratic time in total.

Invariant: an entry holds exactly the committed keys from its ``floor`` upward. A cached lookup therefore returns the
same keys as a scan, and no part of the index is scanned twice while its entry is cached.
"""

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from durable_streams_cluster.storage import keys
from durable_streams_cluster.storage.kv import ColumnFamily, KvView

MAX_CACHED_SOURCES = 10_000
"""Maximum number of entries. Each takes about 400 bytes without its keys."""
MAX_CACHED_KEYS = 50_000
"""Maximum number of keys in all entries. Each takes about 80 bytes."""


@dataclass(slots=True)
class _Entry:
    floor: bytes
    sorted_keys: list[bytes] = field(default_factory=list)


class ForkPointCache:
    """An LRU cache of the committed fork points. ``update`` must see the writes of every committed batch."""

    def __init__(self, kv: KvView) -> None:
        self._kv = kv
        self._entries: OrderedDict[bytes, _Entry] = OrderedDict()
        """The entries by the start of their index's key range."""
        self._key_count = 0

    def find_highest(self, start: bytes, end: bytes, accept: Callable[[bytes], bool]) -> bytes | None:
        """Return the highest committed key that ``accept`` accepts in a ``keys.fork_point_range``, or None."""
        entry = self._entries.setdefault(start, _Entry(floor=end))
        self._entries.move_to_end(start)
        highest = next(filter(accept, reversed(entry.sorted_keys)), None)
        if highest is None:
            highest = self._extend(entry, start, accept)
        self._evict()
        return highest

    def _extend(self, entry: _Entry, start: bytes, accept: Callable[[bytes], bool]) -> bytes | None:
        """Lower an entry's floor to the next accepted key, and return that key."""
        for key, _ in self._kv.scan(ColumnFamily.DATA, start, entry.floor, reverse=True):
            entry.floor = key
            entry.sorted_keys.insert(0, key)
            self._key_count += 1
            if accept(key):
                return key
        entry.floor = start
        return None

    def update(self, values: Mapping[bytes, bytes | None]) -> None:
        """Apply the writes of a committed batch. None marks a deletion. Keys of other kinds are ignored."""
        for key, value in values.items():
            entry = self._entries.get(keys.fork_point_range_start(key))
            if entry is None or key < entry.floor:
                continue
            index = bisect_left(entry.sorted_keys, key)
            is_cached = key in entry.sorted_keys[index : index + 1]
            if value is None and is_cached:
                del entry.sorted_keys[index]
                self._key_count -= 1
            elif value is not None and not is_cached:
                entry.sorted_keys.insert(index, key)
                self._key_count += 1
        self._evict()

    def _evict(self) -> None:
        while len(self._entries) > MAX_CACHED_SOURCES or self._key_count > MAX_CACHED_KEYS:
            _, entry = self._entries.popitem(last=False)
            self._key_count -= len(entry.sorted_keys)
