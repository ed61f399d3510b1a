"""Application of consecutive appends to one stream (PROTOCOL 5.2, 5.3).

A busy stream can receive a hundred appends in one log entry. Their shared state is read once and written once. Each
append is validated against the effects of the previous ones, and only the final state is stored. With many streams,
however, most runs consist of one append, so the fixed cost of a run matters as much as the cost per append.
"""

from collections.abc import Sequence
from itertools import accumulate

from msgspec.structs import replace

from durable_streams_cluster.streams import (
    intents,
    jobs,
    leases,
    ownership,
    producers,
    retention,
    usage,
    wake_events,
    write_mode,
)
from durable_streams_cluster.streams.commands import Append, Producer, Stamp
from durable_streams_cluster.streams.generations import needs_new_generation, start_generation
from durable_streams_cluster.streams.group_state import WRITABLE
from durable_streams_cluster.streams.metadata import (
    ClosingBatch,
    StreamMeta,
    StreamRef,
    content_types_match,
    format_stream_id,
)
from durable_streams_cluster.streams.outcomes import (
    Appended,
    LeaseExpired,
    LeaseNotHeld,
    NotFound,
    OffsetMismatch,
    Outcome,
    QuotaExceeded,
    RetryableRejection,
    SeqRegression,
    SoftDeleted,
    StreamClosed,
    StreamFull,
    TypeMismatch,
    WouldStoreData,
)
from durable_streams_cluster.streams.producers import LeaseEnd, ProducerState
from durable_streams_cluster.streams.records import Record
from durable_streams_cluster.streams.view import StreamView
from durable_streams_cluster.streams.writes import PutGroup, PutMeta, PutProducer, PutRecord, Write

_EXPIRED = LeaseEnd.EXPIRED  # Looking up an enum member is slow, and every append needs this one.


def apply_appends(
    view: StreamView, commands: Sequence[Append], stamp: Stamp
) -> tuple[list[Outcome | RetryableRejection], list[Write], bool]:
    """Apply one or more appends to the same path, in order.

    This is equivalent to calling ``state_machine.apply`` on each, except that the bodies are stored as one record.

    Returns:
        One outcome per command, the writes to store, and whether an append has closed the stream or changed its job
        marker. There are no writes if no append was accepted.
    """
    path = commands[0].path
    group = view.group_state()
    ref = view.find(path)
    if group.shard_count > 1 and (unowned := ownership.check_slot(group, ref.slot if ref else view.slot_of(path))):
        return [unowned] * len(commands), [], False
    if group.write_mode is not WRITABLE and (read_only := write_mode.check_writable(group, commands[0])):
        return [read_only] * len(commands), [], False
    meta = view.meta(ref) if ref is not None else None
    if ref is None or meta is None:
        return [intents.check_path(view, path) or NotFound()] * len(commands), [], False
    if meta.deleted:
        return [intents.check_path(view, meta.path) or SoftDeleted() for _ in commands], [], False
    outcomes: list[Outcome | RetryableRejection] = []
    writes: list[Write] = []
    # The view shows none of the accepted appends. Their effects are in these variables and in ``meta``.
    bodies: list[bytes] = []
    states: dict[str, ProducerState] = {}
    added_bytes = 0
    has_accepted = False
    changes_listing = False
    # Append times never decrease. This is the hot path, so it avoids the cost of calling max().
    wall_ms = stamp.wall_ms if stamp.wall_ms > meta.appended_wall_ms else meta.appended_wall_ms  # noqa: FURB136
    for command in commands:
        body = command.body
        producer = command.producer
        state = None
        if producer is not None and meta.producer_bytes:  # The lookup of a missing key can wait for the disk.
            state = states.get(producer.id) or view.producer(ref, producer.id)
        if (outcome := _check_append(view, ref, meta, command, state, added_bytes)) is not None:
            outcomes.append(outcome)
            continue
        has_accepted = True
        if body:
            if not bodies and needs_new_generation(group, meta):
                meta, group = start_generation(group, meta)
                writes.append(PutGroup(group))
            bodies.append(body)
            exempt_bytes = command.exempt_bytes
            if command.is_wake_event:
                meta = wake_events.extend_run(meta, len(body))
                exempt_bytes = len(body)
            if exempt_bytes:
                meta = usage.record_exemption(meta, len(body), exempt_bytes)
            added_bytes += len(body) - exempt_bytes
            meta = replace(meta, touched_at=stamp.cluster_ms, tail=meta.tail + len(body), appended_wall_ms=wall_ms)
        else:
            meta = replace(meta, touched_at=stamp.cluster_ms)
        if command.stream_seq is not None:
            meta = replace(meta, stream_seq=command.stream_seq)
        if meta.leases or command.close or command.release_lease:
            meta, other_bytes, is_listed = _apply_side_effects(view, ref, meta, command, stamp, writes)
            added_bytes += other_bytes
            changes_listing |= is_listed
        if producer is None:
            outcomes.append(Appended(meta.tail_offset, command.close))
            continue
        states[producer.id] = producers.advance_state(state, producer, meta.tail)
        if command.release_lease:
            states[producer.id] = replace(states[producer.id], lease_end=LeaseEnd.RELEASED)
        if state is None:
            state_bytes = producers.state_size(producer.id)
            added_bytes += state_bytes
            meta = replace(meta, producer_bytes=meta.producer_bytes + state_bytes)
        outcomes.append(Appended(meta.tail_offset, command.close, producer.epoch, producer.seq))
    if bodies:
        boundaries = tuple(accumulate(map(len, bodies[:-1]))) if len(bodies) > 1 else ()
        writes.append(PutRecord(ref, Record(meta.tail, b"".join(bodies), boundaries), stamp.cluster_ms, wall_ms))
    for producer_id, state in states.items():
        writes.append(PutProducer(ref, producer_id, state))
    if has_accepted:
        writes.append(PutMeta(ref, meta, added_bytes))
    return outcomes, writes, changes_listing


