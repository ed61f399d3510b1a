"""The invariants of the cold tier, checked against the newest state that any member of a Raft group has applied."""

from collections.abc import Iterator

from durable_streams_cluster.cold_tier.tier import DELETION_DELAY_FRACTION
from durable_streams_cluster.storage import keys
from durable_streams_cluster.storage.bucket import decrypt_block
from durable_streams_cluster.storage.codecs import decode_applied, decode_cold_extent
from durable_streams_cluster.storage.kv import ColumnFamily, Put, WriteBatch
from durable_streams_cluster.storage.memory import MemoryKv
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams.metadata import StreamMeta, StreamRef
from durable_streams_cluster.streams.objects import ColdExtent, ObjectRow
from tests.simulation.cold_tier.bucket import SimObjectStore
from tests.simulation.shard_state import ShardState

_EXTENT_KEY = keys.cold_extent(0, 0, 0, 0)
_EXTENT_TAG = slice(len(_EXTENT_KEY) - 9, len(_EXTENT_KEY) - 8)
_ROW_TAG = keys.object_row(0, 0)[:1]
_BUCKET_STATE_TAG = keys.bucket_state(0)[:1]


class _UncorruptedKv(MemoryKv):
    """A view of a node's store that ignores injected corruption."""

    def __init__(self, kv: MemoryKv) -> None:
        self.__dict__ = kv.__dict__


