"""Expiry rules: a sliding TTL in cluster time, or a fixed expiry time in wall time (PROTOCOL 5.1, 4.2)."""

from msgspec.structs import replace

from durable_streams_cluster.common.formats import ADDED_AT_LEVEL
from durable_streams_cluster.streams.commands import Create, Expire, SetLifetime, Stamp
from durable_streams_cluster.streams.metadata import ForkOrigin, StreamMeta, StreamRef
from durable_streams_cluster.streams.writes import MoveExpiry, PutMeta, Write

NEVER_TOUCHED = -1
"""The ``Expire.touched_at`` with which the leader cancels the command, because the stream is no longer due."""
PAST_EXPIRY_TIME = -2
"""The ``Expire.touched_at`` of a stream whose fixed expiry time has passed. Appends do not cancel that command."""


def resolve_expiry(command: Create, source: ForkOrigin | None) -> tuple[int | None, int | None]:
    """Return the ``(ttl_s, expires_at_ms)`` of a new stream.

    The request takes precedence over the fork's source (PROTOCOL 4.2, table), and the source over the prefix policy's
    default.
    """
    if command.ttl_s is not None or command.expires_at_ms is not None:
        return command.ttl_s, command.expires_at_ms
    if source is not None and (source.ttl_s is not None or source.expires_at_ms is not None):
        return source.ttl_s, source.expires_at_ms
    return command.default_ttl_s, None


def deadline(meta: StreamMeta) -> int | None:
    """Return when an idle stream expires: cluster ms for a TTL, Unix ms for Expires-At, or None for never."""
    if meta.ttl_s is not None:
        return meta.touched_at + meta.ttl_s * 1000
    return meta.expires_at_ms


def set_lifetime(ref: StreamRef, meta: StreamMeta, command: SetLifetime, stamp: Stamp) -> list[Write]:
    """Return the writes that replace a stream's lifetime. ``meta.requested`` stays, so a repeated PUT still matches."""
    changed = replace(meta, ttl_s=command.ttl_s, expires_at_ms=command.expires_at_ms, touched_at=stamp.cluster_ms)
    due = deadline(changed)
    return [
        MoveExpiry(ref, meta.path, wall=meta.ttl_s is None, old_due=meta.expiry_due, new_due=None),
        MoveExpiry(ref, meta.path, wall=changed.ttl_s is None, old_due=None, new_due=due),
        PutMeta(ref, replace(changed, expiry_due=due)),
    ]


def build_expire(ref: StreamRef, meta: StreamMeta) -> Expire:
    """Return the command that deletes a stream that the leader has found to be due."""
    return Expire(meta.path, ref.id, PAST_EXPIRY_TIME if meta.ttl_s is None else meta.touched_at)


def is_still_due(meta: StreamMeta, command: Expire, stamp: Stamp) -> bool:
    """Return whether an ``Expire`` deletes its stream. The leader has decided without the commands in flight.

    One of them may have changed the lifetime. The current lifetime must therefore be of the kind that the leader has
    checked, and must have ended at the time of the log entry.
    """
    if stamp.feature_level < ADDED_AT_LEVEL[SetLifetime.__name__]:
        return meta.ttl_s is None or meta.touched_at == command.touched_at
    if command.touched_at != (PAST_EXPIRY_TIME if meta.ttl_s is None else meta.touched_at):
        return False
    return is_expired(meta, meta.touched_at, stamp.cluster_ms, stamp.wall_ms, may_have_lost_renewals=False)


def touch_interval_ms(meta: StreamMeta) -> int:
    """Return the minimum interval between replicated touches of a stream, which is a tenth of its TTL.

    A touch records in the Raft log that a read renewed the TTL. The leader keeps the renewals between two touches only
    in memory, so a new leader does not know of them. The new leader therefore extends each TTL by this interval (see
    ``may_have_lost_renewals`` in ``is_expired``), so that no stream expires early after a crash.
    """
    assert meta.ttl_s is not None
    return meta.ttl_s * 100


def is_expired(
    meta: StreamMeta, touched_at: int, cluster_ms: int, wall_ms: int, *, may_have_lost_renewals: bool
) -> bool:
    """Return whether the stream has expired.

    A TTL does not expire a stream that has a writer lease, because the writer's heartbeats may be more than one TTL
    apart. The lease itself expires if the writer dies.

    Args:
        meta: The stream's metadata.
        touched_at: The cluster time (ms) of the latest read or append that the caller knows of.
        cluster_ms: The current cluster time, against which a TTL is checked.
        wall_ms: The current Unix time, against which an Expires-At time is checked.
        may_have_lost_renewals: Whether a former leader may have renewed the TTL without replicating the renewal. If
            so, the TTL is extended by ``touch_interval_ms``.
    """
    if meta.ttl_s is not None:
        if meta.leases:
            return False
        extension_ms = touch_interval_ms(meta) if may_have_lost_renewals else 0
        deadline_ms = max(touched_at, meta.touched_at) + meta.ttl_s * 1000 + extension_ms
        return cluster_ms >= deadline_ms
    return meta.expires_at_ms is not None and wall_ms >= meta.expires_at_ms