def _apply_side_effects(
    view: StreamView, ref: StreamRef, meta: StreamMeta, command: Append, stamp: Stamp, writes: list[Write]
) -> tuple[StreamMeta, int, bool]:
    """Update the leases, the job marker and the closed flag after an accepted append, and extend ``writes``.

    Returns:
        The new metadata, the change of usage in bytes, and whether prefix watches must report the stream.
    """
    producer = command.producer
    added_bytes = 0
    if meta.leases:
        meta, lease_writes, freed_bytes = leases.update_on_append(ref, meta, command, stamp)
        writes += lease_writes
        added_bytes -= freed_bytes
    marker = jobs.parse_marker(meta, producer.id, command.body) if producer is not None else None
    if marker is not None:
        old_bytes = meta.user_metadata_bytes
        meta, write = jobs.store_marker(view, ref, meta, marker, meta.tail - len(command.body), writes)
        writes.append(write)
        added_bytes += meta.user_metadata_bytes - old_bytes
    if command.close:
        closing_batch = ClosingBatch(producer.id, producer.epoch, producer.seq) if producer is not None else None
        meta = replace(meta, closed=True, closing_batch=closing_batch)
    return meta, added_bytes, command.close or marker is not None


def _check_append(
    view: StreamView, ref: StreamRef, meta: StreamMeta, command: Append, state: ProducerState | None, added_bytes: int
) -> Outcome | RetryableRejection | None:
    """Return the outcome of an append that must not be stored, or None if the append is accepted.

    The checks run in this order: expected ID, closed, content type, producer, expected tail, Stream-Seq (PROTOCOL 5.2),
    limits. The ID comes first because another stream must not report a duplicate or a repeated close as a success. The
    producer check precedes the expected tail and Stream-Seq because a retried batch repeats both, and must be reported
    as a duplicate rather than a conflict. It precedes the limits because a duplicate needs no space.

    ``state`` is that of the command's producer. ``added_bytes`` is the usage that ``view`` does not show yet.
    """
    size = len(command.body)
    producer = command.producer
    if command.expected_stream_id is not None and command.expected_stream_id != format_stream_id(ref, meta):
        return NotFound()
    if meta.closed:
        return _append_to_closed(meta, command, state)
    content_type = command.content_type
    if size and content_type != meta.content_type and not content_types_match(content_type, meta.content_type):
        return TypeMismatch(expected=meta.content_type)
    if producer is not None:
        verdict = producers.check_batch(state, producer)
        if state is None:
            if command.release_lease and not size and not command.close:
                return LeaseNotHeld()  # Accepting it would store a producer state without a quota check.
        elif state.lease_end is _EXPIRED and producer.epoch == state.epoch and producer.seq > state.seq:
            return LeaseExpired(meta.tail_offset, closed=False)
        if not isinstance(verdict, producers.Accepted):
            if isinstance(verdict, producers.Duplicate):
                return _duplicate_outcome(meta, state, verdict, producer)
            return verdict
    if command.max_stream_id is not None and ref.id > command.max_stream_id:
        return NotFound()
    if command.if_match is not None and command.if_match != meta.tail_offset:
        return OffsetMismatch(next_offset=meta.tail_offset)
    if command.stream_seq is not None and meta.stream_seq is not None and command.stream_seq <= meta.stream_seq:
        return SeqRegression(last=meta.stream_seq)
    if not size:
        return None
    if meta.tail + size > retention.max_tail(meta) and not jobs.is_exempt_from_limits(meta, command):
        return StreamFull(max_bytes=retention.size_limit(meta))
    if command.reject_unless_noop:
        return WouldStoreData()
    if command.is_wake_event:
        return StreamFull(max_bytes=wake_events.MAX_STREAM_BYTES) if wake_events.is_full(meta, size) else None
    limit = usage.append_limit(command.quota, ref, meta) if command.quota is not None else None
    if limit is None or meta.owner is None:
        return None
    size -= command.exempt_bytes
    if producer is not None and state is None:
        size += producers.state_size(producer.id)
    if command.close or command.release_lease:
        # The last append may use the space that was reserved for the final message. The time does not affect that.
        _, _, freed_bytes = leases.update_on_append(ref, meta, command, Stamp(0, 0))
        size -= freed_bytes
    used = view.usage(meta.owner).stored_bytes + added_bytes + usage.remote_bytes(command.quota, ref)
    if size > 0 and used + size > limit and not jobs.is_exempt_from_limits(meta, command):
        return QuotaExceeded("bytes", used, limit)
    return None