class ColdObserver:
    """The checker of one Raft group's use of the bucket.

    Attributes:
        expected_prefixes: The prefixes that a workload has claimed for the group.
    """

    def __init__(self, store: SimObjectStore, *, is_copy: bool) -> None:
        """Create the observer. Of a copy, it checks only the deletions, because the original may delete its objects."""
        self._store = store
        self._is_copy = is_copy
        self._world = store.world
        self._kv = MemoryKv()
        self._applied = 0
        self._prefix = ""
        self._last_object = 0
        self._block_keys: set[bytes] = set()
        """The encryption keys of all blocks to which an extent has ever referred."""
        self._retired_ms: dict[str, int] = {}
        """The cluster time at which each object was retired, by path."""
        self._purges: dict[int, dict[StreamRef, StreamMeta]] = {}
        """The streams before each purge, by the purge's number."""
        self.expected_prefixes: set[str] = set()

    def load_state(self) -> ShardState:
        """Return the newest state. It remains valid until the next ``await``."""
        return ShardState(self._kv)

    def on_written(self, kv: MemoryKv, batch: WriteBatch) -> None:
        """Check a batch that a member has just written to ``kv``, if no member has applied its entries before."""
        puts = [op for op in batch.ops if isinstance(op, Put) and op.family is ColumnFamily.DATA]
        applied = max((decode_applied(op.value).index for op in puts if op.key == keys.APPLIED_STATE), default=0)
        if applied <= self._applied:
            return
        self._kv = _UncorruptedKv(kv)
        self._applied = applied
        view = StreamReader(self._kv)
        for op in puts:
            if _is_extent_key(op.key) and (value := self._kv.get(ColumnFamily.DATA, op.key)) and not self._is_copy:
                self._world.violations += self._check_stored_extent(view, decode_cold_extent(value))
        if any(op.key[:1] in (_ROW_TAG, _BUCKET_STATE_TAG) for op in puts):
            self._last_object = view.bucket_state().last_object
            self.check_state()

    def prepare_purge(self) -> int:
        """Record which bytes are deleted now, and return the number of the purge that must erase them."""
        state = self.load_state()
        number = state.view.group_state().last_purge + 1
        self._purges.setdefault(number, state.streams)
        return number

    def check_deletion(self, path: str, cluster_ms: int) -> None:
        """Check that the group may delete an object at the given cluster time."""
        delay_ms = 1000 * DELETION_DELAY_FRACTION * self._store.erase_within_s
        if self._store.owners.get(path.partition("/")[0]) is not self:
            self._world.violations.append(f"{path} was deleted by a group that does not own its prefix")
        elif path not in self._retired_ms:
            self._world.violations.append(f"{path} was deleted, but it is not retired")
        elif (age_ms := cluster_ms - self._retired_ms[path]) < delay_ms:
            self._world.violations.append(f"{path} was deleted only {age_ms} ms after it was retired")

    def check_state(self) -> None:
        """Check the prefix, the rows, the counters and all extents."""
        state = self.load_state()
        rows = {row.number: row for row in state.view.object_rows(0)}
        self._track_prefix(state.view.bucket_state().claim.prefix)
        self._world.violations += self._check_rows(state, rows)
        if not self._is_copy:
            self._world.violations += self._check_streams(state, rows)

    def _track_prefix(self, prefix: str) -> None:
        previous = self._prefix
        self._prefix = prefix
        self._store.owners.setdefault(prefix, self)
        if previous in ("", prefix) or self._is_copy:
            return
        self._world.coverage["bucket prefix changed"] += 1
        if prefix not in self.expected_prefixes and self._store.foreign_paths.isdisjoint(
            self._store.list_paths(previous)
        ):
            self._world.violations.append(f"the group has abandoned the prefix {previous}, although no copy uses it")

    def _check_rows(self, state: ShardState, rows: dict[int, ObjectRow]) -> Iterator[str]:
        counters = state.view.bucket_state()
        live = [row for row in rows.values() if row.is_live]
        expected = len(live), sum(row.size for row in live), sum(row.prefix != self._prefix for row in live)
        if (counters.live_objects, counters.live_bytes, counters.inherited_objects) != expected:
            yield f"the rows give the counters {expected}, but the state is {counters}"
        if max(rows, default=0) > counters.last_object:
            yield f"the newest object is {counters.last_object}, but the row {max(rows)} exists"
        for row in rows.values():
            if row.retired_ms is not None:
                self._retired_ms.setdefault(row.path, row.retired_ms)
            elif row.path in self._retired_ms:
                yield f"the object {row.path} is no longer retired"

    def _check_streams(self, state: ShardState, rows: dict[int, ObjectRow]) -> Iterator[str]:
        rewritten_purge = state.view.bucket_state().rewritten_purge
        purged = self._purges.get(max((number for number in self._purges if number <= rewritten_purge), default=0), {})
        self._world.coverage["cut blocks purged"] += bool(purged)
        for ref, meta in state.streams.items():
            position = 0
            for extent in state.view.extents(ref, 0):
                yield from self._check_extent(extent, rows.get(extent.object_number))
                is_adjacent = position <= extent.start and not _count_stored(meta, position, extent.start)
                if not is_adjacent or _count_stored(meta, extent.start, extent.end) != extent.end - extent.start:
                    yield f"{meta.path} has the extent {extent.start}-{extent.end} after {position}: {meta}"
                position = extent.end
                block = extent.block
                if extent.is_cut and ref in purged:
                    end = min(block.end, purged[ref].tail)
                    if _count_stored(purged[ref], block.start, end) < end - block.start:
                        yield f"a block of {meta.path} holds bytes that were deleted before a completed purge"
            if position < meta.cold_upto and _count_stored(meta, position, meta.cold_upto):
                yield f"{meta.path} has no extent from {position} to {meta.cold_upto}"

    def _check_stored_extent(self, view: StreamReader, extent: ColdExtent) -> Iterator[str]:
        if extent.key not in self._block_keys and extent.object_number < self._last_object:
            yield f"the object {extent.object_number} gained a reference, but the newest is {self._last_object}"
        self._block_keys.add(extent.key)
        yield from self._check_extent(extent, view.object_row(extent.object_number))

    def _check_extent(self, extent: ColdExtent, row: ObjectRow | None) -> Iterator[str]:
        if row is None or not row.is_live:
            yield f"an extent refers to the object {extent.object_number}, whose row is {row}"
        elif decrypt_block(extent, self._store.objects.get(row.path, b"")) is None:
            yield f"an extent refers to the object {row.path}, which is missing or damaged"


def _count_stored(meta: StreamMeta, start: int, end: int) -> int:
    """Return how many bytes between two positions the stream stores itself."""
    return meta.stored_bytes_upto(end) - meta.stored_bytes_upto(start)


def _is_extent_key(key: bytes) -> bool:
    return len(key) == len(_EXTENT_KEY) and key[:1] == _EXTENT_KEY[:1] and key[_EXTENT_TAG] == _EXTENT_KEY[_EXTENT_TAG]
