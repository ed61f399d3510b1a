"""Writer leases, which end a stream or a producer's run when its writer dies.

A *stream lease* is given at creation. Every append renews it, and its expiry closes the stream. A *producer lease*
belongs to one producer ID and epoch. That producer's appends renew it, and its expiry fences that epoch and leaves the
stream open. In both cases, expiry first appends the lease's final message.

The leader decides when a lease is due (``service.leases``). A lease is part of its stream's metadata, which every
append writes anyway. The final message has its own key, so that appends do not rewrite it.

See docs/design/time.md#writer-leases.
"""

from msgspec.structs import replace

from durable_streams_cluster.common.limits import MAX_PRODUCER_LEASES
from durable_streams_cluster.streams import jobs, producers, retention, usage
from durable_streams_cluster.streams.commands import Append, LeaseHolder, LeaseTerms, RenewLease, Stamp
from durable_streams_cluster.streams.generations import needs_new_generation, start_generation
from durable_streams_cluster.streams.metadata import Lease, StreamMeta, StreamRef, content_types_match
from durable_streams_cluster.streams.outcomes import (
    LeaseExpired,
    LeaseNotHeld,
    LeaseRenewed,
    Outcome,
    ProducerFenced,
    QuotaExceeded,
    StreamClosed,
    StreamFull,
    TooManyLeases,
    TypeMismatch,
)
from durable_streams_cluster.streams.producers import LeaseEnd, ProducerState
from durable_streams_cluster.streams.records import Record
from durable_streams_cluster.streams.view import StreamView
from durable_streams_cluster.streams.writes import DropLease, PutGroup, PutLease, PutMeta, PutProducer, PutRecord, Write


def find_lease(meta: StreamMeta, holder: LeaseHolder | None) -> Lease | None:
    """Return the lease of ``holder``, or the stream lease if ``holder`` is None."""
    return next((lease for lease in meta.leases if lease.holder == holder), None)


def build_stream_lease(terms: LeaseTerms, stamp: Stamp) -> Lease:
    """Return the lease of a new stream."""
    return Lease(None, terms.duration_ms, stamp.cluster_ms, len(terms.final_message))


def drop_all(ref: StreamRef, meta: StreamMeta) -> list[Write]:
    """Return the writes that end all leases of a stream. The caller removes the leases from the metadata."""
    return [DropLease(ref, lease.producer_id) for lease in meta.leases]


def update_on_append(
    ref: StreamRef, meta: StreamMeta, command: Append, stamp: Stamp
) -> tuple[StreamMeta, list[Write], int]:
    """Renew or end the leases that an accepted append affects.

    Returns:
        The new metadata, the other writes, and the bytes of usage that the ended leases free.
    """
    if command.close:
        return replace(meta, leases=()), drop_all(ref, meta), usage.lease_bytes(meta.leases)
    producer = command.producer
    kept: list[Lease] = []
    writes: list[Write] = []
    freed_bytes = 0
    for lease in meta.leases:
        holder = lease.holder
        if holder is not None and (producer is None or producer.id != holder.producer_id):
            kept.append(lease)
        elif holder is not None and producer is not None and (command.release_lease or producer.epoch > holder.epoch):
            writes.append(DropLease(ref, holder.producer_id))
            freed_bytes += usage.lease_bytes((lease,))
        else:
            kept.append(replace(lease, renewed_at=stamp.cluster_ms))
    return replace(meta, leases=tuple(kept)), writes, freed_bytes


