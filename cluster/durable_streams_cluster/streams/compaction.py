"""Log compaction: replace the prefix of a change stream with a copy that omits superseded changes.

Positions are preserved. The surviving part of an append ends where the append did, so offsets remain valid, and a
reader that resumes in the middle reaches the same final state. The surviving records are written in parts to a draft,
which is stored as a separate stream without a path. The last part atomically installs the draft in place of everything
before ``Base.upto`` and drops the original records. No key is therefore ever rewritten in a deleted range, which the
store may reclaim (``storage.kv``).

The leader decides which changes are superseded (``features.state.superseded``). Forks read their source's records, so
neither a fork nor a stream with forks is compacted.

A tombstone (a delete event) matters only to readers that resume from before it. It is dropped once it is old and all
surviving records fit into the offset range after it. Those records move into that range, and the stream's head advances
to its start. A read before the new head fails, because its offset is gone. A reader after it may receive some changes
twice, which is harmless. Without the move, the server could not distinguish a new reader halfway through the surviving
records from one that has been paused at the same offset for a week.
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

TOMBSTONE_RETENTION_MS = 24 * 3600 * 1000
"""Retention of tombstones in milliseconds. A reader that is absent for longer must restart from the head."""


def old_deletions(base: Base | None, now_ms: int) -> int:
    """Return the byte position before which tombstones may be dropped at cluster time ``now_ms``, or 0."""
    if base is None:
        return 0
    return base.settled if now_ms - base.settled_ms >= TOMBSTONE_RETENTION_MS else 0


def ref_of(ref: StreamRef, part: Base | Draft) -> StreamRef:
    """Return the reference under which a compacted prefix or draft of stream ``ref`` is stored."""
    return StreamRef(ref.slot, part.number)


def drop(ref: StreamRef, part: Base | Draft) -> Write:
    """Return the write that deletes a compacted prefix or draft."""
    return DropUnnamed(ref_of(ref, part), part.size)


def drop_all(ref: StreamRef, meta: StreamMeta) -> Iterable[Write]:
    """Return the writes that delete the stream's compacted prefix and draft."""
    return [drop(ref, part) for part in (meta.base, meta.draft) if part is not None]


def write_down(view: StreamView, ref: StreamRef, meta: StreamMeta, command: Compact, stamp: Stamp) -> tuple[Write, ...]:
    """Return the writes that add a part to the draft and, if it is the last part, install the draft.

    The command is ignored if another leader has started a new draft or installed another prefix. The draft is discarded
    if it can no longer be installed, for example because the stream has been forked.
    """
    # Counter-example without this check: a leader proposes a single-part compaction and loses leadership. The next
    # leader compacts the stream and moves the surviving records past a new head. The delayed command then installs
    # records at their old positions, before the head, where no reader would ever see them.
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