def _append_to_closed(meta: StreamMeta, command: Append, state: ProducerState | None) -> Outcome:
    if command.producer is None:
        # A repeated close succeeds, unless it expects the stream to end elsewhere.
        if command.close and not command.body and command.if_match in (None, meta.tail_offset):
            return Appended(meta.tail_offset, closed=True)
    elif meta.closing_batch == ClosingBatch(command.producer.id, command.producer.epoch, command.producer.seq):
        return Appended(meta.tail_offset, True, command.producer.epoch, command.producer.seq, duplicate=True)
    elif meta.lease_expired and isinstance(
        verdict := producers.check_batch(state, command.producer), producers.Duplicate
    ):
        # The writer did not close the stream, so it may still be retrying any of its batches.
        return _duplicate_outcome(meta, state, verdict, command.producer)
    return (
        LeaseExpired(meta.tail_offset, closed=True)
        if meta.lease_expired
        else StreamClosed(next_offset=meta.tail_offset)
    )


def _duplicate_outcome(
    meta: StreamMeta, state: ProducerState | None, duplicate: producers.Duplicate, producer: Producer
) -> Appended:
    assert state is not None
    offset = meta.offset_at(duplicate.end) if duplicate.end is not None else meta.tail_offset
    return Appended(offset, meta.closed, producer.epoch, state.seq, duplicate=True)