def renew(
    view: StreamView, ref: StreamRef, meta: StreamMeta, command: RenewLease, stamp: Stamp
) -> tuple[Outcome | QuotaExceeded, list[Write]]:
    """Renew or acquire a lease. Like an append, this also renews the stream's TTL."""
    holder = command.holder
    message = command.final_message
    state = view.producer(ref, holder.producer_id) if holder is not None and meta.producer_bytes else None
    if (rejection := _check_renewal(meta, command, state)) is not None:
        return rejection, []
    writes: list[Write] = []
    updated = meta
    lease = find_lease(meta, holder)
    if lease is None:
        if holder is None or command.duration_ms is None:
            return LeaseNotHeld(), []
        if sum(other.producer_id not in ("", holder.producer_id) for other in meta.leases) >= MAX_PRODUCER_LEASES:
            return TooManyLeases(MAX_PRODUCER_LEASES), []
        lease = Lease(holder, command.duration_ms, stamp.cluster_ms, 0)
        message = message or b""
        if state is None or state.epoch < holder.epoch:  # Acquiring claims the epoch, which fences older ones.
            writes.append(PutProducer(ref, holder.producer_id, ProducerState(holder.epoch, -1, meta.tail)))
        if state is None:
            updated = replace(meta, producer_bytes=meta.producer_bytes + producers.state_size(holder.producer_id))
    old_message_bytes = lease.final_message_bytes
    lease = replace(lease, renewed_at=stamp.cluster_ms, duration_ms=command.duration_ms or lease.duration_ms)
    if not command.is_heartbeat:
        message = view.final_message(ref, lease.producer_id) if message is None else message
        lease = replace(lease, final_message_bytes=len(message))
        writes.append(PutLease(ref, lease.producer_id, message))
    updated = replace(updated, touched_at=stamp.cluster_ms, leases=(*_without(meta, lease), lease))
    added_bytes = (usage.stream_usage(updated) - usage.stream_usage(meta)).stored_bytes
    if (violation := usage.check_growth(command.quota, ref, meta, added_bytes, view.usage)) is not None:
        return violation, []
    # Expiry ignores the size limit. Without this check, abandoned leases could extend a full stream without bound.
    if lease.final_message_bytes > old_message_bytes and meta.tail + lease.final_message_bytes > retention.max_tail(
        meta
    ):
        return StreamFull(max_bytes=retention.size_limit(meta)), []
    return LeaseRenewed(lease.duration_ms), [*writes, PutMeta(ref, updated, added_bytes)]


def _check_renewal(meta: StreamMeta, command: RenewLease, state: ProducerState | None) -> Outcome | None:
    if meta.closed:
        return LeaseExpired(meta.tail_offset, closed=True) if meta.lease_expired else StreamClosed(meta.tail_offset)
    if command.final_message and not content_types_match(command.content_type, meta.content_type):
        return TypeMismatch(expected=meta.content_type)
    if command.holder is None or state is None or command.holder.epoch > state.epoch:
        return None
    if command.holder.epoch < state.epoch:
        return ProducerFenced(state.epoch)
    if state.lease_end is LeaseEnd.EXPIRED:
        return LeaseExpired(meta.tail_offset, closed=False)
    # A delayed acquisition must not follow the release: its final message would follow a finished run.
    return LeaseNotHeld() if state.lease_end is LeaseEnd.RELEASED else None


def expire(
    view: StreamView, ref: StreamRef, meta: StreamMeta, lease: Lease, stamp: Stamp
) -> tuple[StreamMeta, list[Write]]:
    """Append the final message and fence the holder, regardless of quotas and size limits.

    A final message that is the ``failed`` marker of a job also closes the stream. Expiry renews the stream's TTL, so
    that readers have time to learn of it.

    Returns:
        The new metadata and the other writes.
    """
    meta = replace(meta, touched_at=stamp.cluster_ms)
    writes: list[Write] = []
    if lease.final_message_bytes:
        if needs_new_generation(view.group_state(), meta):
            meta, group = start_generation(view.group_state(), meta)
            writes.append(PutGroup(group))
        record = Record(meta.tail + lease.final_message_bytes, view.final_message(ref, lease.producer_id))
        wall_ms = max(meta.appended_wall_ms, stamp.wall_ms)
        meta = replace(meta, tail=record.end, appended_wall_ms=wall_ms)
        writes.append(PutRecord(ref, record, stamp.cluster_ms, wall_ms))
        if (marker := jobs.parse_marker(meta, lease.producer_id, record.body)) is not None:
            meta, write = jobs.store_marker(view, ref, meta, marker, record.start, writes)
            writes.append(write)
            if marker.status == "failed":
                return replace(meta, closed=True, leases=()), [*writes, *drop_all(ref, meta)]
    if lease.holder is None:
        return replace(meta, closed=True, lease_expired=True, leases=()), [*writes, *drop_all(ref, meta)]
    state = view.producer(ref, lease.producer_id)
    assert state is not None, "acquiring a lease stores the producer's state"
    return replace(meta, leases=_without(meta, lease)), [
        *writes,
        PutProducer(ref, lease.producer_id, replace(state, lease_end=LeaseEnd.EXPIRED)),
        DropLease(ref, lease.producer_id),
    ]


def _without(meta: StreamMeta, lease: Lease) -> tuple[Lease, ...]:
    return tuple(other for other in meta.leases if other.producer_id != lease.producer_id)
