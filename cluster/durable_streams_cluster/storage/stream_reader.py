"""Reads of committed streams from a ``Kv``, with a bounded cache of decoded values that commits keep current."""

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import NamedTuple, TypeVar

from durable_streams_cluster.common.limits import MAX_ENTRY_BYTES
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.codecs import AppliedState, Installs
from durable_streams_cluster.storage.kv import Family, KvView
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.producers import ProducerState
from durable_streams_cluster.streams.usage import NOTHING, Account
from durable_streams_cluster.streams.view import GroupState, Record

CACHED = 20_000
"""Maximum entries per cache, each about 1 KiB.

The caches use ``OrderedDict``. To find its oldest key, a plain dict must skip every entry deleted since its last resize
(12 µs on average with 20,000 entries).
"""
SWEPT = 10_000
"""Maximum entries of stale install epochs to skip per call, because the scan blocks the event loop."""

_DATA = Family.DATA

K = TypeVar("K")
V = TypeVar("V")


class Due(NamedTuple):
    """An entry of an expiry index."""

    due_ms: int
    path: str
    ref: StreamRef


class _ProducerCache:
    """A cache of up to ``CACHED`` producer states, grouped by stream so that evicting a stream needs no full scan."""

    def __init__(self) -> None:
        self._streams: OrderedDict[StreamRef, OrderedDict[str, ProducerState]] = OrderedDict()
        self._count = 0

    def get(self, ref: StreamRef, producer_id: str) -> ProducerState | None:
        states = self._streams.get(ref)
        return states.get(producer_id) if states is not None else None

    def put(self, ref: StreamRef, producer_id: str, state: ProducerState) -> None:
        """Cache ``state``. If the cache is full, evict the oldest state of the least recently updated stream."""
        states = self._streams.pop(ref, None) or OrderedDict()
        if states.pop(producer_id, None) is not None:
            self._count -= 1
        states[producer_id] = state
        self._streams[ref] = states
        self._count += 1
        if self._count > CACHED:
            oldest, states = next(iter(self._streams.items()))
            states.popitem(last=False)
            self._count -= 1
            if not states:
                del self._streams[oldest]

    def forget(self, ref: StreamRef) -> None:
        self._count -= len(self._streams.pop(ref, ()))


