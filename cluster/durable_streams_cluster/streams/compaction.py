"""Compaction: the beginning of a stream of changes is written down anew without what later changes made void.

Positions stay: what is kept of an append ends where the append did, so offsets mean what they meant, and a reader in
the middle goes on and comes to the same rows. What is kept is written beside the stream, part by part, as the records
of a stream that has no path, and takes the place of all before ``Base.upto`` at once, with the last part. The stream's
own records there are dropped with it. So no key is ever written again where the store may free deleted ranges
(``storage.kv``).

Which changes are void the leader decides (``features.state.superseded``). Forks read their source's
records, so neither a fork nor a stream that has forks is compacted.

A deletion is of use only to those who read on from before it. Once it is old, and there is room behind it for all that
is left (as offsets go), that is moved there, the deletion is left out, and the stream begins there. Whoever stands
before is told so. Who stands behind may be given some changes again, which does no harm. Were nothing moved, nobody
could tell a new reader who has come half the way through what is left from one who has stood there for a week.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from durable_streams_cluster.streams.commands import Compact, Stamp
from durable_streams_cluster.streams.metadata import Base, Draft, StreamMeta, StreamRef
from durable_streams_cluster.streams.view import (
    DropRecords,
    DropUnnamed,
    PutGroup,
    PutMeta,
    PutRecord,
    Record,
    StreamView,
    Write,
)

KEEPS_DELETIONS_MS = 24 * 3600 * 1000
"""For so long a deletion is kept, for those who read on from before it. Whoever stays away for longer begins anew."""


def old_deletions(base: Base | None, now_ms: int) -> int:
    """Up to where (bytes) deletions are old now (cluster time); 0: none is."""
    if base is None:
        return 0
    return base.settled if now_ms - base.settled_ms >= KEEPS_DELETIONS_MS else 0


def ref_of(ref: StreamRef, part: Base | Draft) -> StreamRef:
    """As which stream what is kept of ``ref`` is stored."""
    return StreamRef(ref.slot, part.number)


def drop(ref: StreamRef, part: Base | Draft) -> Write:
    """Forget it."""
    return DropUnnamed(ref_of(ref, part), part.size)


def drop_all(ref: StreamRef, meta: StreamMeta) -> Iterable[Write]:
    """Forget all that was ever kept of the stream's beginning."""
    return [drop(ref, part) for part in (meta.base, meta.draft) if part is not None]


def write_down(view: StreamView, ref: StreamRef, meta: StreamMeta, command: Compact, stamp: Stamp) -> tuple[Write, ...]:
    """Store the next part; with the last one, put all of them in the place of the stream's beginning.

    Nothing happens if another leader began anew meanwhile, or if the stream is not what it was: then all of it goes.
    """
    # Counter-example: a leader proposes its only part and loses the lead. The next one compacts the stream and moves
    # what is left behind a new head. Then the late part comes, with rows where they were: nobody would read them again.
    if command.base != meta.base_number:
        return ()
    writes: list[Write] = []
    draft = meta.draft
    if not command.draft:
        if draft is not None:
            writes.append(drop(ref, draft))
        state = view.group_state()
        draft = Draft(state.next_stream_id)
        writes.append(PutGroup(replace(state, next_stream_id=state.next_stream_id + 1)))
    elif draft is None or draft.number != command.draft:
        return ()
    stored = ref_of(ref, draft)
    writes += [PutRecord(stored, Record(each.end, each.body), stamp.cluster_ms) for each in command.kept]
    draft = replace(draft, size=draft.size + sum(len(each.body) for each in command.kept))
    if not command.upto:
        return (*writes, PutMeta(ref, replace(meta, draft=draft)))
    begins = max(meta.freed, meta.own_start)
    if meta.forks or meta.parent is not None or not begins < command.upto < meta.tail:
        return (*writes, drop(ref, draft), PutMeta(ref, replace(meta, draft=None)))
    if meta.base is not None:
        writes.append(drop(ref, meta.base))
    writes.append(DropRecords(ref, begins, command.upto))
    settled, settled_ms = command.upto, stamp.cluster_ms
    if meta.base is not None and not command.head:
        settled, settled_ms = meta.base.settled, meta.base.settled_ms
    base = Base(draft.number, command.upto, draft.size, command.stored_ms, settled, settled_ms)
    head = max(meta.head, command.head)
    return (*writes, PutMeta(ref, replace(meta, base=base, draft=None, head=head, freed=head)))
