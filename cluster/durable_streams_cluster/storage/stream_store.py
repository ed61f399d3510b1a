"""The write side of stream storage: stages the state machine's writes in a batch.

``StreamStore`` is the view that the state machine decides on, and includes every write staged since the last
``commit``. Readers use ``StreamStore.committed``, which shows only batches that were written. Both share one bounded
cache of decoded values, which only ``commit`` changes.

A few keys are deleted one by one. Many are deleted as a range, whose disk space the store reclaims later.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice

from msgspec.structs import replace

from durable_streams_cluster.common.limits import KIB
from durable_streams_cluster.raft import Membership
from durable_streams_cluster.storage import codecs, keys
from durable_streams_cluster.storage.codecs import AppliedState, Session
from durable_streams_cluster.storage.kv import Family, KvView, WriteBatch
from durable_streams_cluster.storage.stream_reader import StreamReader
from durable_streams_cluster.streams import usage
from durable_streams_cluster.streams.metadata import Gap, StreamMeta, StreamRef
from durable_streams_cluster.streams.producers import ProducerState
from durable_streams_cluster.streams.usage import Account
from durable_streams_cluster.streams.view import (
    DropRecords,
    DropStream,
    DropUnnamed,
    GroupState,
    MoveExpiry,
    PutGroup,
    PutMeta,
    PutPath,
    PutProducer,
    PutRecord,
    Record,
    Write,
)

FEW_KEYS = 64
"""A stream with at most this many keys is deleted key by key."""
FEW_BYTES = 256 * KIB
"""A stream with more data of its own is not even read to count its keys: reading holds up the loop."""
WORTH_A_MARK = 16 * KIB
"""A stream deleted key by key is put on record to be reclaimed from here on; with less, its keys weigh enough."""

ROW_BYTES = 17
"""What a record takes in a table file beside its body (measured). Of an answer that came word by word it is most."""
_FRAME_BYTES = 9
"""Of that, in its value."""

_DATA = Family.DATA
_NO_SESSIONS: Mapping[int, Session | None] = {}


class StreamStore:
    """A ``StreamView`` that overlays the writes staged since the last ``commit`` on ``committed``."""

    def __init__(self, kv: KvView) -> None:
        self.committed = StreamReader(kv)
        self._kv = kv
        self._epoch = self.committed.epoch
        self._applied = self.committed.applied
        self._paths: dict[str, StreamRef | None] = {}
        self._metas: dict[StreamRef, StreamMeta | None] = {}
        self._producers: dict[StreamRef, dict[str, ProducerState]] = {}
        self._records: dict[StreamRef, list[Record]] = {}
        self._accounts: dict[str, Account] = {}

    # ------------------------------------------------------------------------------------------------- StreamView

    def slot_of(self, path: str) -> int:
        """See ``StreamView``."""
        return self.committed.slot_of(path)

    def group_state(self) -> GroupState:
        """See ``StreamView``."""
        return self._applied.group

    def find(self, path: str) -> StreamRef | None:
        """See ``StreamView``."""
        return self._paths[path] if path in self._paths else self.committed.find(path)

    def meta(self, ref: StreamRef) -> StreamMeta | None:
        """See ``StreamView``."""
        return self._metas[ref] if ref in self._metas else self.committed.meta(ref)

    def producer(self, ref: StreamRef, producer_id: str) -> ProducerState | None:
        """See ``StreamView``."""
        staged = self._producers.get(ref)
        return (staged and staged.get(producer_id)) or self.committed.producer(ref, producer_id)

    def records_after(self, ref: StreamRef, position: int, *, whole: bool = False) -> Iterator[Record]:
        """See ``StreamView``."""
        staged = [record for record in self._records.get(ref, ()) if record.end > position]
        if not whole:
            staged = [record.between(position, record.end) for record in staged]
        return chain(self.committed.records_after(ref, position, whole=whole), staged)

    def record_ends_at(self, ref: StreamRef, position: int) -> bool:
        """See ``StreamView``."""
        staged = any(record.ends_at(position) for record in self._records.get(ref, ()))
        return staged or self.committed.record_ends_at(ref, position)

    # --------------------------------------------------------------------------------------------------- the turn

    @property
    def applied(self) -> AppliedState:
        """How far the turn side has come."""
        return self._applied

    def stage(self, batch: WriteBatch, writes: Iterable[Write]) -> None:
        """Put one command's writes into the turn.

        Metas, producers and counters wait for ``finish``: a stream that takes a hundred appends is written once.
        """
        staged: list[Record] = []
        last: StreamRef | None = None
        for write in writes:
            # What an append writes: told apart by type, which is much faster than by pattern.
            if type(write) is PutRecord:
                ref, record = write.ref, write.record
                if ref is not last:
                    staged, last = self._records.setdefault(ref, []), ref
                staged.append(record)
                key = keys.record(ref.slot, self._epoch, ref.id, record.end)
                batch.put(_DATA, key, codecs.encode_record(write.at, record))
            elif type(write) is PutMeta:
                self._metas[write.ref] = write.meta
            else:
                self._stage(batch, write)

    def _stage(self, batch: WriteBatch, write: Write) -> None:
        match write:
            case DropRecords(ref, after, upto):
                self._drop_records(batch, ref, after, upto)
            case DropUnnamed(ref, size):
                start, end = keys.stream_range(ref.slot, self._epoch, ref.id)
                _delete(self._kv, batch, start, end, size, staged=ref in self._records)
                self._records.pop(ref, None)
            case PutProducer(ref, producer_id, state):
                self._producers.setdefault(ref, {})[producer_id] = state
            case PutPath(path, ref):
                self._paths[path] = ref
                batch.put(_DATA, keys.path(ref.slot, self._epoch, path), keys.stream_id_value(ref.id))
                batch.put(_DATA, keys.listing(path, self._epoch), keys.listing_value(ref.slot, ref.id))
            case PutGroup(state):
                self._applied = replace(self._applied, group=state)
            case MoveExpiry(ref, path, wall, old_due, new_due):
                if old_due is not None:
                    batch.delete(_DATA, keys.due(wall, old_due, ref.slot, self._epoch, ref.id))
                if new_due is not None:
                    batch.put(_DATA, keys.due(wall, new_due, ref.slot, self._epoch, ref.id), path.encode())
            case DropStream(ref, meta):
                self._drop(batch, ref, meta)
            case PutRecord() | PutMeta():
                raise AssertionError("staged already")

    def sessions(self) -> dict[int, Session]:
        """By origin, as stored."""
        start, end = keys.sessions()
        return {
            keys.session_origin(key): codecs.decode_session(value) for key, value in self._kv.scan(_DATA, start, end)
        }

    def membership(self) -> Membership | None:
        """Who belongs to the group, as of the last entry that is applied; None if it was never changed."""
        value = self._kv.get(_DATA, keys.MEMBERSHIP)
        return codecs.decode_membership(value) if value is not None else None

    def know_members(self, batch: WriteBatch, membership: Membership) -> None:
        """Who belongs to the group from here on."""
        batch.put(_DATA, keys.MEMBERSHIP, codecs.encode_membership(membership))

    def finish(
        self,
        batch: WriteBatch,
        index: int,
        term: int,
        cluster_ms: int,
        sessions: Mapping[int, Session | None] = _NO_SESSIONS,
        level: int = 0,
    ) -> None:
        """End the turn's batch with what was deferred and how far it comes: atomic with the writes themselves."""
        for origin, session in sessions.items():
            if session is None:
                batch.delete(_DATA, keys.session(origin))
            else:
                batch.put(_DATA, keys.session(origin), codecs.encode_session(session))
        for ref, meta in self._metas.items():
            if meta is not None:
                batch.put(_DATA, keys.meta(ref.slot, self._epoch, ref.id), codecs.encode_meta(meta))
        self._settle(batch)
        for ref, states in self._producers.items():
            for producer_id, state in states.items():
                key = keys.producer(ref.slot, self._epoch, ref.id, producer_id)
                batch.put(_DATA, key, codecs.encode_producer(state))
        self._applied = AppliedState(index, term, cluster_ms, self._applied.group, level)
        batch.put(_DATA, keys.APPLIED_STATE, codecs.encode_applied(self._applied))

    def _settle(self, batch: WriteBatch) -> None:
        """Bring the accounts of owners to where their streams are."""
        committed = self.committed
        # Only of what is gone the owner has to be looked up: of most streams there is none.
        streams = (
            (committed.meta(ref), meta) for ref, meta in self._metas.items() if meta is None or meta.owner is not None
        )
        changes = usage.changes(streams)
        # In one turn this may be called twice: what was made then may be gone now, and changes nothing.
        for owner in dict.fromkeys([*self._accounts, *changes]):
            account = self._accounts[owner] = committed.account(owner) + changes.get(owner, usage.NOTHING)
            key = keys.account(self._epoch, owner)
            if account.streams:
                batch.put(_DATA, key, codecs.encode_account(account))
            else:
                batch.delete(_DATA, key)

    def commit(self) -> None:
        """The batch was written: show it to readers."""
        committed = self.committed
        if committed.epoch != self._epoch:
            committed.switch(self._epoch)
        committed.applied = self._applied
        if self._metas or self._paths or self._producers or self._records:
            committed.remember(self._paths, self._metas, self._producers, self._accounts)
            for staged in (self._paths, self._metas, self._producers, self._records, self._accounts):
                staged.clear()

    def switch(self, applied: AppliedState, epoch: int) -> None:
        """Go on from a snapshot that was stored under ``epoch``: the turn side now, readers with ``commit``."""
        assert not any((self._paths, self._metas, self._producers, self._records)), "nothing else is in this turn"
        self._epoch, self._applied = epoch, applied

    def _drop(self, batch: WriteBatch, ref: StreamRef, meta: StreamMeta) -> None:
        drop_stream(self._kv, batch, self._epoch, ref, meta, staged=ref in self._records)
        self._paths[meta.path] = None
        self._metas[ref] = None
        self._records.pop(ref, None)
        self._producers.pop(ref, None)

    def _drop_records(self, batch: WriteBatch, ref: StreamRef, after: int, upto: int) -> None:
        start, end = keys.records(ref.slot, self._epoch, ref.id, after=after, upto=upto)
        _delete(self._kv, batch, start, end, upto - after, staged=ref in self._records)
        staged = self._records.get(ref)
        if staged is not None:
            self._records[ref] = [record for record in staged if not after < record.end <= upto]