class StreamReader:
    """A ``StreamView`` of the committed state."""

    def __init__(self, kv: KvView) -> None:
        self._kv = kv
        value = kv.get(_DATA, keys.INSTALLS)
        self.epoch = (codecs.decode_installs(value) if value is not None else Installs()).current
        """The current install epoch (see ``keys``)."""
        self._slots: OrderedDict[str, int] = OrderedDict()
        self._paths: OrderedDict[str, StreamRef] = OrderedDict()
        self._metas: OrderedDict[StreamRef, StreamMeta] = OrderedDict()
        self._producers = _ProducerCache()
        self._accounts: OrderedDict[str, Account] = OrderedDict()
        value = kv.get(_DATA, keys.APPLIED_STATE)
        self.applied = codecs.decode_applied(value) if value is not None else AppliedState()

    def slot_of(self, path: str) -> int:
        """Return the hash slot of ``path``."""
        slot = self._slots.get(path)
        if slot is None:
            slot = _bounded(self._slots, path, keys.slot_of(path))
        return slot

    def group_state(self) -> GroupState:
        """Return the group's counters."""
        return self.applied.group

    def find(self, path: str) -> StreamRef | None:
        """Return the stream at ``path``, even if it is soft-deleted, or None."""
        ref = self._paths.get(path)
        if ref is None:
            slot = self.slot_of(path)
            value = self._kv.get(_DATA, keys.path(slot, self.epoch, path))
            if value is None:
                return None
            ref = _bounded(self._paths, path, StreamRef(slot, keys.stream_id(value)))
        return ref

    def meta(self, ref: StreamRef) -> StreamMeta | None:
        """Return the metadata of a stream, or None if the stream does not exist."""
        meta = self._metas.get(ref)
        if meta is None:
            value = self._kv.get(_DATA, keys.meta(ref.slot, self.epoch, ref.id))
            if value is None:
                return None
            meta = _bounded(self._metas, ref, codecs.decode_meta(value))
        return meta

    def producer(self, ref: StreamRef, producer_id: str) -> ProducerState | None:
        """Return the state of a producer in a stream, or None if the producer is unknown."""
        state = self._producers.get(ref, producer_id)
        if state is None:
            value = self._kv.get(_DATA, keys.producer(ref.slot, self.epoch, ref.id, producer_id))
            if value is None:
                return None
            state = codecs.decode_producer(value)
            self._producers.put(ref, producer_id, state)
        return state

    def account(self, owner: str) -> Account:
        """Return the storage usage of an owner."""
        account = self._accounts.get(owner)
        if account is None:
            value = self._kv.get(_DATA, keys.account(self.epoch, owner))
            account = _bounded(self._accounts, owner, codecs.decode_account(value) if value is not None else NOTHING)
        return account

    def accounts(self, after: str, limit: int) -> list[tuple[str, Account]]:
        """Return up to ``limit`` owners with their storage usage, sorted by name and starting after ``after``."""
        start, end = keys.account(self.epoch, after) + (b"\0" if after else b""), keys.account(self.epoch + 1, "")
        found = self._kv.scan(_DATA, start, end)
        return [(keys.account_owner(key), codecs.decode_account(value)) for key, value in islice(found, limit)]

    def records_after(self, ref: StreamRef, position: int, *, whole: bool = False) -> Iterator[Record]:
        """Iterate over the stream's own records after ``position``. Unless ``whole`` is set, the first starts there."""
        # Start the scan here, so that it reads the state at the time of this call. A compacted record can be longer
        # than its end position, which makes its start negative, so 0 is not a safe lower bound.
        return self._from(-keys.MAX_U64 if whole else position, self._scan_from(ref, position))

    def _scan_from(self, ref: StreamRef, position: int) -> Iterator[tuple[bytes, bytes]]:
        start = keys.record(ref.slot, self.epoch, ref.id, position + 1)
        return self._kv.scan(_DATA, start, keys.records_end(ref.slot, self.epoch, ref.id))

    @staticmethod
    def _from(position: int, found: Iterator[tuple[bytes, bytes]]) -> Iterator[Record]:
        for key, value in found:
            record = codecs.decode_record(keys.record_end(key), value)
            yield record if record.begins >= position else record.between(position, record.end)

    def _around(self, ref: StreamRef, position: int) -> tuple[int, tuple[int, ...], int, int] | None:
        """Return ``(start, append boundaries, end, cluster ms)`` of the first record that ends after ``position``.

        The boundaries are offsets from the start. Return None if there is no such record.
        """
        for key, value in self._scan_from(ref, position):
            end = keys.record_end(key)
            return *codecs.record_ends(end, value), end, codecs.record_time(value)
        return None

    def _within(self, ref: StreamRef, position: int, next_end: int) -> tuple[int, ...]:
        """Return the positions of the inner append boundaries of the record after ``position``.

        The record ends at ``next_end``. A record that exceeds the size limit of a multi-command log entry must be a
        single append, so it has no inner boundaries and is not read.
        """
        if next_end - position > MAX_ENTRY_BYTES:
            return ()
        found = self._around(ref, position)
        return tuple(found[0] + cut for cut in found[1]) if found is not None else ()

    def _first_end(self, ref: StreamRef, position: int) -> int | None:
        """Return the first record end at or after ``position``, or None."""
        start = keys.record(ref.slot, self.epoch, ref.id, position)
        key = self._kv.first_key(_DATA, start, keys.records_end(ref.slot, self.epoch, ref.id))
        return keys.record_end(key) if key is not None else None

    def record_ends_at(self, ref: StreamRef, position: int) -> bool:
        """Return whether one of the stream's own appends ends exactly at ``position``."""
        end = self._first_end(ref, position)
        return end is not None and (end == position or position in self._within(ref, position, end))

    def last_end(self, ref: StreamRef, position: int) -> int | None:
        """Return the last end position of one of the stream's own appends at or before ``position``, or None."""
        beyond = self._first_end(ref, position + 1)
        ends = self._within(ref, position, beyond) if beyond is not None else ()
        place = bisect_right(ends, position)
        if place:
            return ends[place - 1]
        start, end = keys.records(ref.slot, self.epoch, ref.id, after=0, upto=position)
        last = next(self._kv.scan(_DATA, start, end, reverse=True), None)
        return keys.record_end(last[0]) if last is not None else None

    def end_and_time(self, ref: StreamRef, position: int) -> tuple[int, int] | None:
        """Return the end position and cluster time (ms) of the first own append that ends after ``position``."""
        found = self._around(ref, position)
        if found is None:
            return None
        begins, cuts, end, stored_ms = found
        beyond = bisect_right(cuts, position - begins)
        return begins + cuts[beyond] if beyond < len(cuts) else end, stored_ms

    def paths(self, prefix: str, after: str, limit: int) -> list[str]:
        """Return up to ``limit`` paths that start with ``prefix``, sorted and starting after ``after``."""
        start, end = keys.listing_range(prefix, after)
        found = (keys.listing_parts(key) for key, _ in self._kv.scan(_DATA, start, end))
        return list(islice((path for path, epoch in found if epoch == self.epoch), limit))

    def switch(self, epoch: int) -> None:
        """Switch to the state of install epoch ``epoch`` and clear the caches."""
        self.epoch = epoch
        self._paths.clear()
        self._metas.clear()
        self._producers = _ProducerCache()
        self._accounts.clear()

    def remember(
        self,
        paths: Mapping[str, StreamRef | None],
        metas: Mapping[StreamRef, StreamMeta | None],
        producers: Mapping[StreamRef, Mapping[str, ProducerState]],
        accounts: Mapping[str, Account],
    ) -> None:
        """Update the caches with the writes of a committed batch. None marks a deletion."""
        for path, ref in paths.items():
            self._paths.pop(path, None)
            if ref is not None:
                _bounded(self._paths, path, ref)
        for ref, meta in metas.items():
            self._metas.pop(ref, None)
            if meta is not None:
                _bounded(self._metas, ref, meta)
            else:
                self._producers.forget(ref)
        for ref, states in producers.items():
            for producer_id, state in states.items():
                self._producers.put(ref, producer_id, state)
        for owner, account in accounts.items():
            self._accounts.pop(owner, None)
            _bounded(self._accounts, owner, account)

    def has_windows(self) -> bool:
        """Return whether any stream may have a TTL, which requires cluster time to advance."""
        start, end = keys.due_range(False, keys.MAX_U64)
        others = 0
        for key, _ in islice(self._kv.scan(_DATA, start, end), SWEPT):
            if keys.epoch_of(key) == self.epoch:
                return True
            others += 1
        return others == SWEPT  # If the scan limit was reached, assume that there is one.

    def due(self, *, wall: bool, until_ms: int, limit: int, after: Due | None = None) -> list[Due]:
        """Return up to ``limit`` due entries of an expiry index, oldest first and starting after ``after``.

        After a snapshot is installed, the result may be incomplete or empty until the replaced state is
        garbage-collected.
        """
        start, end = keys.due_range(wall, until_ms)
        if after is not None:
            start = keys.due(wall, after.due_ms, after.ref.slot, self.epoch, after.ref.id) + b"\0"
        found: list[Due] = []
        for key, value in islice(self._kv.scan(_DATA, start, end), SWEPT + limit):
            if keys.epoch_of(key) != self.epoch:
                continue
            due_ms, slot, number = keys.due_parts(key)
            found.append(Due(due_ms, keys.path_text(value), StreamRef(slot, number)))
            if len(found) >= limit:
                break
        return found


def _bounded(cache: "OrderedDict[K, V]", key: K, value: V) -> V:
    """Insert ``value`` into ``cache`` and return it. Evict the oldest entry if the cache is full."""
    if len(cache) >= CACHED:
        cache.popitem(last=False)
    cache[key] = value
    return value
