"""Stream compaction, like a compacted Kafka topic: replace a prefix with a copy that omits superseded changes.

Positions are preserved. The surviving part of an append ends where the append did, so offsets remain valid, and a
reader that resumes in the middle reaches the same final state. The surviving records are written in parts to a draft,
which is stored as a separate stream without a path. The last part atomically installs the draft in place of everything
before ``CompactedPrefix.upto`` and drops the original records. No key is therefore ever rewritten in a deleted range,
which the store may reclaim (``storage.kv``).

The leader decides which changes are superseded (``features.state.superseded``). Forks read their source's records, so
neither a fork nor a stream with forks is compacted.

A tombstone (a delete event) matters only to readers that resume from before it. It is dropped once it is old and the
offset range after it has one position for each surviving record. Those records move into that range, and the stream's
head advances to the start of the range.

A read before the new head fails, because its offset is gone. A reader that resumes after the new head may receive some
changes twice, which is harmless. Without the move, the server could not distinguish a new reader halfway through the
surviving records from one that paused at the same offset a week ago and missed a tombstone.

A prefix may end at the tail, provided that its last record does too: a read ends where its last record ends.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from durable_streams_cluster.streams.commands import Compact, Stamp
from durable_streams_cluster.streams.metadata import CompactedPrefix, PrefixDraft, StreamMeta, StreamRef
from durable_streams_cluster.streams.records import Record
from durable_streams_cluster.streams.view import StreamView
from durable_streams_cluster.streams.writes import DropPrefix, DropRecords, PutGroup, PutMeta, PutRecord, Write

TOMBSTONE_RETENTION_MS = 24 * 3600 * 1000
"""Retention of tombstones in milliseconds. A reader that is absent for longer must restart from the head."""


def tombstone_horizon(prefix: CompactedPrefix | None, now_ms: int) -> int:
    """Return the byte position before which tombstones may be dropped at cluster time ``now_ms``, or 0."""
    if prefix is None:
        return 0
    return prefix.tombstones_upto if now_ms - prefix.tombstones_ms >= TOMBSTONE_RETENTION_MS else 0


def prefix_ref(ref: StreamRef, prefix: CompactedPrefix | PrefixDraft) -> StreamRef:
    """Return the reference under which a compacted prefix or draft of stream ``ref`` is stored."""
    return StreamRef(ref.slot, prefix.id)


def drop_prefix(ref: StreamRef, prefix: CompactedPrefix | PrefixDraft) -> Write:
    """Return the write that deletes a compacted prefix or draft."""
    return DropPrefix(prefix_ref(ref, prefix), prefix.size)


def drop_prefixes(ref: StreamRef, meta: StreamMeta) -> Iterable[Write]:
    """Return the writes that delete the stream's compacted prefix and draft."""
    return [drop_prefix(ref, prefix) for prefix in (meta.compacted_prefix, meta.draft) if prefix is not None]


def apply_part(view: StreamView, ref: StreamRef, meta: StreamMeta, command: Compact, stamp: Stamp) -> tuple[Write, ...]:
    """Return the writes that add a part to the draft and, if it is the last part, install the draft.

    The command is ignored if another leader has started a new draft or installed another prefix. The draft is discarded
    if it can no longer be installed, for example because the stream has been forked.
    """
    # Counter-example without this check: a leader proposes a single-part compaction and loses leadership. The next
    # leader compacts the stream and moves the surviving records past a new head. The delayed command then installs
    # records at their old positions, before the head, where no reader would ever see them.
    if command.base_prefix_id != meta.compacted_prefix_id:
        return ()
    writes: list[Write] = []
    draft = meta.draft
    if not command.draft_id:
        if draft is not None:
            writes.append(drop_prefix(ref, draft))
        draft_id, state = view.group_state().allocate_stream_id()
        draft = PrefixDraft(draft_id)
        writes.append(PutGroup(state))
    elif draft is None or draft.id != command.draft_id:
        return ()
    draft_ref = prefix_ref(ref, draft)
    writes += [
        PutRecord(draft_ref, Record(record.end, record.body), stamp.cluster_ms, record.wall_ms)
        for record in command.records
    ]
    draft = replace(draft, size=draft.size + sum(len(record.body) for record in command.records))
    if not command.upto:
        return (*writes, PutMeta(ref, replace(meta, draft=draft)))
    start = max(meta.freed, meta.own_start)
    reaches_tail = command.upto < meta.tail or (bool(command.records) and command.records[-1].end == meta.tail)
    is_in_range = max(meta.freed, command.head) < command.upto and start <= command.upto <= meta.tail
    if meta.forks or meta.parent is not None or not (is_in_range and reaches_tail):
        return (*writes, drop_prefix(ref, draft), PutMeta(ref, replace(meta, draft=None)))
    tombstones_upto = command.upto
    tombstones_ms = stamp.cluster_ms
    if (previous := meta.compacted_prefix) is not None:
        writes.append(drop_prefix(ref, previous))
        if previous.tombstones_upto and not command.head:
            tombstones_upto = previous.tombstones_upto
            tombstones_ms = previous.tombstones_ms
        elif previous.tombstones_upto == command.upto:
            tombstones_upto = 0  # Every tombstone has expired, so another compaction would drop nothing.
    if start < command.upto:
        writes.append(DropRecords(ref, start, command.upto))
    prefix = CompactedPrefix(draft.id, command.upto, draft.size, command.stored_ms, tombstones_upto, tombstones_ms)
    head = max(meta.head, command.head)
    return (*writes, PutMeta(ref, replace(meta, compacted_prefix=prefix, draft=None, head=head, freed=head)))