def drop_stream(
    kv: KvView, batch: WriteBatch, epoch: int, ref: StreamRef, meta: StreamMeta, *, staged: bool = False
) -> None:
    """Delete every key of a stream but its expiry entries; ``staged``: ``batch`` holds records that no scan sees."""
    batch.delete(_DATA, keys.path(ref.slot, epoch, meta.path))
    batch.delete(_DATA, keys.listing(meta.path, epoch))
    start, end = keys.stream_range(ref.slot, epoch, ref.id)
    at = max(meta.own_start, meta.freed)
    # No two deleted ranges overlap: the store may be freeing the one before (``kv.DeleteRange``).
    for gap in (Gap(-1, meta.gone), *meta.gaps) if meta.gone else meta.gaps:
        records, kept = keys.records(ref.slot, epoch, ref.id, after=gap.after, upto=gap.upto)
        _delete(kv, batch, start, records, max(0, gap.after - at), staged=staged)
        start, at = kept, max(at, gap.upto)
    _delete(kv, batch, start, end, meta.tail - at, staged=staged)


def _delete(kv: KvView, batch: WriteBatch, start: bytes, end: bytes, size: int, *, staged: bool) -> None:
    """Delete a range of a stream's keys, whose values are about ``size`` bytes."""
    if staged or size > FEW_BYTES:
        batch.delete_range(_DATA, start, end, frees=size)
        return
    few = list(islice(kv.scan(_DATA, start, end), FEW_KEYS + 1))
    if len(few) > FEW_KEYS:
        batch.delete_range(_DATA, start, end, frees=size + _rows(kv, start, end, size) * ROW_BYTES)
    else:
        # A range tombstone costs every later reader of its neighbourhood; a few keys are deleted one by one.
        for key, _ in few:
            batch.delete(_DATA, key)
        if size >= WORTH_A_MARK:
            batch.deleted(_DATA, start, end, size)


def _rows(kv: KvView, start: bytes, end: bytes, size: int) -> int:
    """About how many records have bodies of ``size`` bytes in all, if they are like the first; 0 if there are none."""
    # Not from ``start`` on: there may be a thousand producers before the records.
    some = islice(kv.scan(_DATA, max(start, keys.records_start(start)), end), FEW_KEYS)
    bodies = [len(value) - _FRAME_BYTES for _, value in some]
    return size * len(bodies) // max(1, sum(bodies))
